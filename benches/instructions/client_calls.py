"""Counts the instructions and the requests of the Rust client for each kind of call, on three nodes.

Only the client runs under callgrind. It runs in real time, so the machine must be idle.
"""

import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from callgrind import prepare, read_instructions
from lone_requests import Cluster, judge
from nodes import GENERATION

PROGRAM = Path(GENERATION).parent / "examples/client_calls"


class Row(NamedTuple):
    """`call` is one of tools/bench/examples/client_calls.rs. The ceilings are for one call."""

    name: str
    call: str
    clients: int
    tasks: int
    rounds: int
    instructions: int
    requests: int | None = None


CACHE_ROWS = [
    Row("get 1x1", "get", 1, 1, 2_000, 33_000),
    Row("get 1x256", "get", 1, 256, 100, 5_700),
    Row("connect", "connect", 1, 1, 10, 3_900_000),
    Row("HGET 1x16", "hget", 1, 16, 300, 14_000),
    Row("HSET 1x16", "hset", 1, 16, 300, 14_500),
    Row("a typed miss 1x16", "miss", 1, 16, 100, 80_000, 3),
    Row("100 typed hits", "hits", 1, 1, 100, 440_000, 3),
    Row("100 typed misses", "misses", 1, 1, 30, 3_200_000, 12),
    Row("a job", "job", 1, 1, 300, 116_000, 2),
]
STORE_ROWS = [
    # How many of the clients queue depends on timing.
    Row("lock 16x1", "lock", 16, 1, 20, 250_000, 5),
    Row("update 1x16", "update", 1, 16, 30, 104_000, 3),
]


def run(cluster: Cluster, program: list[str], row: Row, rounds: int) -> tuple[int, int]:
    """Returns the instructions and the requests of a whole run."""
    arguments = ["bench/client/client.toml", row.call, str(row.clients), str(row.tasks), str(rounds)]
    ended = subprocess.run([*program, *arguments], cwd=cluster.directory, stdout=subprocess.PIPE, check=True)
    (profile,) = cluster.directory.glob("callgrind.out.*")
    return read_instructions(profile), int(ended.stdout)


def count_rows(rows: list[Row], is_cache: bool) -> list[bool]:
    verdicts = []
    with ExitStack() as stack:
        cluster = Cluster(stack, is_counted=False, is_cache=is_cache)
        program = prepare(str(PROGRAM), cluster.directory, is_slowed=False)
        for row in rows:
            # The difference of two runs leaves out the start and the handshakes.
            short, long = (run(cluster, program, row, rounds) for rounds in (row.rounds, 3 * row.rounds))
            calls = 2 * row.rounds * row.clients * row.tasks
            verdicts.append(judge(row.name, "instructions", (long[0] - short[0]) / calls, row.instructions))
            if row.requests:
                verdicts.append(judge("", "requests", round((long[1] - short[1]) / calls), row.requests))
    return verdicts


def count_client() -> list[bool]:
    """Prints the rows, and returns whether each is within its ceiling."""
    print(f"{'':32}{'measured':>12}{'ceiling':>12}")
    return count_rows(CACHE_ROWS, is_cache=True) + count_rows(STORE_ROWS, is_cache=False)
