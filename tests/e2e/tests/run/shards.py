"""Stands for an engine that reads the headers of its shards early, and maps them later.

Usage: shards.py serve MODEL. MODEL is a folder or the name of a hub's model. Prints for each shard its first line, its
CRC-32, and whether it is in memory. If WAIT_FOR is set, it maps the shards when that file exists.
"""

import mmap
import os
import sys
import time
import zlib
from pathlib import Path

folder = Path(sys.argv[2])
if not folder.is_absolute():
    from huggingface_hub import snapshot_download

    folder = Path(snapshot_download(sys.argv[2]))
shards = [path.open("rb", buffering=0) for path in sorted(folder.glob("*.safetensors"))]
print("opened", len(shards), flush=True)
while "WAIT_FOR" in os.environ and not Path(os.environ["WAIT_FOR"]).exists():
    time.sleep(0.01)
for shard in shards:
    mapped = mmap.mmap(shard.fileno(), 0, prot=mmap.PROT_READ)
    place = "memory" if os.fstat(shard.fileno()).st_nlink == 0 else "disk"
    print(mapped.readline().decode().strip(), zlib.crc32(mapped), place, flush=True)
# A load ends with its program, and makes no copy if any file is still missing then.
(folder / "config.json").read_bytes()
