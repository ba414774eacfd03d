#!/usr/bin/env python3
"""Counts the instructions that requests cost.

    benches/counts.py                       on a leader and a follower; fails above the ceilings
    benches/counts.py commands [NAME...]    on one node in memory and on Valkey; fails above three times Valkey's count,
                                            unless docs/design/command-costs.md explains the command
    benches/counts.py bulk                  many elements, keys or patterns, and long strings; fails above the ceilings
    benches/counts.py native                an HSET of the Rust client; fails above 1.3 times one over RESP with TLS
    benches/counts.py lone                  a cache: idle, a new client, and lone requests; fails above the ceilings
    benches/counts.py client                the Rust client's side of each kind of call; fails above the ceilings

The servers run under callgrind. Except for `lone`, their clock is as slow, so a busy machine changes the counts little.
Periodic work is included, so with a small part of a core they can exceed their ceilings.
The ceilings are for the release build without PGO, which is $GENERATION_BIN or else that in
target. `client` needs the example client_calls of generation-bench in the same build.
The script needs cc, valgrind, objcopy, and Valkey 9's programs on the PATH.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

sys.path.extend(
    str(Path(__file__).resolve().parent / path) for path in ("instructions", "../tests/lib", "../tests/redis")
)
os.environ.setdefault("VALKEY_SERVER", shutil.which("valkey-server") or "valkey-server")
from bulk_commands import count_bulk
from callgrind import prepare, take_instructions
from client_calls import count_client
from command_sweep import sweep
from lone_requests import count_lone
from native_commands import compare
from nodes import GENERATION, TOKEN, StaticCluster, ask, bound

VALUE = "v" * 100
LIMITER = "local count = redis.call('incr', KEYS[1]) redis.call('pexpire', KEYS[1], 60000) return count"
# Database 0 is unsharded and evicts nothing, like all under `--as-redis`. Database 1 is sharded, and evicts.
DATABASES = ["--as-redis", "sharded"]


class Row(NamedTuple):
    name: str
    depth: int
    commands: str
    ceilings: tuple[int, int]
    database: int = 0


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
    Row("SET EX 1x256", 256, f"SET key:__rand_int__ {VALUE} EX 600", (12_200, 3_600)),
    # Each of the four counts as a command.
    Row("MULTI of 2 1x64", 64, "MULTI ; INCR count ; HSET hash __rand_int__ 1 ; EXEC", (9_900, 2_500)),
    Row("SET EX 1x256", 256, f"SET key:__rand_int__ {VALUE} EX 600", (12_300, 4_200), database=1),
    Row("EXISTS 1x256", 256, "EXISTS key:__rand_int__", (11_000, 700), database=1),
]


def load(nodes: StaticCluster, leader: str, row: Row) -> int:
    """Sends a row's commands, waits until all nodes have applied them, and returns their number."""
    count = 400 if row.depth == 1 else 20 * row.depth
    words = row.commands.format(limiter=ask(leader, "SCRIPT", "LOAD", LIMITER)[0]).split()
    options = ["-p", leader, "-a", TOKEN, "-q", "-c", "1", "-P", str(row.depth), "-n", str(count), "-r", "10000"]
    subprocess.run(
        ["valkey-benchmark", *options, "--dbnum", str(row.database), *words], check=True, capture_output=True
    )
    for port in nodes.processes:
        ask(port, "EXISTS", "probe")
    return count


def replicated() -> list[bool]:
    """Prints the rows, and returns whether each is within its ceilings."""
    with ExitStack() as stack:
        nodes = StaticCluster(stack)
        with bound() as one, bound() as two, bound() as three:
            ports = [free.getsockname()[1] for free in (one, two, three)]
        leader = nodes.start(ports, prepare(GENERATION, nodes.directory))
        pids = [nodes.processes[port].pid for port in sorted(nodes.processes, key=lambda port: port != leader)]
        # The keys exist, and the collections have their size.
        for row in ROWS[2:]:
            load(nodes, leader, row)
        for pid in pids:
            take_instructions(pid, nodes.directory)
        print(f"{'instructions':18}{'database':12}{'leader':>10}{'ceiling':>10}{'follower':>10}{'ceiling':>10}")
        verdicts = []
        for row in ROWS:
            count = load(nodes, leader, row)
            own, *others = (take_instructions(pid, nodes.directory) / count for pid in pids)
            cells = list(zip((own, sum(others) / len(others)), row.ceilings, strict=True))
            is_over = any(seen > ceiling for seen, ceiling in cells)
            figures = "".join(f"{seen:10,.0f}{ceiling:10,}" for seen, ceiling in cells)
            print(f"{row.name:18}{DATABASES[row.database]:12}{figures}{'  too many' if is_over else ''}", flush=True)
            verdicts.append(not is_over)
        assert nodes.leader() == leader, "the leader has changed, so the columns are mixed up"
    return verdicts


def main() -> int:
    match sys.argv[1:]:
        case []:
            verdicts = replicated()
        case ["commands", *names]:
            verdicts = sweep([name.upper() for name in names])
        case ["bulk"]:
            verdicts = count_bulk()
        case ["native"]:
            verdicts = compare()
        case ["lone"]:
            verdicts = count_lone()
        case ["client"]:
            verdicts = count_client()
        case _:
            print(__doc__, file=sys.stderr)
            return 2
    # The closing line is the one that tests/run counts.
    print(f"{verdicts.count(True)} passed, {verdicts.count(False)} failed")
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
