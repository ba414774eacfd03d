"""Commands that the Rust client sends over QUIC: the comparisons with Valkey, and which of them need a proxy.

The client names no key, so each command begins at a random node. Every other one runs under a session.
"""

import itertools
import socket
import subprocess
import time
import unittest
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from nodes import GENERATION

import test_differential as strings
import test_differential_collections as collections
from harness import SLICED, Cluster, Command, Error, Status, Valkey, Wire, encode, wait_until


class Native(Wire):
    """Keeps the database and the block, which a native client sends with each request."""

    def __init__(self, cluster: Cluster, protocol: int) -> None:
        ours, theirs = socket.socketpair()
        super().__init__(ours)
        command = [str(Path(GENERATION).with_name("native-relay")), str(cluster.data / "client.toml"), str(protocol)]
        with theirs:
            self.process = subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno())
        self.database = 0
        self.sessions = itertools.cycle((0, 1))

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def request(self, commands: Sequence[Command], session: int) -> Any:
        body = b"".join(map(encode, commands))
        self.socket.sendall(b"%d %d %d\n%s" % (self.database, session, len(body), body))
        reply = self.read()
        needs_no_session = session and isinstance(reply, Error) and "exactly once only" in reply
        return self.request(commands, 0) if needs_no_session else reply

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        replies: list[Any] = []
        block: list[Command] = []
        for command in commands:
            if command[0] == "SELECT":
                self.database = int(command[1])
                replies.append(Status("OK"))
            elif command[0] == "MULTI" or (block and command[0] != "EXEC"):
                replies.append(Status("QUEUED" if block else "OK"))
                block.append(command)
            else:
                replies.append(self.request([*block, command], next(self.sessions)))
                block = []
        return replies


class Strings(strings.Generator):
    def batch(self) -> list[Command]:
        single = [self.data(self.together + strings.SPREAD) for _ in range(8)]
        return [*single, self.script(), ["MULTI"], *(self.data(self.together) for _ in range(2)), ["EXEC"]]


class Differential(unittest.TestCase):
    def check(self, count: int, *options: str, is_sliced: bool = False) -> int:
        """Returns how many commands on collections have succeeded at least once."""
        cluster = Cluster("--shards", "4", "--durability", "memory", *options, env=SLICED if is_sliced else None)
        self.addCleanup(cluster.stop)
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        succeeded: set[Any] = set()
        for protocol in (2, 3):
            ours, theirs = Native(cluster, protocol), valkey.connect()
            self.addCleanup(ours.stop)
            theirs("HELLO", protocol)
            seed = strings.SEED * 1_000 + count + protocol
            strings.Differential().compare(ours, theirs, Strings(seed, False), count // 3)
            succeeded |= set(+collections.Differential().compare(ours, theirs, collections.Generator(seed), count))
        return len(succeeded)

    def test_standalone(self) -> None:
        self.assertGreater(self.check(6_000, "--cores", "2"), 140)

    def test_replicated_with_long_units(self) -> None:
        self.check(600, "--nodes", "3", is_sliced=True)


class Direct(unittest.TestCase):
    """A core numbers connections and proxies in one sequence, so a gap between two client ids counts the proxies."""

    def setUp(self) -> None:
        self.cluster = Cluster("--nodes", "1", "--cores", "1", "--shards", "2", "--durability", "memory")
        self.addCleanup(self.cluster.stop)
        self.last_id = self.cluster.connect()("CLIENT", "ID")

    def connect(self) -> Native:
        native = Native(self.cluster, 2)
        self.addCleanup(native.stop)
        return native

    def new_proxies(self) -> int:
        before, self.last_id = self.last_id, self.cluster.connect()("CLIENT", "ID")
        return int(self.last_id - before - 1)

    def test_ten_thousand_hsets_open_no_proxy(self) -> None:
        native = self.connect()
        # Half of them run under a session. The reads are a query and a plain request.
        self.assertEqual(native.pipeline([("HSET", "hash", field, "v") for field in range(10_000)]), [1] * 10_000)
        self.assertEqual(native.pipeline([("HLEN", "hash"), ("EXISTS", "none")]), [10_000, 0])
        self.assertEqual(self.new_proxies(), 0)
        self.assertEqual(native.request([("EVAL", "return 1", 0)], 0), 1)
        self.assertEqual(self.new_proxies(), 1)

    def test_a_proxy_takes_over_a_long_reply_and_nothing_runs_twice(self) -> None:
        wire = self.cluster.connect()
        self.last_id += 1
        # The shorter value exceeds one answer to the client, and the longer one also one reply of a shard.
        for size in (300_000, 3_000_000):
            value = (b"0123456789" * size)[:size]
            wire.pipeline([("DEL", "list"), ("SET", "string", value), ("RPUSH", "list", value, "last")])
            for command in (("GET", "string"), ("LINDEX", "list", 0), ("LPOP", "list")):
                with self.subTest(size=size, command=command):
                    self.assertTrue(self.connect().request([command], 0) == value)
                    self.assertEqual(self.new_proxies(), 1)
            self.assertEqual(wire("LRANGE", "list", 0, -1), [b"last"])

    def test_a_write_that_waits_for_its_slot_outlasts_its_first_request(self) -> None:
        wire, native = self.cluster.connect(), self.connect()
        self.assertEqual(native.request([("HINCRBY", "{k}hash", "count", 1)], 0), 1)
        # The script locks the slot until its time limit, which is far longer than a node holds one request.
        script = "redis.call('set', KEYS[1], 1) while true do end"
        wire.send([("EVAL", script, 1, "{k}")])
        counts = itertools.count(2)

        def has_waited() -> bool:
            start = time.monotonic()
            self.assertEqual(native.request([("HINCRBY", "{k}hash", "count", 1)], 0), next(counts))
            return time.monotonic() > start + 2

        wait_until("a write that has waited for the script", has_waited)
        self.assertIsInstance(wire.read(), Error)
