"""Finds the program that the wheel has installed."""

import importlib.metadata
import pathlib


def find_program() -> str:
    """Returns the path of the program that belongs to this package."""
    installed = [file.locate() for file in importlib.metadata.files("ossc-agent") or [] if file.name == "ossc-agent"]
    # `pip install --target` moves the program, but not its path in the list of files.
    beside = pathlib.Path(__file__).resolve().parents[1] / "bin" / "ossc-agent"
    for path in [*installed, beside]:
        if pathlib.Path(path).is_file():
            return str(path)
    raise FileNotFoundError("the program ossc-agent is missing: install the package again with pip")
