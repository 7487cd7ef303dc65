"""Runs the blocks of docs/guides/kubernetes.md as they are printed, except for their placeholders.

Two commands have stand-ins. `cargo xtask dist` leaves the agent under test in target/dist/image. `docker` is podman,
whose `push` gives the image to the nodes.
"""

import re
from pathlib import Path

import yaml

from . import images, release, store
from .api import Object
from .layout import NODES, ROOT, STATE
from .machine import Machine
from .process import run

PLACEHOLDERS = {
    "REGISTRY": "registry.test",
    "node NODE": "node node1",
    "AWS_ACCESS_KEY_ID=...": f"AWS_ACCESS_KEY_ID={store.KEY[0]}",
    "AWS_SECRET_ACCESS_KEY=...": f"AWS_SECRET_ACCESS_KEY={store.KEY[1]}",
}


def stand_ins() -> str:
    imports = "; ".join(f"{' '.join(Machine(node).enter())} ctr -n k8s.io images import $PWD/pushed" for node in NODES)
    # Podman writes to these folders, whatever its options say.
    private = """unshare --mount sh -ec 'for each in /run /var/lib; do mount -t tmpfs tmpfs $each; done; "$@"' -"""
    podman = f"{private} podman --root={STATE}/podman --storage-driver=vfs --cgroup-manager=cgroupfs"
    return f"""
        cargo() {{ test "$*" = "xtask dist"; mkdir -p target/dist; mv built target/dist/image; }}
        docker() {{
            if [ "$1" = push ]; then {podman} save --output=pushed "$2"; {imports}; else {podman} "$@"; fi
        }}
    """


class Guide:
    """The page, and a folder in which its reader works."""

    def __init__(self) -> None:
        text = (ROOT / "docs/guides/kubernetes.md").read_text()
        for placeholder, value in PLACEHOLDERS.items():
            text = text.replace(placeholder, value)
        self.sections = {part.partition("\n")[0]: part for part in text.split("\n## ")}
        self.unused = set(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
        self.folder = release.tree()
        images.add_agent(self.folder / "built" / images.ARCHITECTURE, release.agent())
        for name, content in re.findall(r"```yaml\n# (\S+)\n(.*?)```", text, re.DOTALL):
            Path(self.folder, name).parent.mkdir(exist_ok=True)
            Path(self.folder, name).write_text(content)

    def run(self, section: str, number: int = 0) -> str:
        script = re.findall(r"```sh\n(.*?)```", self.sections[section], re.DOTALL)[number]
        self.unused.discard(script)
        return run("bash", "-ec", stand_ins() + script, cwd=self.folder)

    def yaml(self, section: str) -> Object:
        return yaml.safe_load(re.findall(r"```yaml\n(.*?)```", self.sections[section], re.DOTALL)[0])
