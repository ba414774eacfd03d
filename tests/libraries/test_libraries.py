"""Jedis, Lettuce, Redisson, Spring Session, go-redis, rueidis and asynq, while their master is drained or fails.

Each of the two programs has a client for every mode of its libraries, which keeps incrementing a counter of its own
and reading it back. A program takes its settings from the environment, and prints `ready` once its clients have
connected. A line on its standard input is empty to wait for all clients, or names those to wait for while the master
is frozen. It answers with a line of JSON once each of those has counted again and has passed a check of its own. For
each client, that has what went wrong since the last line.
"""

import json
import os
import re
import signal
import subprocess
import time
import unittest
from collections.abc import Sequence
from pathlib import Path

from harness import Cluster, wait_until

HERE = Path(__file__).parent
BUILD = Path(os.environ["LIBRARIES_BUILD"])
NODES = (1, 2, 3)

# The clients with the settings of docs/discovery.md, and the seconds that they get to pass a frozen node.
DOCUMENTED = ["spring-sentinel", "spring-cluster", "go-redis-sentinel", "go-redis-cluster"]
FROZEN_SECONDS = 30


def documented(language: str) -> list[str]:
    """The manual's examples in a language."""
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", (HERE / "../../docs/discovery.md").read_text())


class Manual(unittest.TestCase):
    def test_its_go_examples_are_those_that_run(self) -> None:
        source, examples = "".join((HERE / "go/goredis.go").read_text().split()), documented("go")
        self.assertEqual(len(examples), 2)
        for example in examples:
            self.assertIn("".join(example.partition(":=")[2].split()), source)


class Sharded(unittest.TestCase):
    """Cluster clients and the name `mymaster` use database 0. All others use database 1, which is unsharded."""

    unsharded: Sequence[str] = ("1",)

    def setUp(self) -> None:
        self.cluster = Cluster("--nodes", "3", "--shards", "3", "--cores", "1")
        self.addCleanup(self.cluster.stop)
        for database in self.unsharded:
            self.cluster.run("database", "set", database, "--unsharded", "--policy", "no-evict")
        self.programs: list[subprocess.Popen[str]] = []

    def master(self, but: int = 0) -> int:
        """The master of database 1, once all nodes name the same one, and not `but`."""
        nodes, named = {b"%d" % self.cluster.port(node): node for node in NODES}, set[int]()
        wires = [self.cluster.connect(node) for node in NODES]

        def agree() -> bool:
            named.clear()
            named.update(nodes.get(wire("SENTINEL", "get-master-addr-by-name", "db1")[1], but) for wire in wires)
            return len(named) == 1 and but not in named

        wait_until("one master", agree)
        return named.pop()

    def start(self, first: int) -> None:
        """Starts the programs with an application's token. `first` is the node of clients that take only one."""
        order = sorted(NODES, key=lambda node: node != first)
        env = os.environ | {"TOKEN": self.cluster.tenant("app", "read,write,watch")}
        for listener in ("redis", "redis_role", "redis_cluster", "sentinel"):
            env[listener.upper()] = ",".join(self.cluster.nodes[node][listener] for node in order)
        for mode, example in zip(("sentinel", "cluster"), documented("properties"), strict=True):
            (self.cluster.directory / f"{mode}.properties").write_text(example)
        classes = f"{BUILD / 'classes'}:{(BUILD / 'classpath').read_text()}"
        java = ["java", "-Xmx768m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", classes, "libraries.Main"]
        for name, command in (("java", java), ("go", [str(BUILD / "clients")])):
            with (BUILD / f"{type(self).__name__}-{name}.log").open("w") as log:
                pipe, directory = subprocess.PIPE, self.cluster.directory
                program = subprocess.Popen(
                    command, cwd=directory, env=env, stdin=pipe, stdout=pipe, stderr=log, text=True
                )
            self.addCleanup(program.communicate)
            self.addCleanup(program.kill)
            self.programs.append(program)
            assert program.stdout
            self.assertEqual(program.stdout.readline(), "ready\n", f"a library does not start: see {log.name}")

    def step(self, name: str, forbidden: Sequence[str], clients: Sequence[str] = ()) -> None:
        """Waits for the clients. None may be stuck, lose a write, read an old value or report what is `forbidden`."""
        for program in self.programs:
            print(*clients, file=program.stdin, flush=True)
        reports: dict[str, dict[str, str]] = {}
        for program in self.programs:
            assert program.stdout
            line = program.stdout.readline()
            self.assertTrue(line, f"a program has ended; its log is in {BUILD}")
            reports |= json.loads(line)
        self.assertLessEqual(set(DOCUMENTED), set(reports))
        wrong = {
            f"{client}: {kind}": text
            for client, report in reports.items()
            for kind, text in report.items()
            if kind in ("stuck", "lost", "stale", *forbidden)
        }
        with self.subTest(name):
            self.assertFalse(wrong, f"the logs are in {BUILD}")

    def test_clients_follow_their_master(self) -> None:
        drained = self.master()
        self.start(drained)
        self.step("at the start", [])
        self.step("undisturbed", ["error", "doubled"])
        self.cluster.run("cluster", "drain", str(drained), "--wait", "1m")
        frozen = self.master(but=drained)
        self.step("after a drain", ["doubled"])

        self.cluster.signal(frozen, signal.SIGSTOP)
        try:
            since = time.monotonic()
            # The last one subscribes at the drained node, which must go on sending keyspace events.
            self.step("beside a frozen node", [], [*DOCUMENTED, "spring-single"])
            self.assertLess(time.monotonic() - since, FROZEN_SECONDS)
        finally:
            self.cluster.signal(frozen, signal.SIGCONT)
        self.step("after a freeze", [])

        self.cluster.signal(self.master(but=drained), signal.SIGKILL)
        self.step("after a kill", [])


class Unsharded(Sharded):
    """Database 0 is unsharded too, so cluster clients have one master and two replicas."""

    unsharded = ("0", "1")
