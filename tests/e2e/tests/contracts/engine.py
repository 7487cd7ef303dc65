"""Stands for an inference server: reads a whole model, and prints its version.

The model is the argument after `serve` or `-m`, or else the first one, or else MODEL_DIR. It is a folder, or the name of
a hub's model. The server keeps its weights mapped, and runs the shell command in WHILE_SERVING before it exits.
"""

import json
import mmap
import os
import pathlib
import socket
import subprocess
import sys
import zlib

# For each uploaded version, a file with the CRC-32 of each of its files.
VERSIONS = pathlib.Path("/run/contract/versions")


def find_model(arguments):
    for marker in ("serve", "-m"):
        if marker in arguments:
            return arguments[arguments.index(marker) + 1]
    return arguments[0] if arguments else os.environ["MODEL_DIR"]


def locate(model, name):
    if "://" in model:
        sys.exit(f"the engine got the URL {model}")
    if model.startswith("/"):
        return os.path.join(model, name)

    from huggingface_hub import hf_hub_download

    return hf_hub_download(model, name)


def report_first_shard(file):
    """Tells the harness where the shard is, and prints its answer."""
    is_on_disk = os.fstat(file.fileno()).st_dev == os.stat("/srv").st_dev
    place = "disk" if is_on_disk else "memory"

    with socket.create_connection(("127.0.0.1", int(os.environ["CONTROL_PORT"]))) as harness:
        harness.sendall(f"engine\tfirst-shard-read\t{place}\n".encode())
        print(harness.makefile().read().removeprefix("ok\n"), end="", flush=True)


def main():
    model = find_model(sys.argv[1:])
    checksums = {}

    for name in ("config.json", "tokenizer.json", "model.safetensors.index.json"):
        content = pathlib.Path(locate(model, name)).read_bytes()
        checksums[name] = zlib.crc32(content)

    weights = []
    for name in sorted(json.loads(content)["weight_map"].values()):
        with open(locate(model, name), "rb") as file:
            weights.append(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
            checksums[name] = zlib.crc32(weights[-1])
            if len(weights) == 1:
                report_first_shard(file)

    matching = [path.name for path in VERSIONS.iterdir() if json.loads(path.read_text()) == checksums]
    if not matching:
        sys.exit(f"the files are of no uploaded version: {checksums}")
    print("serves", matching[0], flush=True)

    if command := os.environ.pop("WHILE_SERVING", None):
        sys.exit(subprocess.run(["bash", "-ec", command], check=False).returncode)


main()
