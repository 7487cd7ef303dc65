"""Stands for vLLM with the URL of a public bucket or with a folder, and prints the hashes of what it reads.

From a URL, the streamer reads all safetensors files at the top. From a folder, the loader reads those of the index, if there is one.
"""

import hashlib
import json
import os
import re
import sys
from pathlib import Path
from urllib.request import urlopen


def get(path: str) -> bytes:
    with urlopen(f"{os.environ['AWS_ENDPOINT_URL']}/{path}", timeout=60) as response:
        return bytes(response.read())


def stream(url: str) -> dict[str, bytes]:
    bucket, prefix = url.removeprefix("s3://").rstrip("/").split("/", 1)
    names = re.findall(f"<Key>{prefix}/([^/<]*)</Key>", get(f"{bucket}?list-type=2&prefix={prefix}/").decode())
    read = [name for name in names if name.endswith(".safetensors") or name == "config.json"]
    return {name: get(f"{bucket}/{prefix}/{name}") for name in read}


def load(folder: Path) -> dict[str, bytes]:
    names = {path.name for path in folder.glob("*.safetensors")}
    index = folder / "model.safetensors.index.json"
    if index.exists():
        names = set(json.loads(index.read_text())["weight_map"].values())
    return {name: (folder / name).read_bytes() for name in [*names, "config.json"]}


model = sys.argv[2]
files = stream(model) if "://" in model else load(Path(model))
for name, content in sorted(files.items()):
    print(name, hashlib.sha256(content).hexdigest())
print("streamed" if "://" in model else "loaded", file=sys.stderr)
