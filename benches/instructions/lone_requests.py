"""Counts what a cache of three nodes costs when it is idle, for a new client, at light loads, and in closed loops.

The nodes run in real time, because their leases follow clocks that slow_clock.c leaves alone.
So the machine must be idle.
"""

import json
import shlex
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree
from typing import NamedTuple

from callgrind import prepare, take_instructions
from nodes import GENERATION, Workspace, bound, read_ready

# Enough requests to keep the nodes' timers at their pace under load, and hardly any other work.
BASELINE = "--mix get=50,put=50 --rate 25 --connections 1"
IDLE_SECONDS = 5
IDLE_CEILING = 7_500_000
IDLE_WAKE_UPS_CEILING = 130
NEW_CLIENTS = 100
NEW_CLIENT_CEILING = 4_500_000


class Row(NamedTuple):
    name: str
    options: str
    ceiling: int


ROWS = [
    Row("90/10, 500/s", "--mix get=90,put=10 --rate 500", 35_000),
    Row("90/10, 4,000/s", "--mix get=90,put=10 --rate 4000", 26_000),
    Row("GET 1x1", "--mix get --closed --connections 1 --depth 1", 26_000),
    Row("PUT 1x1", "--mix put --closed --connections 1 --depth 1", 30_000),
    Row("PUT 50x1", "--mix put --closed --connections 50 --depth 1", 24_000),
    Row("PUT 8x32", "--mix put --closed --connections 8 --depth 32", 5_800),
    Row("INCR 8x32", "--command 'INCR n:__key__' --closed --connections 8 --depth 32", 13_500),
    Row("HGET 8x32", "--command 'HGET h:__key__ field' --closed --connections 8 --depth 32", 12_800),
]


class Cluster(Workspace):
    """The three nodes of a cache or a store, with one core each. They end with `stack`."""

    def __init__(self, stack: ExitStack, is_counted: bool, is_cache: bool = True) -> None:
        super().__init__("/dev/shm")
        stack.callback(rmtree, self.directory)
        with bound() as one, bound() as two, bound() as three:
            addresses = [f"127.0.0.1:{free.getsockname()[1]}" for free in (one, two, three)]
        # With another shard count or epoch, `init` would restart the nodes, and they would leave callgrind.
        fixed = ("cores=1", "pin=false", "data_dir=data", "shards=6", "cluster.epoch=2")
        settings = [*("--set", setting) for setting in fixed]
        kind = ["--as-cache"] * is_cache
        self.run("setup", "--cluster", "bench", *kind, "--memory", "64MiB", *settings, *addresses)
        program = prepare(GENERATION, self.directory, is_slowed=False) if is_counted else [GENERATION]
        nodes = [self.serve(stack, program, f"bench/node-{id}/node.toml") for id in (1, 2, 3)]
        for node in nodes:
            read_ready(node)
        self.pids = [node.pid for node in nodes]
        self.run("cluster", "init", "--join-seeds", "--wait", "10m", "--config", "bench/admin/client.toml")

    def instructions(self) -> int:
        """Those of all nodes since the last call."""
        return sum(take_instructions(pid, self.directory) for pid in self.pids)

    def wake_ups(self) -> int:
        """How often the threads of all nodes have slept."""
        statuses = (status.read_text() for pid in self.pids for status in Path(f"/proc/{pid}/task").glob("*/status"))
        return sum(int(status.split("\nvoluntary_ctxt_switches:")[1].split()[0]) for status in statuses)

    def load(self, options: str, seconds: int) -> tuple[int, int]:
        """Runs the harness, and returns the instructions and the operations."""
        command = [f"{GENERATION}-bench", "run", "--target", "generation-client", *shlex.split(options)]
        command += f"--config bench/client/client.toml --keys 128 --park --warmup 0 --seconds {seconds}".split()
        report = self.directory / "run.json"
        report.unlink(missing_ok=True)
        self.instructions()
        # A run on a busy machine is invalid for its times, which do not matter here.
        ended = subprocess.run([*command, "--json", report], cwd=self.directory, capture_output=True, check=False)
        assert report.exists(), ended.stderr
        (run,) = json.loads(report.read_text())["runs"]
        assert run["completed"] and not any(run["failures"].values()), run["failures"]
        return self.instructions(), int(run["completed"])

    def steady_load(self, options: str) -> tuple[int, int]:
        """The instructions and operations of three seconds. The difference of two runs leaves out the handshakes.

        The controller records the shards' loads some time after they change, which costs as much as hundreds of
        requests and may fall into either run. So this is the median of three such differences.
        """
        pairs = [(self.load(options, 1), self.load(options, 4)) for _ in range(3)]
        differences = [(long[0] - short[0], long[1] - short[1]) for short, long in pairs]
        return sorted(differences, key=lambda difference: difference[0] / difference[1])[1]

    def new_client(self) -> float:
        """The instructions of a client that connects to its seed, which are mostly those of the TLS handshake."""
        few, many = (self.load(f"--mix get --rate 10 --connections {count}", 1) for count in (1, 1 + NEW_CLIENTS))
        return (many[0] - few[0]) / NEW_CLIENTS


def judge(name: str, unit: str, seen: float, ceiling: int) -> bool:
    print(f"{name:18}{unit:14}{seen:12,.0f}{ceiling:12,}{'  too many' if seen > ceiling else ''}", flush=True)
    return seen <= ceiling


def count_lone() -> list[bool]:
    """Prints the rows, and returns whether each is within its ceiling."""
    print(f"{'':32}{'measured':>12}{'ceiling':>12}")
    with ExitStack() as stack:
        cache = Cluster(stack, is_counted=False)
        # Gossip slows down once nothing changes.
        time.sleep(10)
        before = cache.wake_ups()
        time.sleep(IDLE_SECONDS)
        wake_ups = (cache.wake_ups() - before) / IDLE_SECONDS
        verdicts = [judge("an idle second", "wake-ups", wake_ups, IDLE_WAKE_UPS_CEILING)]
    with ExitStack() as stack:
        cache = Cluster(stack, is_counted=True)
        # A shard skips its log a second after its first write.
        cache.load("--mix put --rate 100", 5)
        verdicts.append(judge("a new client", "instructions", cache.new_client(), NEW_CLIENT_CEILING))
        baseline = cache.steady_load(BASELINE)
        for row in ROWS:
            instructions, operations = cache.steady_load(row.options)
            # A row at a fixed rate includes its share of the periodic work. In a closed loop that share would depend on
            # how many round trips the machine completes in a second, so it is left out.
            if "--closed" in row.options:
                instructions, operations = instructions - baseline[0], operations - baseline[1]
            verdicts.append(judge(row.name, "instructions", instructions / operations, row.ceiling))
        time.sleep(IDLE_SECONDS)
        cache.instructions()
        time.sleep(IDLE_SECONDS)
        verdicts.append(judge("an idle second", "instructions", cache.instructions() / IDLE_SECONDS, IDLE_CEILING))
    return verdicts
