#!/usr/bin/env python3
"""Simulate a virus scanner that checks each open(2) on the file system of FILE, while PROGRAM runs.

    scanner.py by-descriptor|by-path|directory FILE PROGRAM [ARGUMENT...]

Use it only on a scratch file system, because every program that opens a file there has to wait. The scanner reads one
file at a time: from the descriptor of the event, or by its path. With `directory`, it reads all files in the directory
of FILE first. It exits with the status of PROGRAM.
"""

import ctypes
import os
import queue
import struct
import subprocess
import sys
import threading

# include/uapi/linux/fanotify.h
FAN_CLASS_CONTENT, FAN_UNLIMITED_QUEUE = 0x4, 0x10
FAN_MARK_ADD, FAN_MARK_FILESYSTEM = 0x1, 0x100
FAN_OPEN_PERM, FAN_ALLOW = 0x10000, 1
METADATA = struct.Struct("=IBBHQii")
AT_FDCWD = -100


def read(file):
    while os.read(file, 1 << 20):
        pass


def main():
    how, path, program = sys.argv[1], sys.argv[2], sys.argv[3:]
    shared = ("/", "/tmp", "/var/tmp", "/dev/shm", sys.executable)
    if os.stat(path).st_dev in (os.stat(place).st_dev for place in shared):
        sys.exit("scanner.py: FILE must not be on a file system that other programs use")
    libc = ctypes.CDLL(None, use_errno=True)
    group = libc.fanotify_init(FAN_CLASS_CONTENT | FAN_UNLIMITED_QUEUE, os.O_RDONLY)
    mark = ctypes.c_uint64(FAN_OPEN_PERM)
    if group < 0 or libc.fanotify_mark(group, FAN_MARK_ADD | FAN_MARK_FILESYSTEM, mark, AT_FDCWD, path.encode()):
        sys.exit(f"scanner.py: cannot create a fanotify group: {os.strerror(ctypes.get_errno())}")
    waiting = queue.Queue()

    def answer(event):
        os.write(group, struct.pack("=iI", event, FAN_ALLOW))
        os.close(event)

    def listen():
        while True:
            events = os.read(group, 4096)
            for at in range(0, len(events), METADATA.size):
                *_, event, pid = METADATA.unpack_from(events, at)
                if pid == os.getpid():
                    answer(event)
                else:
                    waiting.put(event)

    def scan():
        while True:
            event = waiting.get()
            if how == "directory":
                for entry in os.scandir(os.path.dirname(path)):
                    if entry.is_file(follow_symlinks=False):
                        with open(entry.path, "rb", buffering=0) as file:
                            read(file.fileno())
            read(event)
            if how == "by-path":
                # The file may have been removed in the meantime.
                try:
                    own = os.open(os.readlink(f"/proc/self/fd/{event}"), os.O_RDONLY)
                except FileNotFoundError:
                    pass
                else:
                    read(own)
                    os.close(own)
            answer(event)

    for work in (listen, scan):
        threading.Thread(target=work, daemon=True).start()
    status = subprocess.run(program).returncode
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    main()
