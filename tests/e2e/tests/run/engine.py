"""Stands for an engine: fetches with huggingface_hub the files that one reads, and prints their hashes.

Usage: engine.py serve ORG/NAME[:QUANTIZATION]. If WAIT_FOR is set, it starts when that file exists.
"""

import contextlib
import hashlib
import json
import os
import sys
import time
from pathlib import Path

print("started", flush=True)

from huggingface_hub import constants, hf_hub_download, list_repo_files

if "WAIT_FOR" in os.environ:
    with contextlib.suppress(OSError):
        Path(os.environ["WAIT_FOR"] + ".ready").touch()
    while not Path(os.environ["WAIT_FOR"]).exists():
        time.sleep(0.01)
repository, _, quantization = sys.argv[2].partition(":")


def read(name):
    content = Path(hf_hub_download(repository, name)).read_bytes()
    print(name, hashlib.sha256(content).hexdigest(), flush=True)
    return content


if constants.HF_HUB_OFFLINE:
    model = Path(constants.HF_HUB_CACHE, "models--" + repository.replace("/", "--"))
    snapshot = model / "snapshots" / (model / "refs/main").read_text()
    names = sorted(str(path.relative_to(snapshot)) for path in snapshot.rglob("*"))
else:
    names = sorted(list_repo_files(repository))
if quantization:
    weights = [name for name in names if name.endswith(f"-{quantization}.gguf")]
elif sys.argv[1] == "shard":
    read("config.json")
    weights = [name for name in names if name.endswith("00002-of-00002.safetensors")]
elif sys.argv[1] == "pipeline":
    read("model_index.json")
    weights = [name for name in names if name.endswith(".fp16.safetensors")]
else:
    read("config.json")
    if "consolidated.safetensors" in names:
        weights = ["consolidated.safetensors"]
    else:
        weights = sorted(set(json.loads(read("model.safetensors.index.json"))["weight_map"].values()))
for name in weights:
    read(name)
