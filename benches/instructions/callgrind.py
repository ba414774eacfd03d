"""Runs programs under callgrind, and reads their counts of instructions."""

import re
import subprocess
from pathlib import Path

# Callgrind counts every byte of a repeated string instruction.
PLAIN_COPIES = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 30}" for name in ("movsb", "stosb"))


def prepare(program: str, directory: Path, is_slowed: bool = True) -> list[str]:
    """Returns the command that runs a copy of `program` in `directory`, by default with a clock that is as slow."""
    copy, clock = directory / Path(program).name, directory / "slow_clock.so"
    # Line tables take valgrind minutes to read.
    subprocess.run(["objcopy", "--strip-debug", program, copy], check=True)
    source = Path(__file__).with_name("slow_clock.c")
    subprocess.run(["cc", "-std=c23", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o", clock, source], check=True)
    variables = [f"GLIBC_TUNABLES={PLAIN_COPIES}", *[f"LD_PRELOAD={clock}"] * is_slowed]
    return ["env", *variables, "valgrind", "-q", "--tool=callgrind", str(copy)]


def take_instructions(pid: int, directory: Path) -> int:
    """Returns the instructions of a process since the last call. `directory` is its working directory."""
    subprocess.run(["vgdb", f"--pid={pid}", "dump"], check=True, capture_output=True)
    (profile,) = directory.glob(f"callgrind.out.{pid}.*")
    return read_instructions(profile)


def read_instructions(profile: Path) -> int:
    """Returns the instructions in a profile, and removes it."""
    summary = re.search(r"^summary: (\d+)", profile.read_text(), re.MULTILINE)
    assert summary, f"{profile} has no summary"
    profile.unlink()
    return int(summary[1])
