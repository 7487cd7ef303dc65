"""The exceptions for the exit statuses of `ossc-agent download`."""

import signal


class Error(Exception):
    """A load has failed. Raised itself for an internal error, or a killed program."""

    status: int = 1
    """The exit status of the program, or 128 + the signal that has ended it."""


class SettingsError(Error):
    """The URL, an argument, a variable or the configuration file is wrong."""


class RefusedError(Error):
    """The store refuses a request, or has no object at the URL."""


class StorageError(Error):
    """The files cannot be stored: no space, no permission, or other files in the way."""


class UnreachableError(Error):
    """The store cannot be reached."""


class IncompleteError(Error):
    """Some files cannot be loaded, or the upload of the model is unfinished."""


class Cancelled(Error):
    """The load was stopped. The next one continues it."""


_SIGNAL_BASE = 128
_CLASSES = {
    2: SettingsError,
    3: RefusedError,
    4: StorageError,
    6: UnreachableError,
    10: IncompleteError,
    _SIGNAL_BASE + signal.SIGINT: Cancelled,
    _SIGNAL_BASE + signal.SIGTERM: Cancelled,
}


def error_of(returncode: int, message: str) -> Error:
    """The exception for a return code of subprocess, which is negative for a signal."""
    status = returncode if returncode >= 0 else _SIGNAL_BASE - returncode
    error = _CLASSES.get(status, Error)(message or f"ossc-agent has ended with status {status}; load again to continue")
    error.status = status
    return error
