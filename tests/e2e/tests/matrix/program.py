"""Stands for an inference server: reads a model, and has a worker read it again for each line of its input.

Usage: program.py [serve MODEL]. MODEL is a folder or the name of a hub's model, and MODEL_DIR by default. FILES has the
names of the files. With PYTHON_LOADS, the package ossc_agent downloads that URL first. Each report is a line of JSON.
With KEEPS_MAPPED, the first shard stays mapped.

With `--lora-modules NAME=FOLDER`, it reads only that folder. As `llama-server OPTION FILE`, it reads the shards beside
FILE, whose names end in `.gguf`.
"""

import json
import mmap
import os
import subprocess
import sys
import zlib

role, model = sys.argv[1:3] or ["serve", os.environ["MODEL_DIR"]]
suffix = ".gguf" if __file__.endswith("llama-server") else ".safetensors"
if role.startswith("-"):
    role, model = "serve", os.path.dirname(model)
if "--lora-modules" in sys.argv:
    model = sys.argv[-1].partition("=")[2]
mappings = []


def report(event, **fields):
    print(json.dumps({"event": event, **fields}), flush=True)


def locate(name):
    if model.startswith("/"):
        return os.path.join(model, name)
    if "://" in model:
        raise ValueError(f"the program got the URL {model}")
    from huggingface_hub import hf_hub_download

    return hf_hub_download(model, name)


def read_model():
    """Returns the folder. Weights are mapped, as safetensors does it."""
    sums = {}
    for name in os.environ["FILES"].split():
        stored_name = name.replace(".safetensors", suffix)
        path = locate(stored_name)
        with open(path, "rb") as file:
            is_weights = name.endswith(".safetensors")
            sums[name] = zlib.crc32(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) if is_weights else file.read())
            folder = os.path.normpath(path.removesuffix(stored_name))
            if role == "serve" and "00001-of" in name:
                report("first_shard_read", folder=folder, device=os.fstat(file.fileno()).st_dev)
                if "KEEPS_MAPPED" in os.environ:
                    mappings.append(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
    report(f"{role}_done", sums=sums, folder=folder, pid=os.getpid(), preloaded=os.environ.get("LD_PRELOAD", ""))
    return folder


try:
    if role == "serve" and "PYTHON_LOADS" in os.environ:
        import ossc_agent

        model = ossc_agent.download(os.environ["PYTHON_LOADS"])
    folder = read_model()
except Exception as error:
    report(f"{role}_done", error=repr(error))
    raise SystemExit(1) from error
if role == "serve":
    for _ in sys.stdin:
        subprocess.run([__file__, "worker", folder], stdin=subprocess.DEVNULL, check=True)
