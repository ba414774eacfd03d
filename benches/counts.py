#!/usr/bin/env python3
"""Counts the instructions that a Redis command costs a leader and a follower, and fails above the ceilings.

    benches/counts.py

Three nodes run under callgrind, with a clock that is slowed as much, so a busy machine changes the counts little.
Periodic work is included. The ceilings are for the release build without PGO, which is $GENERATION_BIN or else that in
target. It needs cc, valgrind, objcopy, valkey-benchmark and valkey-cli.
"""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from nodes import GENERATION, TOKEN, StaticCluster, ask, bound

VALUE = "v" * 100
LIMITER = "local count = redis.call('incr', KEYS[1]) redis.call('pexpire', KEYS[1], 60000) return count"
# Callgrind counts every byte of a repeated string instruction.
PLAIN_COPIES = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 30}" for name in ("movsb", "stosb"))


class Row(NamedTuple):
    name: str
    depth: int
    commands: str
    ceilings: tuple[int, int]


ROWS = [
    Row("SET 1x1", 1, f"SET key:__rand_int__ {VALUE}", (107_000, 40_000)),
    Row("GET 1x1", 1, "GET key:__rand_int__", (46_000, 12_000)),
    Row("SET 1x256", 256, f"SET key:__rand_int__ {VALUE}", (13_700, 3_600)),
    Row("GET 1x256", 256, "GET key:__rand_int__", (6_000, 500)),
    Row("HSET 1x256", 256, "HSET hash __rand_int__ __rand_int__", (14_200, 5_400)),
    Row("LPUSH 1x256", 256, f"LPUSH list {VALUE}", (14_500, 6_200)),
    Row("RPOP 1x256", 256, "RPOP list", (13_900, 5_800)),
    Row("ZADD 1x256", 256, "ZADD zset __rand_int__ __rand_int__", (20_900, 8_400)),
    Row("XADD 1x256", 256, f"XADD stream * job {VALUE}", (19_400, 7_400)),
    Row("EVALSHA 1x256", 256, "EVALSHA {limiter} 1 limit", (28_300, 3_100)),
]


def take_instructions(nodes: StaticCluster, port: str) -> int:
    """Those of a node since the last call."""
    pid = nodes.processes[port].pid
    subprocess.run(["vgdb", f"--pid={pid}", "dump"], check=True, capture_output=True)
    (profile,) = nodes.directory.glob(f"callgrind.out.{pid}.*")
    summary = re.search(r"^summary: (\d+)", profile.read_text(), re.MULTILINE)
    assert summary, f"{profile} has no summary"
    profile.unlink()
    return int(summary[1])


def load(nodes: StaticCluster, leader: str, row: Row) -> int:
    """Sends a row's commands, waits until all nodes have applied them, and returns their number."""
    count = 400 if row.depth == 1 else 20 * row.depth
    words = row.commands.format(limiter=ask(leader, "SCRIPT", "LOAD", LIMITER)[0]).split()
    options = ["-p", leader, "-a", TOKEN, "-q", "-c", "1", "-P", str(row.depth), "-n", str(count), "-r", "10000"]
    subprocess.run(["valkey-benchmark", *options, *words], check=True, capture_output=True)
    for port in nodes.processes:
        ask(port, "EXISTS", "probe")
    return count


def main() -> int:
    with ExitStack() as stack:
        nodes = StaticCluster(stack)
        with bound() as one, bound() as two, bound() as three:
            ports = [free.getsockname()[1] for free in (one, two, three)]
        # Line tables take valgrind minutes to read.
        subprocess.run(["objcopy", "--strip-debug", GENERATION, nodes.directory / "generation"], check=True)
        clock = nodes.directory / "slow_clock.so"
        source = Path(__file__).with_name("slow_clock.c")
        subprocess.run(["cc", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o", clock, source], check=True)
        variables = [f"GLIBC_TUNABLES={PLAIN_COPIES}", f"LD_PRELOAD={clock}"]
        leader = nodes.start(ports, ["env", *variables, "valgrind", "-q", "--tool=callgrind", "./generation"])
        order = sorted(nodes.processes, key=lambda port: port != leader)
        # The keys exist, and the collections have their size.
        for row in ROWS[2:]:
            load(nodes, leader, row)
        for port in order:
            take_instructions(nodes, port)
        print(f"{'instructions':16}{'leader':>10}{'ceiling':>10}{'follower':>10}{'ceiling':>10}")
        failed = 0
        for row in ROWS:
            count = load(nodes, leader, row)
            own, *others = (take_instructions(nodes, port) / count for port in order)
            cells = list(zip((own, sum(others) / len(others)), row.ceilings, strict=True))
            is_over = any(seen > ceiling for seen, ceiling in cells)
            figures = "".join(f"{seen:10,.0f}{ceiling:10,}" for seen, ceiling in cells)
            print(f"{row.name:16}{figures}{'  too many' if is_over else ''}", flush=True)
            failed += is_over
        assert nodes.leader() == leader, "the leader has changed, so the columns are mixed up"
    # The closing line is the one that tests/run counts.
    print(f"{len(ROWS) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
