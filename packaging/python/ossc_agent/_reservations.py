"""Marks folders of the cache as in use, so that ossc removes none of them.

The mark is a shared flock(2) on the file `FOLDER.version`. It lasts until each load that has got the folder lets go.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import os
import threading


@dataclasses.dataclass
class _Reservation:
    descriptor: int
    holders: list[object]


_reservations: dict[str, _Reservation] = {}
# Reentrant, because a signal handler may cancel a load. A forked process needs its own, as a thread may hold it.
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


os.register_at_fork(after_in_child=_renew_lock)


def reserve(folder: str, holder: object) -> None:
    """Reserves a folder until `let_go` is called with the same holder."""
    # Only a folder of the cache has that file.
    with _lock, contextlib.suppress(OSError):
        if folder not in _reservations:
            _reservations[folder] = _Reservation(os.open(f"{folder}.version", os.O_RDONLY), [])
        _reservations[folder].holders.append(holder)
        fcntl.flock(_reservations[folder].descriptor, fcntl.LOCK_SH)


def let_go(folder: str, holder: object) -> None:
    """Ends the reservation of one holder, if it still has one."""
    with _lock:
        reservation = _reservations.get(folder)
        if reservation is None or holder not in reservation.holders:
            return

        reservation.holders.remove(holder)
        if not reservation.holders:
            # LOCK_UN would also end the reservation of a forked process, which shares the lock.
            os.close(_reservations.pop(folder).descriptor)


def release(folder: str | os.PathLike[str]) -> None:
    """Lets ossc remove a folder that `download` or `Load.wait` has returned, when it needs the room or is told to.

    A folder that several loads have returned stays until it is released as often. A folder outside of ossc's cache is
    never reserved, and releasing it does nothing.
    """
    if "://" in os.fspath(folder):
        raise ValueError("release takes the folder that a load has returned, and not a URL")

    path = os.path.abspath(folder)
    with _lock:
        if path in _reservations:
            let_go(path, _reservations[path].holders[0])
