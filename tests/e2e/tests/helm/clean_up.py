"""Runs the hook `csi clean-up` as its pod does, with an API server that knows one node and one DaemonSet.

The argument is the agent. The program needs its own pid and mount namespaces: it replaces the agent's folders.
"""

import json
import os
import ssl
import subprocess
import sys
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

assert os.getpid() == 1, "start it with unshare --pid --fork --mount-proc"
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
FOLDER = Path("/var/lib/models")
# A copy of the driver, and the directory of a model that the first chart has filled.
COPY, OLD = FOLDER / ".copies/a", FOLDER / "old"
WEIGHTS = [COPY / "files/weights", OLD / "weights"]
NOTES = OLD / "notes"


class Api(BaseHTTPRequestHandler):
    daemon_set = HTTPStatus.OK

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b'{"metadata": {}}'
        self.send_response(Api.daemon_set if self.path.endswith("/ossc/daemonsets/ossc-csi-node") else HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def do_PATCH(self):
        self.do_GET()


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def prepare_node():
    for folder in ("/run", "/var/lib"):
        subprocess.run(["mount", "-t", "tmpfs", "node", folder], check=True)
    for file in (WEIGHTS[0], Path("/run/source/weights")):
        write(file, "weights")
    subprocess.run([sys.argv[1], "download", "/run/source", OLD], env={}, check=True)
    write(NOTES, "of an administrator")
    content = {"origin": "", "selection": "", "version": "", "bytes": 7}
    record = {"url": "s3://b/m/", "content": content, "folder": str(FOLDER), "dir": str(COPY), "percent": 100}
    write("/var/lib/ossc/csi/ossc/a.json", json.dumps(record | {"inMemory": False, "models": [], "isOfChart": False}))
    model = {"name": OLD.name, "nodeSelector": {}, "folder": str(FOLDER), "inMemory": False, "copy": False}
    settings = {"name": "ossc", "daemonSet": ["ossc", "ossc-csi-node"], "folder": str(FOLDER)}
    write("/run/driver.json", json.dumps(settings | {"models": [model | {"config": {}}]}))


def serve_api():
    """Returns the port."""
    write(ACCOUNT / "token", "token")
    key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key"
    request = f"openssl req -x509 {key} -out ca.crt -subj /CN=api -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(request.split(), cwd=ACCOUNT, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ACCOUNT / "ca.crt", ACCOUNT / "key")
    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def clean_up(port):
    """The first line of the hook, which does not end by itself after a success."""
    env = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(port), "NODE_NAME": "node"}
    command = [sys.argv[1], "csi", "clean-up", "--settings=/run/driver.json"]
    with subprocess.Popen(command, env=env, stderr=subprocess.PIPE, text=True) as hook:
        line = hook.stderr.readline()
        hook.kill()
        return line


def expect_refusal(port, reason):
    line = clean_up(port)
    assert all(file.exists() for file in WEIGHTS), f"deleted a model, instead of saying '{reason}': {line}"
    assert reason in line, line


def main():
    prepare_node()
    port = serve_api()
    expect_refusal(port, "the driver is installed")
    Api.daemon_set = HTTPStatus.FORBIDDEN
    expect_refusal(port, "status 403")
    Api.daemon_set = HTTPStatus.NOT_FOUND
    for directory, files in [(COPY, COPY / "files"), (OLD, OLD)]:
        # As in a cluster, the mount is not in the table of the hook.
        script = f"mkdir -p /run/volume && mount --bind {files} /run/volume && echo mounted && exec cat"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], **pipes) as container:
            assert container.stdout.readline() == b"mounted\n"
            expect_refusal(port, f"a container mounts {directory}")
    line = clean_up(port)
    assert "the models are deleted" in line, line
    assert sorted(FOLDER.rglob("*")) == [OLD, NOTES]


main()
