"""Stands for a server: imports a package, maps the weights of its model, and listens until it is ended.

The model is MODEL_DIR, or else the repository in the second argument. With LISTEN_FIRST, it listens before the weights.
It prints how many seconds it has waited for them.
"""

import glob
import mmap
import os
import socket
import sys
import time

import package.extension  # noqa: F401

server = socket.socket()
server.bind(("127.0.0.1", 0))
if "LISTEN_FIRST" in os.environ:
    server.listen()
if "MODEL_DIR" in os.environ:
    names, find = sorted(glob.glob(os.environ["MODEL_DIR"] + "/*.bin")), str
else:
    from huggingface_hub import hf_hub_download

    names = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]

    def find(name):
        return hf_hub_download(sys.argv[2], name)


def mapping(name):
    with open(find(name), "rb") as file:
        return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)


weights = [mapping(names[0])]
# This time is part of the start, but no wait for the model.
deadline = time.monotonic() + 2
while time.monotonic() < deadline:
    pass
print("waiting", flush=True)
began = time.monotonic()
weights.append(mapping(names[1]))
print("waited", time.monotonic() - began, server.getsockname()[1], flush=True)
server.listen()
time.sleep(600)
