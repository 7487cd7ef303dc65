"""Packs ossc-agent as a wheel: python3 wheel.py PROGRAM VERSION EPOCH OUT ARCHITECTURE LICENCE...

pip puts the program beside the interpreter, and the same input gives the same bytes
(https://packaging.python.org/specifications/binary-distribution-format).
"""

import base64
import hashlib
import pathlib
import sys
import time
import zipfile

# The program is linked statically, so it runs with every C library.
PLATFORMS = "manylinux2014_{0}.musllinux_1_1_{0}"

METADATA = """\
Metadata-Version: 2.4
Name: ossc-agent
Version: {version}
Summary: Downloads model files from OSS, S3 and model hubs, and loads them just ahead of the program that reads them
License-Expression: MIT OR Apache-2.0
{licences}Project-URL: Source, https://github.com/ossc/ossc
Requires-Python: >=3.8
Description-Content-Type: text/markdown

`ossc-agent download oss://BUCKET/PREFIX/ DIR`, or `s3://...`, downloads a model as any user. `ossc-agent --help` shows the rest.

In Python, `ossc_agent.download(url)` returns the folder of a model, and `ossc_agent.start(url)` loads it in the background.
"""

WHEEL = """\
Wheel-Version: 1.0
Generator: ossc
Root-Is-Purelib: false
{tags}"""


def main(program, version, epoch, out, architecture, *licences):
    platforms = PLATFORMS.format(architecture)
    here = pathlib.Path(__file__).parent
    about = f"ossc_agent-{version}.dist-info"
    package = [*sorted(here.glob("ossc_agent/*.py")), here / "ossc_agent/py.typed"]
    files = {f"ossc_agent/{path.name}": path.read_bytes() for path in package}
    scripts = f"ossc_agent-{version}.data/scripts/ossc-agent"
    files[scripts] = pathlib.Path(program).read_bytes()
    licences = {pathlib.Path(path).name: pathlib.Path(path).read_bytes() for path in licences}
    files.update({f"{about}/licenses/{name}": text for name, text in licences.items()})
    names = "".join(f"License-File: {name}\n" for name in licences)
    files[f"{about}/METADATA"] = METADATA.format(version=version, licences=names).encode()
    tags = "".join(f"Tag: py3-none-{platform}\n" for platform in platforms.split("."))
    files[f"{about}/WHEEL"] = WHEEL.format(tags=tags).encode()

    def line(name, data):
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
        return f"{name},sha256={digest},{len(data)}\n"

    record = f"{about}/RECORD"
    files[record] = ("".join(line(*file) for file in files.items()) + f"{record},,\n").encode()
    # The format begins in 1980.
    date = max(time.gmtime(int(epoch))[:6], (1980, 1, 1, 0, 0, 0))
    path = pathlib.Path(out) / f"ossc_agent-{version}-py3-none-{platforms}.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, data in files.items():
            entry = zipfile.ZipInfo(name, date)
            entry.create_system = 3
            entry.external_attr = (0o100755 if name == scripts else 0o100644) << 16
            entry.compress_type = zipfile.ZIP_DEFLATED
            wheel.writestr(entry, data)
    print(path)


main(*sys.argv[1:])
