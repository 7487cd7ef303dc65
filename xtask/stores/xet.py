#!/usr/bin/env python3
"""Make the files of a model, and upload them to a server of Xet with hf_xet.

    xet.py shards FOLDER COUNT    write COUNT shards of real BF16 weights
    xet.py mixed FOLDER           write files with each kind of compression, and with shared chunks
    xet.py upload FOLDER URL      upload the files, and print their Xet hashes as JSON
"""

import json
import random
import sys
from pathlib import Path

import hf_xet
from huggingface_hub import hf_hub_download

MIB = 1 << 20
# Further shards are hard links, so that the servers have all their bytes in the page cache.
DISTINCT_SHARDS = 8


def weights() -> bytes:
    return Path(hf_hub_download("HuggingFaceTB/SmolLM2-135M-Instruct", "model.safetensors")).read_bytes()


def shards(folder: Path, count: int) -> None:
    """Each copy has other last bits in its weights, so that the copies compress alike and share no chunks."""
    original = weights()
    start = 8 + int.from_bytes(original[:8], "little")
    for number in range(min(count, DISTINCT_SHARDS)):
        shard = bytearray(original)
        shard[start::2] = original[start::2].translate(bytes(byte ^ number for byte in range(256)))
        (folder / f"model-{number}.safetensors").write_bytes(shard)
    for number in range(DISTINCT_SHARDS, count):
        (folder / f"model-{number}.safetensors").hardlink_to(folder / f"model-{number % DISTINCT_SHARDS}.safetensors")


def mixed(folder: Path) -> None:
    """hf_xet packs weights with byte grouping and LZ4, text with LZ4, and random bytes not at all."""
    rng, bf16 = random.Random(1), weights()[: 80 * MIB + 1]
    noise = rng.randbytes(9 * MIB + 2)
    words = [rng.randbytes(rng.randrange(2, 9)).hex() for _ in range(500)]
    files = {
        "bf16": bf16,
        "noise": noise,
        "text": " ".join(rng.choices(words, k=MIB)).encode(),
        "shared": noise[3 * MIB : 6 * MIB] + bf16[MIB : 7 * MIB] + noise + bytes(2 * MIB) + noise[MIB:],
    }
    for name, contents in files.items():
        (folder / name).write_bytes(contents)


def upload(folder: Path, url: str) -> None:
    inodes = {path: path.stat().st_ino for path in sorted(folder.iterdir())}
    hashes = {}
    # One by one, so that later files find the chunks of earlier ones.
    for path, inode in inodes.items():
        if inode not in hashes:
            [uploaded] = hf_xet.upload_files([str(path)], url, ("token", 1 << 40), None, None, "model")
            hashes[inode] = uploaded.hash
    print(json.dumps({path.name: hashes[inode] for path, inode in inodes.items()}))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["shards", folder, count]:
            shards(Path(folder), int(count))
        case ["mixed", folder]:
            mixed(Path(folder))
        case ["upload", folder, url]:
            upload(Path(folder), url)
        case _:
            sys.exit(__doc__)
