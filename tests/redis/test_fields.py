"""Fields of hashes that expire, where they meet the rest. `test_differential_collections` compares their commands."""

import json
import signal
import time
import unittest
import urllib.request
from typing import Any, ClassVar

import redis
from redis.cache import CacheConfig

from harness import NIL, Cluster, Command, Wire, wait_until

LATE = 4 * 10**12
# Its position is 0, which the index of the expiries takes for itself.
FIRST = b"Gxsqyja"


def put(wire: Wire, key: str, names: range, *timing: str | int) -> None:
    pairs = [*(name, "value") for name in names]
    assert wire("HSETEX", key, *timing, "FIELDS", len(names), *pairs) == 1


def pairs_of(reply: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


class Fields(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--nodes", "3", "--shards", "3")
        cls.addClassCleanup(cls.cluster.stop)
        cls.cluster.run("database", "set", "1", "--unsharded")

    def setUp(self) -> None:
        self.wire = self.cluster.connect()
        self.assertEqual(self.wire("FLUSHALL"), "OK")

    def items(self, key: str) -> Any:
        url = f"{self.cluster.nodes[self.cluster.existing(2)]['http']}/v1/items/{key}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {self.cluster.token}"})
        with urllib.request.urlopen(request) as response:
            return json.load(response)

    def test_no_command_finds_a_field_that_has_expired_and_is_still_stored(self) -> None:
        self.wire("SELECT", 1)
        live = {b"%d" % name: b"value" for name in range(0, 300, 100)}
        reads: list[tuple[Command, object]] = [
            (["HLEN", "h"], 3),
            (["HMGET", "h", 0, 1], [b"value", NIL]),
            (["HEXISTS", "h", 1], 0),
            (["HSTRLEN", "h", 1], 0),
            (["HVALS", "h"], [b"value"] * 3),
            (["HPTTL", "h", "FIELDS", 2, 0, 1], [-1, -2]),
            (["HDEL", "h", 1], 0),
            (["HPERSIST", "h", "FIELDS", 1, 1], [-2]),
            (["HEXPIRE", "h", 900, "FIELDS", 1, 1], [-2]),
            (["HGETEX", "h", "PERSIST", "FIELDS", 1, 1], [NIL]),
        ]
        # The leader removes at most 2,048 in each 100 ms, so these commands meet many that are stored.
        put(self.wire, "h", range(6_000))
        names = [name for name in range(6_000) if b"%d" % name not in live]
        self.wire("HPEXPIRE", "h", 1, "FIELDS", len(names), *names)
        time.sleep(0.002)
        self.assertEqual(self.wire.pipeline([command for command, _ in reads]), [reply for _, reply in reads])
        self.assertEqual(pairs_of(self.wire("HGETALL", "h")), live)
        self.assertEqual(pairs_of(self.wire("HRANDFIELD", "h", 9, "WITHVALUES")), live)
        self.assertLessEqual(set(self.wire("HRANDFIELD", "h", -50)), set(live))
        self.assertLessEqual(set(self.wire("HSCAN", "h", 0, "COUNT", 999, "NOVALUES")[1]), set(live))
        self.assertEqual([self.wire("HINCRBY", "h", 5_999, 1), self.wire("HSETNX", "h", 5_998, 1)], [1, 1])
        self.assertEqual(self.wire("HTTL", "h", "FIELDS", 2, 5_999, 5_998), [-1, -1])
        lines = self.cluster.run("kv", "export", "-", "--database", "1").splitlines()
        self.assertEqual(sum(len(json.loads(line)["items"]) for line in lines), 5)
        self.wire("HSET", "p", *(word for pair in live.items() for word in pair), 5_999, 1, 5_998, 1)
        wait_until("the sweep", lambda: self.wire("MEMORY", "USAGE", "h") == self.wire("MEMORY", "USAGE", "p"))

    def test_a_field_is_never_read_after_its_time(self) -> None:
        other = self.cluster.connect(2)
        for _ in range(10):
            put(self.wire, "kept", range(1))
            for key in ("kept", "gone"):
                put(self.wire, key, range(1, 2), "PX", 20)
            time.sleep(0.025)
            self.assertEqual([other("HGET", "kept", 1), other("HKEYS", "kept")], [NIL, [b"0"]])
            self.assertEqual(other("HLEN", "gone"), 0)
        wait_until("the key to go", lambda: other("EXISTS", "gone") == 0)

    def test_a_field_with_the_position_of_the_index(self) -> None:
        self.wire("HSET", "h", FIRST, 1, "other", 2)
        self.assertEqual(self.wire("HKEYS", "h"), [FIRST, b"other"])
        self.assertEqual(self.wire("HPEXPIRE", "h", 50, "FIELDS", 1, "other"), [1])
        self.assertEqual(self.wire("HGET", "h", FIRST), b"1")
        wait_until("the sweep", lambda: self.items("h")["total"] == 1)
        self.assertEqual([self.wire("HINCRBY", "h", FIRST, 1), self.wire("HGETALL", "h")], [2, [FIRST, b"2"]])
        self.assertEqual([self.wire("HDEL", "h", FIRST), self.wire("EXISTS", "h")], [1, 0])

    def test_the_cache_of_redis_py_drops_a_field_that_expires(self) -> None:
        client = redis.Redis.from_url(self.cluster.url(1), protocol=3, cache_config=CacheConfig())
        self.addCleanup(client.close)
        self.wire("HSET", "h", "a", 1, "b", 2)
        self.assertEqual([client.hget("h", "a"), client.get_cache().size], [b"1", 1])
        self.wire("HPEXPIRE", "h", 50, "FIELDS", 1, "a")
        wait_until("the invalidation", lambda: client.hget("h", "a") is None)

    def test_backups_and_files_carry_the_times(self) -> None:
        put(self.wire, "small", range(1), "PXAT", LATE)
        put(self.wire, "small", range(1, 2))
        # The index of their expiries takes several parts of a backup.
        names = [f"{number:0500}" for number in range(1_000)]
        fill: list[Command] = [["HSETEX", "large", "PXAT", LATE + int(name), "FIELDS", 1, name, 1] for name in names]
        self.wire.pipeline(fill)
        items = sorted(self.items("small")["items"], key=lambda item: item["field"])
        self.assertEqual([item.get("expires_at_ms") for item in items], [LATE, None])
        for save, load in (
            (["backup", "create", "saved"], ["backup", "restore", "saved"]),
            (
                ["kv", "export", "saved.ndjson", "--database", "0"],
                ["kv", "import", "saved.ndjson", "--timeout", "60s"],
            ),
        ):
            self.cluster.run(*save)
            self.assertEqual(self.wire("FLUSHALL"), "OK")
            self.cluster.run(*load)
            self.assertEqual(self.wire("HPEXPIRETIME", "small", "FIELDS", 2, 0, 1), [LATE, -1])
            times = self.wire("HPEXPIRETIME", "large", "FIELDS", len(names), *names)
            self.assertTrue(times == [LATE + int(name) for name in names], load)
            self.assertEqual([self.wire("HLEN", "small"), self.wire("HLEN", "large")], [2, len(names)])


class Failover(unittest.TestCase):
    def test_the_next_leader_removes_the_fields(self) -> None:
        cluster = Cluster("--nodes", "3", "--shards", "1")
        self.addCleanup(cluster.stop)
        wire = cluster.connect()
        put(wire, "h", range(200), "PX", 1_000)
        leader = cluster.leader()
        wire = cluster.connect(leader % 3 + 1)
        cluster.signal(leader, signal.SIGKILL)
        wait_until("the key to go", lambda: wire("DBSIZE") == 0)
