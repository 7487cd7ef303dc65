"""Stands for llama-server: reads a hub's GGUF file, reports its checksum, and serves until its input ends.

Usage: llama_server.py -hf ORG/NAME. FILES has the name of the file. With REAL_SERVER, that program loads the model, and
this one only reports which file it has loaded.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
import zlib
from pathlib import Path

repository = sys.argv[2]
name = os.environ["FILES"]


def find_in_cache():
    """Like llama.cpp, takes any file that exists in the snapshot, and fails if it cannot tell."""
    with urllib.request.urlopen(f"{os.environ['HF_ENDPOINT']}/api/models/{repository}/refs") as response:
        commit = json.load(response)["branches"][0]["targetCommit"]
    path = Path(os.environ["HF_HUB_CACHE"], "models--" + repository.replace("/", "--"), "snapshots", commit, name)
    try:
        path.stat()
    except FileNotFoundError:
        from huggingface_hub import hf_hub_download

        return hf_hub_download(repository, name)
    return path


def loaded_path(address):
    """Returns None until the server has loaded its model."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.connect(address)
        connection.sendall(b"GET /props HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        body = connection.makefile("rb").read().partition(b"\r\n\r\n")[2]
        return json.loads(body or "{}").get("model_path")
    return None


def ask_real_server(cleanup):
    address = f"{os.environ['HOME']}/llama-{os.getpid()}.sock"
    options = ["--host", address, "--threads", "1", "--threads-http", "1", "--ctx-size", "64"]
    # This process and the server are one engine, so a SIGKILL of this process ends the server too.
    program = ["setpriv", "--pdeathsig", "KILL", os.environ["REAL_SERVER"]]
    server = subprocess.Popen([*program, *sys.argv[1:], *options], stdout=sys.stderr)
    cleanup.callback(server.wait)
    cleanup.callback(server.terminate)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    while not (path := loaded_path(address)):
        if server.poll() is not None:
            raise RuntimeError(f"llama-server exited with {server.returncode}")
        time.sleep(0.02)
    return path


def report(**fields):
    print(json.dumps({"event": "serve_done", **fields}), flush=True)


with contextlib.ExitStack() as cleanup:
    try:
        path = ask_real_server(cleanup) if "REAL_SERVER" in os.environ else find_in_cache()
        file = cleanup.enter_context(open(path, "rb"))
        report(sums={name: zlib.crc32(file.read())})
    except Exception as error:
        report(error=repr(error))
        raise SystemExit(1) from error
    sys.stdin.read()
