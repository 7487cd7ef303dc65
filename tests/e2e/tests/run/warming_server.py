"""Stands for a server that listens before its warm-up, as SGLang does.

It maps WEIGHTS, listens on PORT, and answers /health with 503 during a warm-up in which it mostly sleeps, as it would
while it waits for a GPU. It prints the monotonic time at which it is ready, and exits when its standard input closes.
It also listens on a port for its workers, and fails if anything connects to that.
"""

import http.server
import mmap
import os
import socket
import sys
import threading
import time

is_ready = False


def print_line(line):
    """Writes a line with one system call. An unbuffered `print` needs several, so threads would mix their lines."""
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


class Health(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/health":
            self.send_response(404)
        else:
            self.send_response(200 if is_ready else 503)
        self.end_headers()

    def log_message(self, *_):
        print_line("asked")


def fail_on_connection():
    internal.accept()
    os._exit(99)


if "INTERNAL_PORT" in os.environ:
    internal = socket.create_server(("127.0.0.1", int(os.environ["INTERNAL_PORT"])))
    threading.Thread(target=fail_on_connection, daemon=True).start()

with open(os.environ["WEIGHTS"], "rb") as file:
    weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
last_byte = weights[-1]

server = http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Health)
threading.Thread(target=server.serve_forever, args=(60,), daemon=True).start()

time.sleep(4)
deadline = time.thread_time() + 0.3
while time.thread_time() < deadline:
    pass

print_line(f"ready {time.monotonic_ns()}")
is_ready = True
if "DETACHED" in os.environ:
    time.sleep(600)
sys.stdin.read()
