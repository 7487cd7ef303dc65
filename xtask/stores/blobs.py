#!/usr/bin/env python3
"""Fill the container "models" with Azure's SDK, or print a SAS for it.

    blobs.py upload PREFIX FOLDER
    blobs.py sas PERMISSIONS MINUTES

Files above 8 MiB are uploaded in blocks, and get their MD5 from the uploader, as with `azcopy --put-md5`. The server computes
that of the others. The account is in AZURE_STORAGE_CONNECTION_STRING.
"""

import hashlib
import os
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from azure.storage.blob import ContainerClient, ContentSettings, generate_container_sas

BLOCK = 8 << 20


def main():
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    task, first, second = sys.argv[1:]
    connection = os.environ["AZURE_STORAGE_CONNECTION_STRING"]
    container = ContainerClient.from_connection_string(connection, "models", max_single_put_size=BLOCK)
    if task == "sas":
        expiry = datetime.now(UTC) + timedelta(minutes=int(second))
        keys = container.credential
        print(generate_container_sas(keys.account_name, "models", keys.account_key, permission=first, expiry=expiry))
        return
    if not container.exists():
        container.create_container()
    for path in sorted(Path(second).iterdir()):
        data = path.read_bytes()
        md5 = bytearray(hashlib.md5(data).digest()) if len(data) > BLOCK else None
        container.upload_blob(first + path.name, data, overwrite=True, content_settings=ContentSettings(content_md5=md5))


if __name__ == "__main__":
    main()
