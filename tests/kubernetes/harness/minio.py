"""MinIO as a store whose STS trusts the tokens of the cluster, behind a relay that limits its rate."""

import base64
import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Lock, Thread

import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from . import api, store
from .api import Object
from .layout import CACHE, CONTROL, LOGS, STATE
from .process import TIMEOUT, wait_for
from .store import BUCKET, KEY, MIB, Model

PORT, INNER_PORT = 9010, 9011
ENDPOINT, INNER = store.endpoint(PORT), store.endpoint(INNER_PORT)
AUDIENCE = "sts.amazonaws.com"
# MinIO derives the name of a provider's role from its client id.
ROLE = "arn:minio:iam:::role/" + base64.urlsafe_b64encode(hashlib.sha1(AUDIENCE.encode()).digest()).decode().rstrip("=")


class Discovery(BaseHTTPRequestHandler):
    """The cluster's public keys, which the API server shows only to its users. One document serves both requests."""

    def do_GET(self) -> None:
        keys = api.session().get(f"https://{CONTROL}/openid/v1/jwks").json()
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(keys | {"jwks_uri": f"http://{self.headers['Host']}/"}).encode())


class Relay(BaseRequestHandler):
    server: "Minio"

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection((CONTROL, INNER_PORT)) as inner:
            Thread(target=self.pass_requests, args=[inner], daemon=True).start()
            while data := inner.recv(16384):
                with self.server.link:
                    time.sleep(len(data) / self.server.rate)
                self.request.sendall(data)

    def pass_requests(self, inner: socket.socket) -> None:
        with suppress(OSError):
            while data := self.request.recv(65536):
                for claims in re.findall(rb"WebIdentityToken=[\w-]+\.([\w-]+)\.", data):
                    self.server.tokens.append(json.loads(base64.urlsafe_b64decode(claims + b"==")))
                inner.sendall(data)
            inner.shutdown(socket.SHUT_RDWR)


def put(path: str, body: bytes = b"") -> bool:
    request = AWSRequest("PUT", f"{INNER}/{path}", data=body)
    S3SigV4Auth(Credentials(*KEY), "s3", "us-east-1").add_auth(request)
    with suppress(requests.ConnectionError):
        return requests.put(request.url, body, headers=dict(request.headers), timeout=TIMEOUT).ok
    return False


class Minio(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(self, models: list[Model], accounts: list[str]) -> None:
        """Only these service accounts, as NAMESPACE:NAME, may read."""
        super().__init__((CONTROL, PORT), Relay)
        self.folder, self.link, self.rate = STATE / "minio", Lock(), 100 * MIB
        # The claims of each token that was sent to STS.
        self.tokens: list[Object] = []
        self.discovery = HTTPServer((CONTROL, 0), Discovery)
        for server in (self, self.discovery):
            Thread(target=server.serve_forever, daemon=True).start()
        shutil.rmtree(self.folder, ignore_errors=True)
        self.start()
        statement = {
            "Effect": "Allow",
            "Action": ["s3:GetObject", "s3:ListBucket"],
            "Resource": ["arn:aws:s3:::*"],
            "Condition": {"StringEquals": {"jwt:sub": [f"system:serviceaccount:{each}" for each in accounts]}},
        }
        policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]}).encode()
        wait_for("MinIO to take the policy", lambda: put("minio/admin/v3/add-canned-policy?name=readonly", policy), 90)
        assert put(BUCKET)
        assert all(put(f"{BUCKET}/{model.name}/{name}", data) for model in models for name, data in model.files.items())

    def start(self) -> None:
        variables = {
            "MINIO_ROOT_USER": KEY[0],
            "MINIO_ROOT_PASSWORD": KEY[1],
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MINIO_IDENTITY_OPENID_CONFIG_URL": store.endpoint(self.discovery.server_port),
            "MINIO_IDENTITY_OPENID_CLIENT_ID": AUDIENCE,
            "MINIO_IDENTITY_OPENID_ROLE_POLICY": "readonly",
        }
        command = [f"{CACHE}/tools/s3-servers/bin/minio", "server", f"--address=:{INNER_PORT}", str(self.folder)]
        with (LOGS / "minio.log").open("a") as log:
            self.process = subprocess.Popen(
                ["setpriv", "--pdeathsig=KILL", *command], env=os.environ | variables, stdout=log, stderr=log
            )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def end_sessions(self) -> None:
        """Makes all temporary keys invalid, as the end of their hour would."""
        self.kill()
        shutil.rmtree(self.folder / ".minio.sys/config/iam/sts")
        self.start()

    def stop(self) -> None:
        self.kill()
        for server in (self, self.discovery):
            server.shutdown()
            server.server_close()
