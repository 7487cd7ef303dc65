"""Downloads objects with a library that has no command of its own, for `cargo xtask bench`.

    libraries.py crt|hf_transfer URL DIRECTORY FILE...

URL is that of the folder with the objects, and ends in a slash. SSL_CERT_FILE may name a certificate authority.
"""

import importlib
import os
import sys
from urllib.parse import urlsplit


def crt(url: str, directory: str, files: list[str]) -> None:
    """Requests all objects at once from the S3 client of the AWS Common Runtime, as the `aws` command does."""
    http, io, s3 = (importlib.import_module(f"awscrt.{name}") for name in ("http", "io", "s3"))
    address = urlsplit(url)
    tls = None
    if address.scheme == "https":
        options = io.TlsContextOptions()
        options.override_default_trust_store_from_path(ca_filepath=os.environ["SSL_CERT_FILE"])
        tls = io.ClientTlsContext(options).new_connection_options()
    client = s3.S3Client(
        region=os.environ["AWS_REGION"],
        tls_mode=s3.S3RequestTlsMode.ENABLED if tls else s3.S3RequestTlsMode.DISABLED,
        tls_connection_options=tls,
    )
    requests = [
        client.make_request(
            type=s3.S3RequestType.GET_OBJECT,
            request=http.HttpRequest("GET", address.path + file, http.HttpHeaders([("Host", address.netloc)])),
            recv_filepath=os.path.join(directory, file),
        )
        for file in files
    ]
    for request in requests:
        request.finished_future.result()


def hf_transfer(url: str, directory: str, files: list[str]) -> None:
    """Downloads one file after the other, with the arguments of `http_get` in huggingface_hub 0.x."""
    library = importlib.import_module("hf_transfer")
    for file in files:
        path = os.path.join(directory, file)
        library.download(url + file, path, max_files=100, chunk_size=10 << 20, parallel_failures=3, max_retries=5)


if __name__ == "__main__":
    {"crt": crt, "hf_transfer": hf_transfer}[sys.argv[1]](sys.argv[2], sys.argv[3], sys.argv[4:])
