"""Models with random bytes, and the test server as a distant store of them."""

import hashlib
import json
import math
import os
import random
import secrets
import shutil
import subprocess
import time
import zlib
from collections.abc import Sequence

from .api import Object
from .layout import CONTROL, LOGS, STATE
from .process import run, wait_for

MIB = 1 << 20
BUCKET = "my-bucket"
KEY = ("test-id", "test-secret")
OTHER_KEY = ("other-id", "other-secret")
OUTAGE = "--fault=error=503:ServiceUnavailable"
# The releases of the tests have these endpoints: the default one, a second one that they allow, and a hub.
PORT, SECOND_PORT, HUB_PORT = 9000, 9001, 9002


def endpoint(port: int = PORT) -> str:
    return f"http://{CONTROL}:{port}"


def variables(key: tuple[str, str]) -> dict[str, str]:
    return {"AWS_ACCESS_KEY_ID": key[0], "AWS_SECRET_ACCESS_KEY": key[1]}


def digest(content: bytes) -> str:
    return hashlib.md5(content).hexdigest()


class Model:
    """A configuration and shards. Without a name, it is one that no node has."""

    def __init__(self, mebibytes: int = 4, shards: int = 2, name: str = "") -> None:
        self.name = name or f"m{secrets.token_hex(4)}"
        self.url = f"s3://{BUCKET}/{self.name}/"
        self.label = f"model.ossc/{BUCKET}.{self.name}"
        self.files = {f"model-{n}.bin": random.randbytes(mebibytes * MIB // shards) for n in range(shards)}
        self.files["config.json"] = json.dumps({"id": secrets.token_hex()}).encode()
        self.size = sum(map(len, self.files.values()))

    def digests(self) -> dict[str, str]:
        return {name: digest(content) for name, content in self.files.items()}


class Store:
    """A store of S3 with 30 ms of latency. With `repository`, it is Hugging Face or another `dialect` with one model."""

    def __init__(
        self,
        models: Sequence[Model],
        rate: int = 40 * MIB,
        port: int = PORT,
        keys: Sequence[tuple[str, str]] = (KEY,),
        repository: str = "",
        options: Sequence[str] = (),
        dialect: str = "hugging-face",
    ) -> None:
        self.dialect = dialect if repository else "s3"
        self.folder = STATE / f"store-{port}"
        shutil.rmtree(self.folder, ignore_errors=True)
        objects = self.folder / "objects"
        objects.mkdir(parents=True)
        for model in models:
            folder = objects if repository else objects / model.name
            folder.mkdir(exist_ok=True)
            for name, content in model.files.items():
                (folder / name).parent.mkdir(exist_ok=True)
                (folder / name).write_bytes(content)
                # The server derives the ETag from path, size and time. The next store must have the same one.
                os.utime(folder / name, (0, 1e9 + zlib.crc32(content) % 1e8))
        self.port, self.rate, self.repository = port, rate, repository
        self.start(keys, options)

    def start(self, keys: Sequence[tuple[str, str]], options: Sequence[str]) -> None:
        port, rate, repository, objects = self.port, self.rate, self.repository, self.folder / "objects"
        self.log = LOGS / f"store-{port}-{time.strftime('%H%M%S')}-{secrets.token_hex(2)}.log"
        (self.folder / "port").unlink(missing_ok=True)
        # The server answers 404 until it has read its folder. No connection is accepted meanwhile.
        rule = ["priority", "1", "ipproto", "tcp", "sport", str(port), "blackhole"]
        run("ip", "rule", "add", *rule)
        self.process = subprocess.Popen(
            [
                *["setpriv", "--pdeathsig=KILL", os.environ["OSSC_SERVER"], f"--listen={CONTROL}:{port}"],
                *[f"--dialect={self.dialect}", f"--bucket={repository or BUCKET}"],
                *["--region=us-east-1", "--latency=30", f"--rate={rate}", f"--dir={objects}", f"--log={self.log}"],
                *[f"--port-file={self.folder}/port", *options, *(f"--access-key={':'.join(key)}" for key in keys)],
            ],
            stdout=subprocess.DEVNULL,
        )
        wait_for("the store to listen", lambda: (self.folder / "port").exists() or self.process.poll() is not None)
        run("ip", "rule", "delete", *rule)
        assert self.process.poll() is None, "the store does not start"

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self, keys: Sequence[tuple[str, str]] = (KEY,), options: Sequence[str] = (), rate: int = 0) -> None:
        """Serves the same objects, with a new log."""
        self.stop()
        self.rate = rate or self.rate
        self.start(keys, options)

    def requests(self) -> list[Object]:
        """The requests that have ended."""
        return [json.loads(line) for line in self.log.read_text().split("\n")[:-1]]

    def sent(self, until: float = math.inf) -> int:
        """Bytes of objects, in responses that had ended at this time."""
        ended = [(each["time"] / 1e3 + (each["end_ns"] - each["start_ns"]) / 1e9, each) for each in self.requests()]
        return sum(each["sent"] for time, each in ended if each["range"] and time <= until)
