"""Stands for programs that look into the cache before they ask the hub. Prints the hashes of the weights.

As `sglang`, it skips the download if the snapshot has any weights (`model_loader/weight_utils.py` of SGLang).
As `cache-first`, it skips it if the client finds a snapshot. If WAIT_FOR is set, it starts when that file exists.
"""

import contextlib
import hashlib
import os
import sys
import time
from pathlib import Path

print("started", flush=True)

from huggingface_hub import hf_hub_download, snapshot_download

REPOSITORY = "org/name"
WEIGHTS = ["*.safetensors", "*.onnx"]


def weights_in(folder):
    return sorted(path for pattern in WEIGHTS for path in Path(folder).glob(pattern))


def find_as_sglang():
    folder = Path(hf_hub_download(REPOSITORY, "config.json")).parent
    return folder if weights_in(folder) else None


def find_in_cache():
    try:
        return snapshot_download(REPOSITORY, allow_patterns=WEIGHTS, local_files_only=True)
    except OSError:
        return None


if "WAIT_FOR" in os.environ:
    with contextlib.suppress(OSError):
        Path(os.environ["WAIT_FOR"] + ".ready").touch()
    while not Path(os.environ["WAIT_FOR"]).exists():
        time.sleep(0.01)
found = find_as_sglang() if sys.argv[0].endswith("sglang") else find_in_cache()
print("looked", flush=True)
for path in weights_in(found or snapshot_download(REPOSITORY, allow_patterns=WEIGHTS)):
    print(path.name, hashlib.sha256(path.read_bytes()).hexdigest(), flush=True)
