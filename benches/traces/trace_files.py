"""Reads access traces. They may be compressed with gzip, xz or (given the `zstd` program) Zstandard."""

import gzip
import lzma
import struct
import subprocess
from pathlib import Path

FORMATS = ("lines", "u32be", "blocks", "sized")
READ_ERRORS = (OSError, EOFError, lzma.LZMAError, subprocess.CalledProcessError)


def load(path: Path, form: str) -> list[int]:
    """The keys of a trace, in order."""
    if path.suffix == ".zst":
        data = subprocess.check_output(["zstd", "-dc", "--", str(path)])
    else:
        data = path.read_bytes()
        data = (
            gzip.decompress(data) if path.suffix == ".gz" else lzma.decompress(data) if path.suffix == ".xz" else data
        )
    if form == "u32be":
        return [key for (key,) in struct.iter_unpack(">I", data[: len(data) // 4 * 4])]
    fields = {"lines": 1, "sized": 3, "blocks": 4}[form]
    split = (line.split() for line in data.splitlines())
    rows = [[int(field) for field in row] for row in split if len(row) == fields and all(map(bytes.isdigit, row))]
    if form == "blocks":
        return [*range(row[0], row[0] + row[1]) for row in rows]
    return [row[1 if form == "sized" else 0] for row in rows]
