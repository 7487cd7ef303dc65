"""Runs commands, and waits for conditions."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
# Seconds. Twice the longest backoff of the kubelet's mounts.
TIMEOUT = 250


class CommandError(AssertionError):
    """A command failed. The message has its output."""


def run(*command: str | Path, stdin: str = "", cwd: Path | None = None, timeout: float = TIMEOUT) -> str:
    """Returns the standard output of a command that must succeed."""
    done = subprocess.run(command, input=stdin, cwd=cwd, timeout=timeout, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CommandError(f"{' '.join(map(str, command))}: status {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], T | None], timeout: float = TIMEOUT) -> T:
    """Returns the first true result of the condition."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timeout after {timeout} s: waiting for {what}")
        time.sleep(0.3)
    return result
