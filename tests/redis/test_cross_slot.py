"""A store's Redis port shows no part of a write, and no write of a connection before an earlier one."""

import json
import signal
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import Cluster, Command, Error, Wire, wait_until
from test_promises import request

STORE = {"GENERATION_MEMORY_POLICY": "no-evict"}
REFUSED = r"^CROSSSLOT .*\{tag\}.*generation database set 0 --unsharded"
KEYS = [f"key:{number}" for number in range(12)]


class CrossSlot(unittest.TestCase):
    def start(self, *options: str) -> Cluster:
        cluster = Cluster("--cores", "1", "--durability", "memory", *options, env=STORE)
        self.addCleanup(cluster.stop)
        return cluster

    def test_a_write_key_by_key_is_refused_only_for_clients_that_know_no_slots(self) -> None:
        cluster = self.start("--shards", "2")
        writes: list[list[Command]] = [
            [["MSET", "a", 1, "b", 1]],
            [["MSET", "a", b"v" * 9_000_000, "b", 1]],
            [["DEL", "a", "b"]],
            [["MULTI"], ["SET", "a", 1], ["SET", "b", 1], ["EXEC"]],
        ]
        for listener in ("redis", "redis_role"):
            wire = cluster.connect(listener=listener)
            for commands in writes:
                self.assertRegex(wire.pipeline(commands)[-1], REFUSED)
            self.assertEqual(wire("EXISTS", "a", "b"), 0)
        with request(cluster, "/v1/command", ["MSET", "a", "1", "b", "2"]) as reply:
            self.assertEqual(json.load(reply)["result"], "OK")
        self.assertEqual(wire("MGET", "a", "b"), [b"1", b"2"])
        self.assertEqual([wire("RPUSH", "d", "job"), wire("BLPOP", "c", "d", 1)], [1, [b"d", b"job"]])
        for database in ("1", "2"):
            cluster.run("database", "set", database, "--unsharded")
        self.assertEqual([wire("MOVE", "a", 1), wire("COPY", "b", "b", "DB", 1)], [1, 1])
        self.assertEqual(wire.pipeline([["SELECT", 1], ["DEL", "a", "b"]]), ["OK", 2])
        block: list[Command] = [["MULTI"], ["SET", "a", 1], ["SELECT", 2], ["SET", "a", 1], ["EXEC"]]
        self.assertRegex(wire.pipeline(block)[-1], "^CROSSSLOT .*one database")

    def test_the_refusal_follows_the_policies_of_the_cluster_and_the_database(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "2")
        wire = cluster.connect(2)
        for change, is_refused in (
            ("cluster config set policy lru", False),
            ("database set 0 --policy no-evict", True),
            ("database set 0 --policy default", False),
            ("cluster config set policy no-evict", True),
            ("database set 0 --policy evict", False),
        ):
            cluster.run(*change.split())

            def is_applied(expected: str = "CROSSSLOT" if is_refused else "OK") -> bool:
                return bool(wire("MSET", "a", 1, "b", 1).startswith(expected))

            wait_until(change, is_applied)

    def count(self, writer: Wire, reader: Wire, number: int) -> None:
        """Increments each key to `number` in one pipeline. Meanwhile no key may be ahead of one that precedes it."""
        writer.send([["INCR", key] for key in KEYS])
        seen = [0]
        while seen[0] < number:
            seen = []
            for key in reversed(KEYS):
                value = reader("GET", key)
                self.assertNotIsInstance(value, Error)
                seen.append(int(value))
            self.assertEqual(seen, sorted(seen))
        self.assertEqual([writer.read() for _ in KEYS], [number] * len(KEYS))

    def test_writes_become_visible_in_order_through_a_split_and_a_failover(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "1")
        writer = cluster.connect(1)
        reader = cluster.connect(2)
        writer.pipeline([["SET", key, 0] for key in KEYS])
        number = 0
        with ThreadPoolExecutor() as pool:
            split = pool.submit(cluster.run, "cluster", "split", "--to", "2", "--wait", "2m")
            while not split.done():
                number += 1
                self.count(writer, reader, number)
            split.result()
        for _ in range(100):
            number += 1
            self.count(writer, reader, number)
        for shard in (0, 1):
            leader = cluster.leader(shard)
            writer, reader = (cluster.connect(node) for node in cluster.nodes if node != leader)
            cluster.signal(leader, signal.SIGSTOP)
            try:
                number += 1
                self.count(writer, reader, number)
            finally:
                cluster.signal(leader, signal.SIGCONT)
