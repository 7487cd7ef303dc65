"""Stands for an engine whose start has known causes, and prints what each has cost by the kernel's accounts, as JSON.

The variable STEPS names functions of this file. WEIGHTS is the path of the weights, or their name on the hub.
STEP_FACTOR multiplies the duration of `busy` and `sleep`.
"""

import json
import mmap
import os
import socket
import sys
import time

weights = os.environ.get("WEIGHTS", "")
factor = int(os.environ.get("STEP_FACTOR", "1"))


def busy():
    end = time.thread_time() + 0.6 * factor
    while time.thread_time() < end:
        pass


def sleep():
    time.sleep(factor)


def touch():
    with open(weights, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        return mapped[-1]


def backwards():
    with open(weights, "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        header = int.from_bytes(file.read(8), "little")
        offsets = [tensor["data_offsets"] for tensor in json.loads(file.read(header)).values()]
        for start, end in sorted(offsets, reverse=True):
            os.pread(file.fileno(), end - start, 8 + header + start)


def shuffled():
    """Copies the tensors out of a mapping, and then touches the first byte of one that begins within a page."""
    with open(weights, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        header = int.from_bytes(file.read(8), "little")
        offsets = sorted(tensor["data_offsets"] for tensor in json.loads(file.read(header)).values())
        for start, end in (offsets[index] for index in (2, 4, 0)):
            mapped[8 + header + start : 8 + header + end]
        return mapped[8 + header + offsets[7][0]]


def module():
    __import__("large")


def client():
    sys.modules["hub"] = __import__("huggingface_hub")
    sys.modules["hub"].hf_hub_download("org/name", "config.json")


def download():
    global weights
    weights = sys.modules["hub"].hf_hub_download("org/name", weights)


def announce():
    print("announced", flush=True)


def listen():
    """Takes a free port below those that the kernel chooses."""
    for port in range(20000, 30000):
        try:
            sys.modules["server"] = socket.create_server(("127.0.0.1", port))
        except OSError:
            continue
        return


def mark():
    os.mkdir("ready")


def serve():
    sys.stdin.read()


def steal_time():
    """Nanoseconds of all processors that a thread's clock may lack: irq, softirq and steal of proc_stat(5)."""
    with open("/proc/stat") as file:
        return sum(map(int, file.readline().split()[6:9])) * 10**9 // os.sysconf("SC_CLK_TCK")


def clocks():
    """Nanoseconds of the monotonic clock, of running, of waiting for a processor, and of steal time."""
    with open("/proc/thread-self/schedstat") as file:
        return time.monotonic_ns(), time.thread_time_ns(), int(file.read().split()[1]), steal_time()


costs = {}
for step in os.environ["STEPS"].split():
    before = clocks()
    globals()[step]()
    after = clocks()
    wall, running, runnable, steal = (end - begin for begin, end in zip(before, after, strict=True))
    asleep = wall - running - runnable
    # In a step that never sleeps, steal time looks like sleep. The machine's steal time is the most that it can be.
    stolen = min(asleep, steal)
    costs[step] = {
        "wall": wall,
        "running": running,
        "asleep": asleep,
        "stolen": stolen,
        "ended": after[0],
        "run": after[1],
    }
print(json.dumps(costs), flush=True)
# The interpreter's own end would take time that no step has measured.
os._exit(0)
