#!/usr/bin/env python3
"""Pack a modelcar with olot, as the tag "latest" of a new OCI layout.

    modelcar.py LAYOUT PATH...

Each PATH becomes a layer, above a compressed base image and below a compressed model card.
"""

import gzip
import hashlib
import json
import sys
from pathlib import Path

from olot.basics import oci_layers_on_top

layout = Path(sys.argv[1])
blobs = layout / "blobs/sha256"
blobs.mkdir(parents=True)


def add(kind: str, content: bytes) -> dict[str, object]:
    """Store a blob, and return its descriptor."""
    digest = hashlib.sha256(content).hexdigest()
    (blobs / digest).write_bytes(content)
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}


empty_tar = bytes(1024)
rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(empty_tar).hexdigest()}"]}
config = {"architecture": "amd64", "os": "linux", "rootfs": rootfs, "history": [{"created_by": "base"}]}
manifest = {
    "schemaVersion": 2,
    "mediaType": "application/vnd.oci.image.manifest.v1+json",
    "config": add("config.v1+json", json.dumps(config).encode()),
    "layers": [add("layer.v1.tar+gzip", gzip.compress(empty_tar))],
}
tagged = add("manifest.v1+json", json.dumps(manifest).encode())
tagged["annotations"] = {"org.opencontainers.image.ref.name": "latest"}
(layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [tagged]}))
(layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
card = layout / "README.md"
card.write_text("# A model\n")
oci_layers_on_top(layout, [Path(path) for path in sys.argv[2:]], card)
