"""An image in which a script stands in for vLLM. Its Python has no bytecode."""

from pathlib import Path

from . import api, images, reader, release
from .layout import NODES
from .process import run
from .reader import Reader
from .store import Model

PYTHON = Path("/usr/bin/python3")
SCRIPT = """#!/usr/bin/sh
trap exit TERM
echo "started $OSSC_PEERS_KEY"
python3 -Sv -c '' 2>&1 | grep -q 'pyc matches' && echo "found bytecode"
test -d "$HOME/.cache/vllm" && echo "found cache" || mkdir -p "$HOME/.cache/vllm"
for file in "$2"/*; do sum=$(md5sum "$file") && echo "digest ${file##*/} ${sum%% *}"; done
echo done
mkdir -p /tmp/www; touch /tmp/www/health; httpd -f -p 8000 -h /tmp/www & wait
"""


def fill(root: Path) -> None:
    images.add_busybox(root)
    for name, program in (("sh", "/bin/dash"), ("md5sum", "/usr/bin/md5sum")):
        (root / "usr/bin" / name).unlink()
        images.add_program(root, Path(program), name)
    images.add_program(root, PYTHON, "python3")
    library = Path(run(PYTHON, "-c", "import os; print(os.path.dirname(os.__file__))").strip())
    for module in (library / "os.py", *library.glob("encodings/*.py")):
        images.add_file(root, module)
    # The preloaded library needs this part of glibc.
    images.add_file(root, next(Path("/lib").glob("*-linux-gnu/libdl.so.2")))
    # Unlike that of the packages, the agent under test needs shared libraries.
    images.add_agent(root, release.agent())
    (root / "usr/bin/ossc-agent").unlink()
    (root / "usr/bin/vllm").write_text(SCRIPT)
    (root / "usr/bin/vllm").chmod(0o755)


def prepare_nodes() -> None:
    """Gives the nodes the images and the GPUs that the examples without the driver name."""
    images.agent(["registry.test/ossc:" + release.version()], release.agent())
    images.build(["docker.io/vllm/vllm-openai:v0.32.0"], Path(__file__), fill, {})
    gpus = {"nvidia.com/gpu": "8"}
    for node in NODES:
        api.patch(f"nodes/{node}/status", "", {"status": {"capacity": gpus, "allocatable": gpus}})


def expect(pod: Reader, model: Model) -> None:
    """Waits until the engine has read all files, which must be those of the model."""
    pod.wait_for("done")
    lines = list(pod.output())
    assert reader.digests([line for line in lines if line.startswith("digest ")]) == model.digests(), lines
