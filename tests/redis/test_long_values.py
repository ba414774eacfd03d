"""Values that no message and no log entry holds: in commands, through faults, and outside the Redis listener."""

import base64
import json
import os
import random
import shutil
import signal
import subprocess
import unittest
import urllib.error
import urllib.request
from typing import Any

from nodes import GENERATION

from harness import KEY_BY_KEY, NIL, TIMEOUT, Cluster, Command, Wire, wait_until

MIB = 1 << 20
LONG = random.Random(1).randbytes(17 * MIB + 5)
OTHER = LONG[::-1][: 9 * MIB]


class Base(unittest.TestCase):
    def start(self, *options: str) -> Cluster:
        cluster = Cluster(*options, env=KEY_BY_KEY)
        self.addCleanup(cluster.stop)
        for node in cluster.nodes:
            wait_until("long values", lambda node=node: self.limit(cluster, node) == 512 * MIB)  # type: ignore[misc]
        return cluster

    def limit(self, cluster: Cluster, node: int = 1) -> int:
        return int(cluster.connect(node)("CONFIG", "GET", "proto-max-bulk-len")[1])

    def same(self, found: Any, expected: Any) -> None:
        """`assertEqual` would print megabytes."""
        self.assertTrue(found == expected, repr(found)[:300])

    def block(self, wire: Wire, *commands: Any) -> Any:
        return wire.pipeline([["MULTI"], *commands, ["EXEC"]])[-1]

    def fill(self, wire: Wire) -> None:
        self.assertEqual(wire("SET", "string", LONG, "EX", 3_600), "OK")
        self.assertEqual(wire("HSET", "hash", "a", "short", "long", LONG, "z", "short"), 3)
        self.assertEqual(wire("SET", "short", "value"), "OK")

    def check(self, wire: Wire) -> None:
        self.same(wire("GET", "string"), LONG)
        self.assertGreater(wire("TTL", "string"), 0)
        self.same(wire("HMGET", "hash", "a", "long", "z"), [b"short", LONG, b"short"])
        self.assertEqual([wire("GET", "short"), wire("DBSIZE")], [b"value", 3])


class Commands(Base):
    def test_every_string_command_works_on_a_long_string(self) -> None:
        wire, size = self.start("--shards", "2", "--cores", "2").connect(), len(LONG)
        self.assertEqual([wire("SETNX", "{t}a", LONG), wire("SET", "{t}a", OTHER, "NX")], [1, NIL])
        self.assertEqual(
            [wire("STRLEN", "{t}a"), wire("GETRANGE", "{t}a", -7, -1)],
            [size, LONG[-7:]],
        )
        self.assertEqual(
            [wire("APPEND", "{t}a", "!"), wire("APPEND", "{t}a", OTHER)],
            [size + 1, size + 1 + 9 * MIB],
        )
        self.assertEqual(wire("SETRANGE", "{t}a", 3, OTHER), size + 1 + 9 * MIB)
        self.same(
            wire("SET", "{t}a", LONG, "GET"),
            LONG[:3] + OTHER + LONG[3 + 9 * MIB :] + b"!" + OTHER,
        )
        self.assertEqual([wire("RENAME", "{t}a", "{t}b"), wire("COPY", "{t}b", "{t}a")], ["OK", 1])
        self.same(wire("GETEX", "{t}a", "EX", 100), LONG)
        self.same(wire("MGET", "{t}a", "{t}none", "{t}b"), [LONG, NIL, LONG])
        self.assertEqual(
            [wire("DELIFEQ", "{t}a", OTHER), wire("MSET", "x", OTHER, "y", 1)],
            [0, "OK"],
        )
        self.same(wire("MGET", "y", "x"), [b"1", OTHER])
        self.assertEqual([wire("MSETNX", "{t}c", OTHER, "{t}a", 1), wire("EXISTS", "{t}c")], [0, 0])
        self.assertEqual(wire("EVAL", "return #redis.call('get', KEYS[1])", 1, "x"), len(OTHER))
        self.assertEqual([wire("SET", "gone", OTHER, "PXAT", 1), wire("EXISTS", "gone")], ["OK", 0])
        self.assertEqual(wire("RESTORE", "restored", 0, wire("DUMP", "x")), "OK")
        self.same(wire("GETDEL", "restored"), OTHER)

    def test_a_write_far_beyond_the_end_is_padded(self) -> None:
        wire = self.start("--shards", "1").connect()
        self.assertEqual(
            [wire("SETBIT", "{t}bits", 160_000_000, 1), wire("BITCOUNT", "{t}bits")],
            [0, 1],
        )
        self.assertEqual(
            wire("BITFIELD", "{t}field", "SET", "u8", "#12000000", 3, "SET", "u8", 0, 1),
            [0, 0],
        )
        self.assertEqual(wire("BITOP", "OR", "{t}both", "{t}bits", "{t}field"), 20_000_001)
        self.assertEqual(
            [wire("BITCOUNT", "{t}both"), wire("SETRANGE", "far", 12 * MIB, "x")],
            [4, 12 * MIB + 1],
        )
        self.same(wire("GET", "far"), bytes(12 * MIB) + b"x")

    def test_pipelines_and_blocks_keep_their_order(self) -> None:
        wire = self.start("--shards", "2").connect()
        reads: list[Command] = [
            ["SET", "a", OTHER],
            ["GET", "a"],
            ["GET", "a"],
            ["STRLEN", "a"],
            ["GET", "b"],
        ]
        self.same(wire.pipeline(reads), ["OK", OTHER, OTHER, len(OTHER), NIL])
        writes: list[Command] = [
            ["EXPIRE", "a", 99],
            ["PERSIST", "a"],
            ["GETSET", "a", 1],
            ["INCR", "a"],
            ["GET", "a"],
        ]
        self.same(wire.pipeline(writes), [1, 1, OTHER, 2, b"2"])
        self.same(
            self.block(wire, ["SET", "a", OTHER], ["GET", "a"], ["TYPE", "a"]),
            ["OK", OTHER, "string"],
        )
        self.assertEqual(wire("WATCH", "a"), "OK")
        replies = self.block(wire, ["INCR", "{a}n"], ["GETDEL", "a"], ["PING"], ["TTL", "a"])
        self.same(replies, [1, OTHER, "PONG", -2])

    def test_collections_hold_long_elements(self) -> None:
        wire = self.start("--shards", "1").connect()
        self.assertEqual(wire("RPUSH", "{t}list", "a", LONG, "b"), 3)
        self.same(wire("LRANGE", "{t}list", 0, -1), [b"a", LONG, b"b"])
        self.same(
            [
                wire("LPOP", "{t}list"),
                wire("LMOVE", "{t}list", "{t}to", "LEFT", "LEFT"),
            ],
            [b"a", LONG],
        )
        self.same(wire("BLPOP", "{t}to", 1), [b"{t}to", LONG])
        self.assertEqual([wire("SADD", "set", OTHER), wire("SISMEMBER", "set", OTHER)], [1, 1])
        self.assertEqual(
            [wire("ZADD", "zset", 1, OTHER), wire("XADD", "stream", "1-1", "f", OTHER)],
            [1, b"1-1"],
        )
        self.same([wire("SPOP", "set"), wire("ZRANGE", "zset", 0, -1)], [OTHER, [OTHER]])
        self.same(wire("XRANGE", "stream", "-", "+"), [[b"1-1", [b"f", OTHER]]])

    def test_a_reply_keeps_the_long_elements_that_its_block_replaces(self) -> None:
        wire = self.start("--shards", "1").connect()
        replies = self.block(
            wire,
            ["HSET", "{t}hash", "a", 1, "long", LONG, "z", 2],
            ["HGET", "{t}hash", "long"],
            ["HSET", "{t}hash", "long", "short"],
            ["HVALS", "{t}hash"],
        )
        self.same([*replies[:3], sorted(replies[3])], [3, LONG, 0, [b"1", b"2", b"short"]])
        self.assertEqual([wire("RPUSH", "{t}list", LONG), wire("LPUSH", "{t}list", OTHER)], [1, 2])
        self.assertEqual(wire("LSET", "{t}list", 1, OTHER[1:]), "OK")
        self.assertEqual(wire("EVAL", "return #redis.call('lindex', KEYS[1], 0)", 1, "{t}list"), len(OTHER))
        replies = self.block(wire, ["RPOP", "{t}list", 2], ["EXISTS", "{t}list"])
        self.same(replies, [[OTHER[1:], OTHER], 0])

    def test_what_does_not_fit_is_refused_and_evicts_nothing(self) -> None:
        cluster = self.start("--evict", "--shards", "1", "--memory", "16MiB")
        wire = cluster.connect()
        self.assertEqual(wire("SET", "kept", 1), "OK")
        commands: list[Command] = [["SET", "a", LONG], ["HSET", "a", "", LONG]]
        for command in commands:
            self.assertRegex(wire(*command), f"^OOM .* {len(LONG)} bytes")
        self.assertRegex(wire("SETBIT", "a", (1 << 32) - 1, 1), "^OOM ")
        self.assertRegex(wire("SETRANGE", "a", 512 * MIB, "x"), "^ERR string exceeds")
        self.assertEqual(wire("KEYS", "*"), [b"kept"])

    def test_a_setting_limits_all_values(self) -> None:
        cluster = self.start("--shards", "1")
        cluster.run("cluster", "config", "set", "max_value", "1MiB")
        wait_until("the setting", lambda: self.limit(cluster) == MIB)
        self.assertRegex(cluster.connect()("SET", "a", bytes(MIB + 1)), "^ERR string exceeds")
        cluster.run("cluster", "config", "set", "max_value", "8MiB")
        wait_until("the default", lambda: self.limit(cluster) == 512 * MIB)
        path = cluster.data / "node-1.toml"
        path.write_text('limits.max_value = "8MiB"\n' + path.read_text())
        cluster.restart_node(1)
        wait_until("writes", lambda: cluster.connect()("RPUSH", "list", "a") == 1)
        for command in (
            ["SET", "a", OTHER],
            ["SETRANGE", "a", 8 * MIB, "x"],
            ["RPUSH", "list", "b", OTHER],
        ):
            self.assertRegex(cluster.connect()(*command), "^ERR string exceeds")
        self.assertEqual(cluster.connect()("LLEN", "list"), 1)


class Faults(Base):
    def test_long_values_outlast_a_failover_a_resync_a_restart_and_a_split(
        self,
    ) -> None:
        cluster = self.start("--nodes", "3", "--shards", "1", "--cores", "1")
        leader = cluster.leader()
        first, second = (node for node in cluster.nodes if node != leader)
        wire = cluster.connect(first)
        self.fill(wire)
        self.check(cluster.connect(second))
        # The new leader has none of the pieces that were sent.
        wire.send([["SET", "string", LONG, "KEEPTTL"]])
        cluster.signal(leader, signal.SIGKILL)
        self.assertEqual(wire.read(), "OK")
        self.check(wire)
        shutil.rmtree(cluster.data / f"node-{leader}")
        cluster.restart_node(leader)
        wait_until("the resync", lambda: self.are_alike(cluster))
        cluster.run("snapshot", "now")
        for node in cluster.nodes:
            cluster.restart_node(node)
        self.check(cluster.connect(leader))
        cluster.run("cluster", "split", "--to", "2", "--wait", "80s")
        wait_until("the split", lambda: len(leaders := cluster.leaders()) == 2 and all(leaders))
        self.check(cluster.connect(second))

    def test_a_read_starts_again_when_its_leader_is_lost(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "1", "--cores", "1", "--durability", "memory")
        self.assertEqual(cluster.connect()("SET", "string", LONG), "OK")
        leader = cluster.leader()
        wire = cluster.connect(leader % 3 + 1)
        wire.send([["GET", "string"]] * 8)
        self.same(wire.read(), LONG)
        cluster.signal(leader, signal.SIGKILL)
        self.same([wire.read() for _ in range(7)], [LONG] * 7)

    def are_alike(self, cluster: Cluster) -> bool:
        """Whether the first shard has three voters in one state."""
        command = [GENERATION, "status", "--json"]
        output = subprocess.run(command, cwd=cluster.directory, capture_output=True, check=False).stdout
        replicas = json.loads(output)["shards"][0]["replicas"] if output else []
        states = [replica.get("state_hash") for replica in replicas if replica.get("votes")]
        return len(states) == 3 and len(set(states)) == 1 and states[0] is not None


class Outside(Base):
    def test_backups_and_files_carry_long_values(self) -> None:
        cluster = self.start("--shards", "2")
        wire = cluster.connect()
        self.fill(wire)
        for save, load in (
            (["backup", "create", "saved"], ["backup", "restore", "saved"]),
            (["kv", "export", "saved.rdb"], ["kv", "import", "saved.rdb"]),
            (["kv", "export", "saved.ndjson"], ["kv", "import", "saved.ndjson"]),
        ):
            cluster.run(*save)
            self.assertEqual(wire("FLUSHALL"), "OK")
            cluster.run(*load)
            self.check(wire)
        cluster.run("kv", "import", "saved.rdb", "--verify")
        cluster.run("cluster", "config", "set", "max_value", "1MiB")
        wait_until("the setting", lambda: self.limit(cluster) == MIB)
        self.assertRegex(
            self.refusal(cluster, "backup", "restore", "saved", "--merge"),
            "`max_value` is 1048576",
        )

    def test_a_long_string_is_restored_with_its_pin(self) -> None:
        cluster = self.start("--shards", "1")
        wire = cluster.connect()
        cluster.run("kv", "put", "pinned", "x", "--pin", "--ttl", "1h")
        self.assertEqual(wire("SETRANGE", "pinned", 9 * MIB, "y"), 9 * MIB + 1)
        cluster.run("backup", "create", "saved")
        self.assertEqual(wire("FLUSHALL"), "OK")
        cluster.run("backup", "restore", "saved")
        cluster.run("database", "set", "0", "--policy", "evict", "--quota", "48MiB")
        for number in range(96):
            self.assertEqual(wire("SET", number, bytes(MIB)), "OK")
        self.assertEqual(wire("EXISTS", 0), 0)
        self.same(wire("GET", "pinned"), b"x" + bytes(9 * MIB - 1) + b"y")

    def test_other_clients_get_a_long_value_or_its_size(self) -> None:
        cluster = self.start("--shards", "1")
        wire = cluster.connect()
        command = [GENERATION, "kv", "watch", "s", "--json"]
        with subprocess.Popen(command, cwd=cluster.directory, stdout=subprocess.PIPE) as watch:
            try:
                assert watch.stdout
                os.set_blocking(watch.stdout.fileno(), False)
                wait_until("the watch", lambda: wire("SET", "short", 0) and watch.stdout.read())  # type: ignore[union-attr]
                os.set_blocking(watch.stdout.fileno(), True)
                self.fill(wire)
                lines = iter(watch.stdout.readline, b"")
                self.assertTrue(any(b"compacted" in line for line in lines))
                self.assertTrue(any(b'"short"' in line for line in lines))
            finally:
                watch.kill()
        self.assertGreater(len(cluster.run("kv", "get", "string", "--json")), len(LONG))
        rows = {
            row["key"]: row
            for row in map(
                json.loads,
                cluster.run("kv", "entries", "--prefix", "s", "--json").splitlines(),
            )
        }
        self.same(base64.b64decode(rows["string"]["value_b64"]), LONG)
        status, body = self.http(cluster, "kv/string")
        self.assertEqual((status, f"{len(LONG)} bytes" in body), (413, True))
        rows = {row.get("key"): row for row in map(json.loads, self.http(cluster, "entries")[1].splitlines())}
        self.assertEqual(
            [rows["string"]["value_bytes"], rows["short"]["value"]],
            [len(LONG), "value"],
        )

    def refusal(self, cluster: Cluster, *arguments: str) -> str:
        ended = subprocess.run(
            [GENERATION, *arguments],
            cwd=cluster.directory,
            capture_output=True,
            check=False,
        )
        self.assertNotEqual(ended.returncode, 0)
        return ended.stderr.decode()

    def http(self, cluster: Cluster, path: str) -> tuple[int, str]:
        url = f"http://127.0.0.1:{cluster.port(1, 'http')}/v1/{path}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {cluster.token}"})
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
