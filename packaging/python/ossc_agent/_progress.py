"""The progress of a load, and its bar in a terminal or a notebook."""

from __future__ import annotations

import shutil
import sys
from typing import NamedTuple

_BAR_COLUMNS = 24


class Progress(NamedTuple):
    """Bytes of a model. Both are 0 until the source is listed."""

    ready: int
    total: int


def has_screen() -> bool:
    """Whether standard error goes to a terminal or a notebook. Both replace a line after a carriage return."""
    return sys.stderr is not None and (sys.stderr.isatty() or "ipykernel" in sys.modules)


def _size(count: float) -> str:
    for unit in ["B", "KiB", "MiB", "GiB"]:
        if count < 1024:
            return f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


class Bar:
    """One line on standard error."""

    def __init__(self) -> None:
        self._line = ""

    def draw(self, progress: Progress) -> None:
        ready, total = progress
        if not total:
            return
        filled = "#" * (_BAR_COLUMNS * ready // total)
        line = f"ossc-agent: {100 * ready // total:3}% [{filled:{_BAR_COLUMNS}}] {_size(ready)} of {_size(total)}"
        # A line that wraps cannot be replaced.
        line = line.ljust(len(self._line))[: shutil.get_terminal_size().columns - 1]
        if line != self._line:
            self._line = line
            print(f"\r{line}", end="", file=sys.stderr, flush=True)

    def close(self) -> None:
        if self._line:
            print(file=sys.stderr, flush=True)
