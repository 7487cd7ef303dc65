"""Builds container images from programs of this machine, and gives them to all nodes."""

import hashlib
import json
import platform
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from .api import Object
from .layout import BUSYBOX, IMAGES, NODES, STATE
from .machine import Machine
from .process import run

ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")


def add_program(root: Path, program: Path, name: str) -> None:
    """Copies a program to usr/bin, and the libraries that it needs."""
    (root / "usr/bin").mkdir(parents=True, exist_ok=True)
    run("strip", "-o", root / "usr/bin" / name, program)
    libraries = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    for library in re.findall(r"(/\S+) \(0x", libraries):
        add_file(root, Path(library))


def add_file(root: Path, file: Path) -> None:
    copy = root / file.relative_to("/")
    copy.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(file, copy)


def add_agent(root: Path, agent: Path) -> None:
    """Fills a folder as `cargo xtask dist` fills the context of the image."""
    add_program(root, agent, "ossc-agent")
    add_file(root, AUTHORITIES)


def add_busybox(root: Path) -> None:
    add_program(root, Path("/bin/busybox"), "busybox")
    for applet in set(run("/bin/busybox", "--list").split()) - {"busybox"}:
        (root / "usr/bin" / applet).symlink_to("busybox")
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)


def load(archive: Path) -> None:
    """Imports an archive of `docker save` on all nodes."""
    imports = [[*Machine(node).enter(), "ctr", "-n", "k8s.io", "images", "import", str(archive)] for node in NODES]
    processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in imports]
    statuses = [process.wait() for process in processes]
    assert not any(statuses), f"cannot import {archive}"


def build(names: list[str], source: Path, fill: Callable[[Path], None], settings: Object) -> None:
    """Loads an image, which is built once for each version of the file `source`."""
    archive = IMAGES / hashlib.sha256(f"{names} {source} {source.stat().st_mtime_ns}".encode()).hexdigest()
    if not archive.exists():
        pack(archive, names, fill, settings)
    load(archive)


def pack(archive: Path, names: list[str], fill: Callable[[Path], None], settings: Object) -> None:
    with TemporaryDirectory(dir=STATE) as name:
        folder = Path(name)
        fill(folder / "root")
        run("tar", "-C", "root", "-cf", "layer.tar", ".", cwd=folder)
        layer = "sha256:" + hashlib.sha256((folder / "layer.tar").read_bytes()).hexdigest()
        config = {
            "os": "linux",
            "architecture": ARCHITECTURE,
            "config": {"Env": ["PATH=/usr/bin"], **settings},
            "rootfs": {"type": "layers", "diff_ids": [layer]},
        }
        (folder / "config.json").write_text(json.dumps(config))
        manifest = [{"RepoTags": names, "Config": "config.json", "Layers": ["layer.tar"]}]
        (folder / "manifest.json").write_text(json.dumps(manifest))
        run("tar", "-cf", "image.tar", "manifest.json", "config.json", "layer.tar", cwd=folder)
        (folder / "image.tar").rename(archive)


def busybox() -> None:
    """The image of readers, and of each pod's sandbox."""
    build([BUSYBOX], Path("/bin/busybox"), add_busybox, {"Cmd": ["sleep", "inf"]})


def agent(names: list[str], program: Path) -> None:
    build(names, program, lambda root: add_agent(root, program), {"Entrypoint": ["ossc-agent", "supervise"]})
