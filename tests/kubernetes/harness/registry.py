"""A registry with one image, whose pull takes as long as a test wants.

The paths are those of "Pull" in the OCI Distribution Specification.
"""

import hashlib
import json
import secrets
import tarfile
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from . import images
from .api import Object
from .layout import CONTROL, REGISTRY, REGISTRY_PORT, STATE

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
# The layer is sent in so many parts, at equal intervals.
PARTS = 100


class Registry(ThreadingHTTPServer):
    """Serves an image that no node has. Its layer waits for `released`, and then takes `seconds`."""

    def __init__(self, fill: Callable[[Path], None], seconds: float = 0) -> None:
        super().__init__((CONTROL, REGISTRY_PORT), Handler)
        self.image = f"{REGISTRY}/engine:{secrets.token_hex(4)}"
        self.seconds, self.released = seconds, threading.Event()
        self.blobs: dict[str, bytes] = {}

        def fill_unique(root: Path) -> None:
            fill(root)
            (root / "image").write_text(self.image)

        images.pack(STATE / "pulled.tar", [self.image], fill_unique, {})
        with tarfile.open(STATE / "pulled.tar") as archive:
            files = {each.name: file.read() for each in archive if (file := archive.extractfile(each))}
        self.layer = files["layer.tar"]
        config, layer = (self.add("config.v1+json", files["config.json"]), self.add("layer.v1.tar", self.layer))
        manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]}
        self.manifest = json.dumps(manifest).encode()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def add(self, kind: str, content: bytes) -> Object:
        digest = "sha256:" + hashlib.sha256(content).hexdigest()
        self.blobs[digest] = content
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(content)}

    def __exit__(self, *_: object) -> None:
        self.released.set()
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def content(self) -> bytes:
        kind, name = self.path.partition("?")[0].split("/")[-2:]
        return self.server.manifest if kind == "manifests" else self.server.blobs[name]

    def do_HEAD(self) -> None:
        self.send_response_only(200)
        self.send_header("Content-Type", MANIFEST if "/manifests/" in self.path else "application/octet-stream")
        self.send_header("Content-Length", str(len(self.content())))
        self.end_headers()

    def do_GET(self) -> None:
        self.do_HEAD()
        content = self.content()
        if content is not self.server.layer:
            self.wfile.write(content)
            return
        self.server.released.wait()
        began, size = time.monotonic(), len(content)
        for part in range(PARTS):
            time.sleep(max(0, began + self.server.seconds * (part + 1) / PARTS - time.monotonic()))
            self.wfile.write(content[size * part // PARTS : size * (part + 1) // PARTS])
