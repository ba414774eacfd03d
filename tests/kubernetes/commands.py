"""Runs programs, and waits for conditions."""

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).resolve()
LOGS = TARGET / "tests-run"
WORK = Path("/run/work")

# How long anything may take on a slow machine. It is far below the hour for which a stop hook waits.
TIMEOUT_S = 300


class Failure(Exception):
    """A check has failed."""


def require(holds: object, message: str) -> None:
    """Fails with the message unless the condition holds."""
    if not holds:
        raise Failure(message)


def attempt(*words: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
    """Runs a program to its end, whatever its exit code."""
    options.setdefault("timeout", 2 * TIMEOUT_S)
    options.setdefault("input", "")
    return subprocess.run(words, capture_output=True, text=True, check=False, **options)


def run(*words: str | Path, **options: Any) -> str:
    """Runs a program that must succeed, and returns its standard output."""
    done = attempt(*words, **options)
    line = " ".join(map(str, words))
    require(done.returncode == 0, f"exit code {done.returncode}: {line}\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_until(what: str, holds: Callable[[], object], pause_s: float = 1) -> None:
    """Waits for a condition."""
    deadline = time.monotonic() + TIMEOUT_S
    while not holds():
        require(time.monotonic() < deadline, f"waited {TIMEOUT_S} s for {what}")
        time.sleep(pause_s)
