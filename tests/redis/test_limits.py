"""What applications meet at the edges: long blocks, many arguments, the empty key, and commands across slots."""

import itertools
import threading
import unittest
from typing import Any, ClassVar

from harness import KEY_BY_KEY, NIL, SLICED, Cluster, Command, Valkey, Wire, wait_until

SHARDED, UNSHARDED, OTHER = 0, 1, 2
ABORTED = ("*", "-1")


class Base(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--nodes", "2", "--cores", "1", "--shards", "4", "--durability", "memory", env=KEY_BY_KEY)
        cls.addClassCleanup(cls.cluster.stop)
        for database in (UNSHARDED, OTHER):
            cls.cluster.run("database", "set", str(database), "--unsharded", "--policy", "no-evict")
            wire = cls.select(database)
            wait_until("the placement", lambda w=wire: w("MSETNX", "a", 1, "b", 1) == 1)  # type: ignore[misc]

    @classmethod
    def select(cls, database: int, token: str | None = None) -> Wire:
        wire = cls.cluster.connect(token=token)
        assert wire("SELECT", database) == "OK"
        return wire

    def setUp(self) -> None:
        self.assertEqual(self.select(0)("FLUSHALL"), "OK")


def block(wire: Wire, commands: list[Command]) -> Any:
    return wire.pipeline([["MULTI"], *commands, ["EXEC"]])[-1]


class Sizes(Base):
    def test_a_block_returns_more_than_one_message_holds(self) -> None:
        wire, value = self.select(UNSHARDED), b"v" * 100_000
        wire.pipeline([["HSET", "record", "body", value], ["SET", "page", value]])
        self.assertTrue(block(wire, [["INCR", "n"], *[["HGETALL", "record"]] * 400]) == [1, *[[b"body", value]] * 400])
        self.assertTrue(self.select(SHARDED)("MSET", "a", value, "b", value) == "OK")
        self.assertTrue(self.select(SHARDED)("MGET", *["a", "b"] * 400) == [value] * 800)

    def test_a_command_has_more_arguments_than_a_step_for_each_would_allow(self) -> None:
        # A slow build would lose an election over it.
        alone, count = Cluster("--durability", "memory"), 270_000
        self.addCleanup(alone.stop)
        wire = alone.connect()
        self.assertEqual([wire("SET", "a", 1), wire("EXISTS", *["a"] * 2_000, *[""] * count, "a")], ["OK", 2_001])
        self.assertEqual(wire("EVAL", "return #ARGV", 0, *["x"] * count), count)

    def test_no_reader_sees_half_of_a_large_block(self) -> None:
        writer, reader, keys = self.select(UNSHARDED), self.select(UNSHARDED), range(10_000)
        thread = threading.Thread(target=block, args=(writer, [["GET", "a"], *[["SET", key, 1] for key in keys]]))
        thread.start()
        while thread.is_alive():
            self.assertIn(reader("EXISTS", keys[0], keys[-1]), (0, 2))
        self.assertTrue(reader("MGET", *keys) == [b"1"] * len(keys))

    def test_a_limit_on_values_does_not_limit_a_block(self) -> None:
        alone, value = Cluster("--durability", "memory", env={"GENERATION_LIMITS_MAX_VALUE": "1MiB"}), b"v" * 900_000
        self.addCleanup(alone.stop)
        wire = alone.connect()
        self.assertEqual([wire("SET", "a", value), wire("SET", "a", value * 2)[:3]], ["OK", "ERR"])
        self.assertTrue(block(wire, [["INCR", "{a}n"], ["MGET", *["a"] * 40]]) == [1, [value] * 40])

    def test_a_pipeline_goes_on_behind_a_reply_in_parts(self) -> None:
        wire, value = self.select(UNSHARDED), b"v" * 100_000
        wire.pipeline([["RPUSH", "list", value]] * 120)
        replies = wire.pipeline([["LRANGE", "list", 0, -1], *[["ECHO", "a"]] * 1_100, *[("SET", "a", value)] * 200])
        self.assertEqual([len(replies[0]), replies[-1]], [120, "OK"])

    def test_a_long_value_is_stored_and_published(self) -> None:
        wire, value = self.select(UNSHARDED), b"v" * 9_000_000
        subscriber = self.cluster.connect(2)
        subscriber("SUBSCRIBE", "done")
        self.assertEqual(block(wire, [["SET", "result", value], ["PUBLISH", "done", value]]), ["OK", 1])
        self.assertEqual(wire("PUBLISH", "done", value), 1)
        self.assertTrue([subscriber.read()[2] for _ in range(2)] == [value] * 2)

    def test_script_kill_spares_a_long_command(self) -> None:
        writer, operator = self.select(UNSHARDED), self.select(UNSHARDED)
        thread = threading.Thread(target=writer, args=("SET", "model", b"v" * 9_000_000))
        thread.start()
        while thread.is_alive():
            self.assertRegex(operator("SCRIPT", "KILL"), "^NOTBUSY ")
        self.assertEqual(writer("STRLEN", "model"), 9_000_000)


class Slots(Base):
    def test_a_block_of_reads_spans_slots(self) -> None:
        wire, elements = self.select(SHARDED), [b"%d" % n * 100 for n in range(10_000)]
        wire.pipeline([["RPUSH", "a", *elements], ["RPUSH", "b", 1], ["HSET", "c", "f", "v"]])
        reads: list[Command] = [["LLEN", "a"], ["LLEN", "b"], ["LRANGE", "a", 0, -1], ["HGETALL", "c"], ["GET", "d"]]
        self.assertTrue(block(wire, reads) == [len(elements), 1, elements, [b"f", b"v"], NIL])
        replies = block(wire, [["LLEN", "b"], ["DEL", "b"], ["LLEN", "b"], ["LLEN", "c"], ["LLEN", ""]])
        self.assertEqual([*replies[:3], replies[3][:9], replies[4]], [1, 1, 0, "WRONGTYPE", 0])
        for other in (["SUNION", "a", "b"], ["LPOP", "a"]):
            self.assertRegex(block(wire, [["LLEN", "c"], other]), "^CROSSSLOT ")

    def test_keys_are_moved_and_copied_between_placements(self) -> None:
        for source, target in ((UNSHARDED, OTHER), (SHARDED, UNSHARDED), (OTHER, SHARDED)):
            here, there = self.select(source), self.select(target)
            here.pipeline([["FLUSHALL"], ["RPUSH", "list", "a", "b"], ["EXPIRE", "list", 900], ["SET", "text", "new"]])
            there("SET", "text", "old")
            expiry = here("PEXPIRETIME", "list")
            moves: list[Command] = [["MOVE", key, target] for key in ("list", "list", "text")]
            self.assertEqual(here.pipeline([*moves, ["EXISTS", "list", "text"]]), [1, 0, 0, 1])
            self.assertEqual([there("LRANGE", "list", 0, -1), there("PEXPIRETIME", "list")], [[b"a", b"b"], expiry])
            copy: Command = ["COPY", "text", "text", "DB", target]
            self.assertEqual(here.pipeline([copy, [*copy, "REPLACE"], ["GET", "text"]]), [0, 1, b"new"])
            self.assertEqual([there("GET", "text"), there("TTL", "text")], [b"new", -1])
            self.assertRegex(block(here, [["MOVE", "text", target]])[0], "^CROSSSLOT .*outside a block")

    def test_a_move_that_may_not_delete_leaves_no_copy(self) -> None:
        token = self.cluster.tenant("mover", f"read@{UNSHARDED}", f"read,write@{OTHER}")
        self.select(UNSHARDED)("SET", "key", 1)
        self.assertRegex(self.select(UNSHARDED, token)("MOVE", "key", OTHER), "^NOPERM ")
        self.assertEqual([self.select(database)("DBSIZE") for database in (UNSHARDED, OTHER)], [1, 0])

    def test_a_move_loses_and_doubles_no_write_of_another_client(self) -> None:
        here, there, pusher, count = self.select(UNSHARDED), self.select(OTHER), self.select(UNSHARDED), 300
        thread = threading.Thread(target=lambda: [pusher("RPUSH", "jobs", n) for n in range(count)])
        thread.start()
        moved: list[bytes] = []
        while thread.is_alive() or here("EXISTS", "jobs"):
            reply = here("MOVE", "jobs", OTHER)
            taken = block(there, [["LRANGE", "jobs", 0, -1], ["DEL", "jobs"]])[0]
            self.assertEqual(bool(taken), reply == 1, reply)
            moved += taken
        self.assertEqual(moved, [b"%d" % n for n in range(count)])


class OneShard(unittest.TestCase):
    def test_a_move_is_one_unit_and_waits_for_a_script_in_its_target(self) -> None:
        cluster = Cluster("--as-redis", "--nodes", "2", "--cores", "1", "--shards", "1", env=SLICED)
        self.addCleanup(cluster.stop)
        here, there, pusher, count = cluster.connect(1), cluster.connect(2), cluster.connect(2), 100
        there("SELECT", 1)
        thread = threading.Thread(target=lambda: [pusher("RPUSH", "jobs", n) for n in range(count)])
        thread.start()
        take = "local jobs = redis.call('lrange', 'jobs', 0, -1) for _ = 1, 9 do redis.call('incr', 'n') end "
        take += "redis.call('del', 'jobs') return jobs"
        taken: list[bytes] = []
        while thread.is_alive() or here("EXISTS", "jobs") or there("EXISTS", "jobs"):
            there.send([["EVAL", take, 0]])
            self.assertIn(here("MOVE", "jobs", 1), (0, 1))
            taken += there.read()
        self.assertEqual(taken, [b"%d" % n for n in range(count)])

        text = b"v" * 9_000_000
        self.assertEqual(here.pipeline([["SET", "a", text], ["COPY", "a", "b", "DB", 1]]), ["OK", 1])
        self.assertTrue(there("GET", "b") == text)


class Watches(Base):
    def test_the_limit_is_in_bytes(self) -> None:
        wire, keys = self.select(UNSHARDED), range(2_001)
        self.assertEqual([wire("WATCH", *keys), block(wire, [["SET", keys[0], 1]])], ["OK", ["OK"]])
        wire.pipeline([["WATCH", *keys], ["SET", keys[-1], 1]])
        self.assertEqual(block(wire, [["PING"]]), ABORTED)
        self.assertRegex(wire("WATCH", *[f"{n:60000}" for n in range(80)]), "^ERR a connection may watch 4194304 bytes")

    def test_a_key_that_came_and_went_aborts_the_block(self) -> None:
        other = self.select(UNSHARDED)
        histories = ["SET k 1|DEL k", "RPUSH k 1|LPOP k", "SET k 1|RENAME k j", "SET k 1 PX 1", "SET k 1|FLUSHDB"]
        for node, history in itertools.product((1, 2), [*histories, "MULTI|SADD k 1|DEL k|EXEC"]):
            wire = self.cluster.connect(node)
            wire.pipeline([["SELECT", UNSHARDED], ["WATCH", "k"]])
            for line in history.split("|"):
                other(*line.split())
            wait_until("its end", lambda: other("EXISTS", "k") == 0)
            self.assertEqual(block(wire, [["SET", "a", 1]]), ABORTED, history)
            wire.pipeline([["WATCH", "k"], ["SET", "unwatched", 1], ["DEL", "unwatched"]])
            self.assertEqual(block(wire, [["SET", "a", 1]]), ["OK"], history)

    def test_a_block_that_runs_again_does_not_abort_itself(self) -> None:
        wire, script = self.select(UNSHARDED), "return redis.call('publish', 'nobody', 1) + 1"
        wire("WATCH", "k")
        self.assertEqual(block(wire, [["SET", "k", 1], ["DEL", "k"], ["EVAL", script, 0]]), ["OK", 1, 1])


class EmptyKey(Base):
    LINES = """GET _ | MGET {t}a _ | EXISTS _ {t}a _ | STRLEN _ | TYPE _ | TTL _ | GETRANGE _ 0 1 | GETDEL _
        GETEX _ EX 5 | HDEL _ f | LPUSHX _ v | COPY _ {t}d
        EXPIRE _ 5 | PERSIST _ | SET _ v XX | DEL _ | DEL _ {t}none | LLEN _ | HGETALL _ | SMEMBERS _ | LPOP _
        ZRANGE _ 0 -1 | XLEN _ | SUNION {t}s _ | SINTERSTORE {t}d {t}s _ | PFCOUNT _ | DUMP _"""

    def test_it_is_absent_for_every_command(self) -> None:
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        lines = self.LINES.replace("\n", "|").split("|")
        reads: list[Command] = [["" if word == "_" else word for word in line.split()] for line in lines]
        script = "return {redis.call('get', KEYS[1]), redis.call('llen', KEYS[1]), redis.call('del', KEYS[1])}"
        commands: list[Command] = [["SET", "{t}a", 1], ["SADD", "{t}s", 1], *reads, ["EVAL", script, 1, ""]]
        commands += [["WATCH", ""], ["MULTI"], *reads, ["EXEC"], ["MGET", "x", "", "y"], ["DEL", "x", "", "y"]]
        for database, protocol in ((SHARDED, 2), (UNSHARDED, 3)):
            ours, theirs = self.select(database), valkey.connect()
            for wire in (ours, theirs):
                wire.pipeline([["FLUSHALL"], ["HELLO", protocol]])
            self.assertEqual(ours.pipeline(commands), theirs.pipeline(commands))

    def test_nothing_gives_it_a_value(self) -> None:
        lines = ["SET _ v", "INCR _", "APPEND _ v", "MSET {t}b 1 _ 1", "INCRBYFLOAT _ 1", "RENAME {t}l _", "HSET _ f v"]
        for database in (SHARDED, UNSHARDED):
            wire = self.select(database)
            wire("RPUSH", "{t}l", 1)
            for line in [*lines, "LMOVE {t}l _ LEFT LEFT", "COPY {t}l _", "SORT {t}l STORE _"]:
                command = ["" if word == "_" else word for word in line.split()]
                self.assertRegex(wire(*command), "^ERR the empty key cannot be written", line)
                if line in lines:
                    length, error = block(wire, [["LLEN", "{t}l"], command])
                    self.assertEqual([length, error[:17]], [1, "ERR the empty key"], line)
            self.assertEqual([wire("KEYS", "*"), wire("LLEN", "{t}l")], [[b"{t}l"], 1])
