"""Runs `ossc-agent download --json` as a child process, and follows its output."""

from __future__ import annotations

import atexit
import contextlib
import json
import logging
import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from typing import IO

from ._errors import error_of
from ._program import find_program
from ._progress import Bar, Progress, has_screen
from ._reservations import let_go, reserve

_LOG = logging.getLogger("ossc_agent")
_LEVELS = {"WARN": logging.WARNING, "INFO": logging.INFO}
_REDRAW_SECONDS = 0.1
# The program waits a second for blocks in flight. A kill loses only those.
_STOP_SECONDS = 10

# The pipes from the programs that this process follows.
_pipes: set[IO[str]] = set()


def _release_pipes() -> None:
    """Runs in a forked process. A program that outlives its parent would block at a pipe that stays open unread."""
    while _pipes:
        # Closing the pipe would wait for the lock of a thread that the fork has left behind.
        with open(os.devnull) as nothing, contextlib.suppress(ValueError):
            os.dup2(nothing.fileno(), _pipes.pop().fileno(), inheritable=False)


os.register_at_fork(after_in_child=_release_pipes)


class Load:
    """A download in the background, made by `start`. The end of a `with` block or of Python stops it."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str], progress: bool | None) -> None:
        self._has_bar = progress
        self._command, self._env = command, env
        self._progress = Progress(0, 0)
        self._folder: str | None = None
        # Stands for this load among those that have reserved the folder, without keeping the handle alive.
        self._holder = object()
        self._is_cancelled = False
        self._working_dir = os.getcwd()
        # A lock for each process, because a fork copies a lock that is held.
        self._locks: dict[int, threading.Lock] = {}
        self._start()

    def _start(self) -> None:
        self._messages: list[str] = []
        self._ended = threading.Event()
        self._process = subprocess.Popen(
            self._command,
            env=self._env,
            cwd=self._working_dir,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
        )
        self._owner = os.getpid()
        atexit.register(self._stop)
        assert self._process.stdout is not None
        _pipes.add(self._process.stdout)
        threading.Thread(target=self._follow, args=[self._process.stdout], name="ossc-agent", daemon=True).start()

    def _join(self) -> None:
        """Gives a forked process a program of its own, which waits for the parent's one or continues its load."""
        process = os.getpid()
        with self._locks.setdefault(process, threading.Lock()):
            if process != self._owner and not self._ended.is_set():
                self._start()

    @property
    def progress(self) -> Progress:
        """The bytes that are there, and those of the whole model."""
        self._join()
        return self._progress

    def done(self) -> bool:
        """Whether the load has ended, so that `wait` returns or raises at once."""
        self._join()
        return self._ended.is_set()

    def wait(self, timeout: float | None = None) -> str:
        """Returns the folder when all its files are complete, and shows the progress until then.

        Raises a subclass of `Error` if the load has failed, and `TimeoutError` after `timeout` seconds, while the load
        goes on. KeyboardInterrupt, or any other exception of a signal handler, stops the load.
        """
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        has_bar = has_screen() if self._has_bar is None else self._has_bar
        bar = Bar()
        try:
            while True:
                has_ended = self.done() or self._ended.wait(min(_REDRAW_SECONDS, deadline - time.monotonic()))
                if has_bar:
                    bar.draw(self._progress)
                if has_ended or time.monotonic() >= deadline:
                    break
        except BaseException:
            self._stop()
            raise
        finally:
            bar.close()
        if not has_ended:
            raise TimeoutError(f"the model is not complete after {timeout} s; its load goes on")
        if self._folder is None:
            raise error_of(self._process.returncode, "\n".join(self._messages).strip())
        if self._is_cancelled:
            raise error_of(-signal.SIGTERM, "the load was cancelled, and its folder released; load again to get it")
        return self._folder

    def cancel(self) -> None:
        """Stops the load, waits for its end, and releases its folder. The next load of the URL keeps the bytes."""
        self._stop()
        if self._folder is not None:
            self._is_cancelled = True
            let_go(self._folder, self._holder)

    def _stop(self) -> None:
        # A forked process inherits the handler for the exit, but not the thread.
        if os.getpid() != self._owner:
            return
        self._process.terminate()
        if not self._ended.wait(_STOP_SECONDS):
            self._process.kill()
            self._process.wait()

    def __enter__(self) -> Load:  # noqa: PYI034 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, *exception: object) -> None:
        # The folder stays reserved, because the code after the block may go on reading it.
        self._stop()

    def _follow(self, output: IO[str]) -> None:
        try:
            with output:
                for line in output:
                    self._take(line.rstrip("\n"))
        finally:
            _pipes.discard(output)
            self._process.wait()
            atexit.unregister(self._stop)
            self._ended.set()

    def _take(self, line: str) -> None:
        """Takes a line of the log, of the progress, or of an error that precedes the log."""
        try:
            fields = json.loads(line)
        except ValueError:
            fields = None
        if not isinstance(fields, dict):
            self._messages.append(line)
        elif fields.get("event") == "agent_failed":
            self._messages = [fields["message"]]
        elif "level" in fields:
            level, message = fields.pop("level"), fields.pop("message", "")
            details = [f"{name}={value}" for name, value in fields.items() if name not in ("timestamp", "target")]
            default = logging.ERROR if level == "ERROR" else logging.DEBUG
            _LOG.log(_LEVELS.get(level, default), "%s (%s)", message, " ".join(details))
        elif "total" in fields:
            self._progress = Progress(fields["ready"], fields["total"])
            if fields["model_dir"] is not None:
                self._folder = os.path.normpath(os.path.join(self._working_dir, fields["model_dir"]))
                reserve(self._folder, self._holder)


def start(
    url: str,
    local_dir: str | os.PathLike[str] | None = None,
    *,
    include: str | Sequence[str] = (),
    exclude: str | Sequence[str] = (),
    endpoint: str | None = None,
    offline: bool = False,
    cache_dir: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    args: Sequence[str] = (),
    progress: bool | None = None,
) -> Load:
    """Starts to download a model, and returns at once. `Load.wait` returns its folder.

    Args:
        url: The model, such as `s3://BUCKET/PREFIX`, `oss://BUCKET/PREFIX` or `hf://ORG/NAME`.
        local_dir: The folder for the files. By default, the cache of `ossc-agent run`, or that of the hub's client.
        include: Patterns of the only files to load.
        exclude: Patterns of files to leave out.
        endpoint: The address of the store.
        offline: Whether to send no request, and return the folder of an earlier load.
        cache_dir: The cache for the URL of a store, in place of `OSSC_CACHE_DIR`.
        env: Further variables for the program, such as keys.
        args: Further options of `ossc-agent download`.
        progress: Whether `Load.wait` draws a bar. By default, it does in a terminal and in a notebook.
    """
    command = [find_program(), "download", url, "--json", "--log-format=json"]
    command += ["--cache", "--try-all-files"] if local_dir is None else [f"--model-dir={os.fspath(local_dir)}"]
    for option, patterns in [("--include", include), ("--exclude", exclude)]:
        command += [f"{option}={pattern}" for pattern in ([patterns] if isinstance(patterns, str) else patterns)]
    if endpoint is not None:
        command.append(f"--endpoint={endpoint}")
    if offline:
        command.append("--offline")
    # A model that a program asks for may be evicted once it is released.
    variables = {**os.environ, **(env or {}), "OSSC_UNPINNED": "1"}
    if cache_dir is not None:
        variables["OSSC_CACHE_DIR"] = os.fspath(cache_dir)
    return Load([*command, *args], variables, progress)


def download(
    url: str,
    local_dir: str | os.PathLike[str] | None = None,
    *,
    include: str | Sequence[str] = (),
    exclude: str | Sequence[str] = (),
    endpoint: str | None = None,
    offline: bool = False,
    cache_dir: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    args: Sequence[str] = (),
    progress: bool | None = None,
) -> str:
    """Downloads a model, and returns its folder, which stays until `release`.

    Has the arguments of `start`, and the exceptions of `Load.wait`.
    """
    with start(
        url,
        local_dir,
        include=include,
        exclude=exclude,
        endpoint=endpoint,
        offline=offline,
        cache_dir=cache_dir,
        env=env,
        args=args,
        progress=progress,
    ) as load:
        return load.wait()
