"""Reads the headers of its files as vLLM and llama.cpp do, and then the files by one kind of call."""

import ctypes
import mmap
import os
from pathlib import Path

libc = ctypes.CDLL(None)
libc.fopen.restype = libc.fdopen.restype = ctypes.c_void_p
folder = Path(os.environ["MODEL_DIR"])
tensors, gguf = folder / "a/model.safetensors", folder / "model.gguf"
size = tensors.stat().st_size


def from_stream(stream, count):
    buffer = ctypes.create_string_buffer(count)
    assert stream and libc.fread(buffer, 1, count, ctypes.c_void_p(stream)) == count
    return buffer.raw


def by_readv(fd):
    buffer = bytearray(size - 8)
    assert os.readv(fd, [buffer]) == len(buffer)
    return bytes(buffer)


def by_holes(fd):
    return os.pread(fd, os.lseek(fd, 0, os.SEEK_HOLE), 8)


def by_sendfile(fd):
    copy = os.memfd_create("copy")
    os.sendfile(copy, fd, 8, size)
    return os.pread(copy, size, 0)


def by_mapping(fd):
    return mmap.mmap(fd, 0, prot=mmap.PROT_READ)[8:]


calls = []
for rest in [
    by_readv,
    by_holes,
    by_sendfile,
    by_mapping,
    lambda fd: Path(f"/proc/self/fd/{fd}").read_bytes()[8:],
    lambda fd: from_stream(libc.fopen(b"/dev/fd/%d" % fd, b"rb"), size)[8:],
    lambda fd: os.read(os.dup(fd), size),
    lambda fd: from_stream(libc.fdopen(fd, b"rb"), size - 8),
]:
    fd = os.open(tensors, os.O_RDONLY)
    calls.append((tensors, os.read(fd, 8), rest, fd))
for rest in [lambda it: from_stream(it, size - 8), lambda it: by_mapping(libc.fileno(ctypes.c_void_p(it)))]:
    stream = libc.fopen(bytes(gguf), b"rb")
    libc.fseek(ctypes.c_void_p(stream), -1, os.SEEK_END)
    from_stream(stream, 1)
    assert libc.ftell(ctypes.c_void_p(stream)) == size
    libc.rewind(ctypes.c_void_p(stream))
    calls.append((gguf, from_stream(stream, 8), rest, stream))
print("headers", flush=True)
# In processes, because a thread that waits for a mapping holds the GIL.
for path, header, rest, file in calls:
    if os.fork() == 0:
        try:
            found = header + rest(file)
        except (OSError, AssertionError):
            os.write(1, b"error\n")
        else:
            os.write(1, b"whole\n" if found == path.read_bytes() else b"wrong\n")
        os._exit(0)
for _ in calls:
    os.wait()
