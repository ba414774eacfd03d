"""Finds the built programs: the server is $GENERATION_BIN, or else the debug build, and the tools are beside it."""

import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


def find(name: str) -> Path:
    """Returns the path of a program, or exits if it is missing. Nothing is built here."""
    server = Path(os.environ.get("GENERATION_BIN", TARGET / "debug/generation")).resolve()
    program = server if name == "generation" else server.with_name(name)
    if not program.is_file():
        sys.exit(f"{program} is missing: run `tests/cargo/build {name}`, or set GENERATION_BIN")
    return program
