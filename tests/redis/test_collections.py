"""Collections where they meet the rest: blocked clients, failovers, limits, budgets, access control and watches."""

import itertools
import json
import re
import signal
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from nodes import GENERATION

from harness import NIL, Cluster, Error, Wire, needs_controller, wait_until

TIMED_OUT = ("*", "-1")


def fill(wire: Wire, command: str, key: str, count: int, width: int = 0) -> None:
    """Adds the members m0, m1 and so on, each with its number as its value or its score."""
    for start in range(0, count, 5_000):
        numbers = range(start, min(count, start + 5_000))
        members = [(f"m{n}".ljust(width, "."), n) for n in numbers]
        order = {"HSET": (0, 1), "ZADD": (1, 0)}.get(command, (0,))
        assert not isinstance(wire(command, key, *(member[at] for member in members for at in order)), Error)


class Base(unittest.TestCase):
    def start(self, *options: str) -> Cluster:
        self.cluster = Cluster(*options)
        self.addCleanup(self.cluster.stop)
        return self.cluster

    def blocked(self, node: int) -> int:
        found = re.search(rb"blocked_clients:(\d+)", self.cluster.connect(node)("INFO", "clients"))
        assert found
        return int(found[1])

    def block(self, node: int, *command: Any) -> Wire:
        """A client that waits in a command."""
        wire, before = self.cluster.connect(node), self.blocked(node)
        wire.send([command])
        wait_until("the client to block", lambda: self.blocked(node) > before)
        return wire


class Blocking(Base):
    def test_clients_of_all_nodes_are_served_in_order_and_those_that_have_gone_take_nothing(self) -> None:
        self.start("--nodes", "3", "--cores", "2", "--shards", "4", "--durability", "memory")
        clients = [self.block(node, "BLPOP", "jobs", 0) for node in (2, 1, 3, 2, 3, 1)]
        for gone, node in ((3, 2), (1, 1)):
            del clients[gone]
            wait_until("the client to be gone", lambda node=node: self.blocked(node) == 1)  # type: ignore[misc]
        producer = self.cluster.connect(3)
        self.assertEqual(producer("RPUSH", "jobs", *"abcdef"), 6)
        self.assertEqual([client.read() for client in clients], [[b"jobs", job] for job in (b"a", b"b", b"c", b"d")])
        self.assertEqual(producer("LRANGE", "jobs", 0, -1), [b"e", b"f"])

    def test_every_blocking_command_is_woken_by_every_way_to_fill_its_key(self) -> None:
        wire = self.start("--cores", "2", "--shards", "4", "--durability", "memory").connect()
        entry = [[b"{t}k", [[b"5-0", [b"f", b"v"]]]]]
        fills: dict[str, Any] = {"list": ["RPUSH", "a"], "zset": ["ZADD", 1, "a"], "stream": ["XADD", 5, "f", "v"]}
        for kind, command, expected in [
            ("list", ["BRPOP", "elsewhere", "{t}k", "another", 0], [b"{t}k", b"a"]),
            ("list", ["BLMPOP", 0, 2, "elsewhere", "{t}k", "LEFT", "COUNT", 2], [b"{t}k", [b"a"]]),
            ("list", ["BLMOVE", "{t}k", "{t}to", "LEFT", "LEFT", 0], b"a"),
            ("zset", ["BZPOPMIN", "{t}k", 0], [b"{t}k", b"a", b"1"]),
            ("zset", ["BZMPOP", 0, 1, "{t}k", "MAX"], [b"{t}k", [[b"a", b"1"]]]),
            ("stream", ["XREAD", "BLOCK", 0, "STREAMS", "{t}none", "{t}k", "$", "$"], entry),
            ("stream", ["XREAD", "BLOCK", 0, "STREAMS", "{t}k", "+"], entry),
        ]:
            name, *arguments = fills[kind]
            for fill_it in (
                [[name, "{t}k", *arguments]],
                [["EVAL", "redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))", 1, "{t}k", name, *arguments]],
                [[name, "{t}from", *arguments], ["RENAME", "{t}from", "{t}k"]],
            ):
                with self.subTest(command=command, fill=fill_it):
                    wire("FLUSHALL")
                    client = self.block(1, *command)
                    client.send([["PING"]])
                    wire.pipeline(fill_it)  # type: ignore[arg-type]
                    self.assertEqual([client.read(), client.read()], [expected, "PONG"])

    def test_an_entry_goes_to_all_readers_and_to_one_consumer_of_a_group(self) -> None:
        wire = self.start("--durability", "memory").connect()
        wire.pipeline([["XADD", "s", 1, "old", 1], ["XGROUP", "CREATE", "s", "g", "$"]])
        readers = [self.block(1, "XREAD", "BLOCK", 0, "STREAMS", "s", "$") for _ in range(3)]
        first, second, third = (
            self.block(1, "XREADGROUP", "GROUP", "g", name, "BLOCK", 0, "STREAMS", "s", ">") for name in "abc"
        )
        wire("XADD", "s", 2, "f", "v")
        for client in (*readers, first):
            self.assertEqual(client.read(), [[b"s", [[b"2-0", [b"f", b"v"]]]]])
        wire("XADD", "s", 3, "f", "v")
        self.assertEqual(second.read(), [[b"s", [[b"3-0", [b"f", b"v"]]]]])
        self.assertEqual(wire("BLPOP", "nothing", 0.3), TIMED_OUT)
        wire("DEL", "s")
        self.assertRegex(third.read(), "^NOGROUP")

    def test_the_waiters_of_a_dead_node_take_nothing_and_the_others_outlive_their_leader(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "1")
        wait_until("a leader", lambda: 0 not in cluster.leaders())
        (leader,) = cluster.leaders()
        survivor, other = sorted({1, 2, 3} - {leader})
        doomed = [self.block(leader, "BLPOP", "jobs", 0) for _ in range(5)]
        client = self.block(survivor, "BLPOP", "jobs", 0)
        cluster.signal(leader, signal.SIGKILL)
        producer = cluster.connect(other)
        self.assertEqual(producer("RPUSH", "jobs", "a", "b"), 2)
        self.assertEqual(client.read(), [b"jobs", b"a"])
        self.assertEqual([producer("LRANGE", "jobs", 0, -1), doomed[0].rest()], [[b"b"], b""])


class Failover(Base):
    def test_every_element_is_popped_once_and_in_order_while_leaders_die(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "3")
        cluster.keep_leaders_spread()
        keys, stop, popped = [f"queue:{n}" for n in range(6)], threading.Event(), [0]

        def padding(number: int) -> bytes:
            # Longer than what a session keeps of any other reply.
            return b" " * (100_000 if number % 16 == 0 else 0)

        def produce() -> int:
            wire = cluster.connect()
            for number in itertools.count():
                if stop.is_set():
                    wire.pipeline([["RPUSH", key, "end"] for key in keys])
                    return number
                replies = wire.pipeline([["RPUSH", key, b"%d" % number + padding(number)] for key in keys])
                self.assertTrue(all(isinstance(reply, int) for reply in replies), replies)
                wait_until("the consumers", lambda: popped[0] > (number - 8) * len(keys))  # noqa: B023
            raise AssertionError

        def consume(key: str) -> int:
            wire = cluster.connect()
            for number in itertools.count():
                _, job = wire("BLPOP", key, 0)
                if job == b"end":
                    return number
                self.assertEqual(job.strip(), b"%d" % number)
                popped[0] += 1
            raise AssertionError

        def progress() -> None:
            goal = popped[0] + 120
            wait_until("progress", lambda: popped[0] >= goal or any(task.done() for task in tasks))

        with ThreadPoolExecutor(len(keys) + 1) as pool:
            tasks = [pool.submit(produce), *(pool.submit(consume, key) for key in keys)]
            try:
                for node in (2, 3):
                    progress()
                    cluster.signal(node, signal.SIGKILL)
                    progress()
                    cluster.restart(node)
                progress()
            finally:
                stop.set()
            self.assertEqual(len({task.result() for task in tasks}), 1)

    def test_large_collections_outlive_a_snapshot_and_a_scan_outlives_its_node(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "1")
        wire, count = cluster.connect(), 20_000
        for command in ("HSET", "SADD", "ZADD", "RPUSH"):
            fill(wire, command, command, count)
        cursor, page = wire("HSCAN", "HSET", 0, "COUNT", 1_000)
        seen = set(page[::2])
        cluster.run("snapshot", "now")
        for node in (1, 2, 3):
            cluster.signal(node, signal.SIGKILL)
            cluster.restart(node)
        wire = cluster.connect(2)
        while cursor != b"0":
            wire.pipeline([["HSET", "HSET", b"new" + cursor, 1], ["HDEL", "HSET", page[0]]])
            cursor, page = wire("HSCAN", "HSET", cursor, "COUNT", 1_000)
            seen.update(page[::2])
        members = [b"m%d" % n for n in range(count)]
        self.assertLessEqual(set(members), seen)
        self.assertEqual([wire("LRANGE", "RPUSH", 0, -1), wire("ZRANGE", "ZADD", 0, -1)], [members, members])
        self.assertEqual(sorted(wire("SMEMBERS", "SADD")), sorted(members))

        def hashes() -> set[str]:
            (shard,) = json.loads(cluster.run("status", "--json"))["shards"]
            return {replica["state_hash"] for replica in shard["replicas"]}

        wait_until("equal replicas", lambda: len(hashes()) == 1)


class Sizes(Base):
    def test_a_reply_in_parts_shows_one_version_while_the_collection_changes(self) -> None:
        cluster = self.start("--durability", "memory")
        cluster.restart(1, max_output="4MiB")
        reader, writer, count = cluster.connect(), cluster.connect(), 100_000
        fill(writer, "RPUSH", "list", count, width=150)
        reader.send([["LLEN", "other"], ["LRANGE", "list", 0, -1], ["LINDEX", "list", 0]])
        self.assertEqual([reader.read(), reader.reader.readline()], [0, b"*%d\r\n" % count])
        self.assertEqual(writer.pipeline([["LTRIM", "list", 70_000, -1], ["DEL", "list"]]), ["OK", 1])
        self.assertEqual([reader.read().rstrip(b".") for _ in range(count)], [b"m%d" % n for n in range(count)])
        self.assertEqual(reader.read(), NIL)

    def test_no_command_is_refused_for_the_size_of_its_collection(self) -> None:
        wire, count = self.start("--durability", "memory").connect(), 140_000
        fill(wire, "RPUSH", "{t}list", count)
        fill(wire, "SADD", "{t}set", count)
        self.assertIn("MiB of memory", wire("SRANDMEMBER", "{t}set", -(10**12)))
        block: Any = wire.pipeline([["MULTI"], ["LRANGE", "{t}list", 0, -1], ["EXEC"]])[-1]
        self.assertEqual(len(block[0]), count)
        # A long read goes to the leader, and keeps its place among the others.
        reads: Any = [["SINTERCARD", 2, "{t}set", "{t}set"], ["SCARD", "{t}set"], ["LPOS", "{t}list", "none"]]
        replies = wire.pipeline([*reads, ["SADD", "{t}set", "new"], reads[0], ["SREM", "{t}set", "new"]])
        self.assertEqual(replies, [count, count, NIL, 1, count + 1, 1])
        self.assertEqual(wire("COPY", "{t}list", "{t}popped"), 1)
        self.assertEqual(len(wire("LPOP", "{t}popped", count)), count)
        self.assertEqual(wire("RPUSH", "{t}popped", "a", b"x" * (9 << 20)), 2)
        self.assertIn("may block on", wire("BLPOP", *range(2_000), 0))
        self.assertEqual([wire("LLEN", "{t}list"), wire("SCARD", "{t}set")], [count, count])
        # These take no time for each element.
        commands: Any = [["COPY", "{t}set", "{t}copy"], ["RENAME", "{t}copy", "{t}new"], ["SREM", "{t}new", "m1"]]
        self.assertEqual(wire.pipeline([["MULTI"], *commands, ["EXEC"]])[-1], [1, "OK", 1])
        self.assertEqual([wire("SCARD", "{t}new"), wire("SCARD", "{t}set")], [count - 1, count])

    def test_a_script_that_is_stopped_leaves_the_edits_before_it_and_none_of_its_own(self) -> None:
        wire = self.start("--durability", "memory").connect()
        stopped = ["EVAL", "redis.call('rpush', KEYS[1], 'lost') redis.call('get', 'another slot')", 1, "list"]
        commands: Any = [["RPUSH", "list", "a"], ["RPUSH", "list", "b"], stopped, ["RPUSH", "list", "c"]]
        replies = wire.pipeline([*commands, ["LRANGE", "list", 0, -1]])
        self.assertRegex(replies.pop(2), "^CROSSSLOT")
        self.assertEqual(replies, [1, 2, 3, [b"a", b"b", b"c"]])

    def test_elements_count_in_a_quota_and_a_cache_evicts_whole_collections(self) -> None:
        cluster = self.start("--evict", "--shards", "1", "--memory", "8MiB", "--nodes", "3", "--durability", "memory")
        cluster.run("database", "set", "1", "--policy", "no-evict", "--quota", "1MiB")
        queue, cache, job = cluster.connect(), cluster.connect(), b"x" * 10_000
        queue("SELECT", 1)
        replies = queue.pipeline([["RPUSH", "jobs", job]] * 150)
        accepted = sum(isinstance(reply, int) for reply in replies)
        self.assertTrue(80 < accepted < 105 and replies[-1].startswith("OOM"), replies)
        self.assertLessEqual(queue("MEMORY", "USAGE", "jobs"), 1 << 20)
        for number in range(40):
            self.assertEqual(cache("RPUSH", f"cached:{number}", *[job] * 40), 40)
        self.assertEqual({cache("LLEN", f"cached:{number}") for number in range(40)}, {0, 40})
        self.assertEqual(queue.pipeline([["LLEN", "jobs"], ["LPOP", "jobs"]]), [accepted, job])
        self.assertEqual(queue("RPUSH", "jobs", job), accepted)

    def test_a_queue_that_has_filled_its_quota_can_be_drained(self) -> None:
        cluster = self.start("--shards", "1", "--nodes", "3", "--durability", "memory")
        cluster.run("database", "set", "1", "--policy", "no-evict", "--quota", "64KiB")
        wire = cluster.connect()
        wire.pipeline([["SELECT", 1], ["XGROUP", "CREATE", "{q}s", "g", 0, "MKSTREAM"], ["RPUSH", "{q}l", "a", "b"]])
        for add in (["XADD", "{q}s", "*", "job", "x" * 100], ["RPUSH", "{q}l", ""]):
            self.assertRegex(wire.pipeline([add] * 700)[-1], "^OOM")
        self.assertEqual(wire("BLMOVE", "{q}l", "{q}in-progress", "LEFT", "LEFT", 1), b"a")
        while wire("XLEN", "{q}s"):
            ((_, ((entry, _),)),) = wire("XREADGROUP", "GROUP", "g", "worker", "COUNT", 1, "STREAMS", "{q}s", ">")
            self.assertEqual(wire.pipeline([["XACK", "{q}s", "g", entry], ["XDEL", "{q}s", entry]]), [1, 1])


class Neighbours(Base):
    def test_keys_of_any_type_are_described_drawn_and_moved(self) -> None:
        wire = self.start("--shards", "4", "--durability", "memory").connect()
        self.assertEqual([wire("RANDOMKEY"), wire("OBJECT", "ENCODING", "h"), wire("MEMORY", "USAGE", "h")], [NIL] * 3)
        wire.pipeline([["HSET", "h", "f", "v"], ["SET", "s", 1], ["PEXPIRE", "h", 10**9]])
        self.assertEqual([wire("OBJECT", "ENCODING", key) for key in "hs"], [b"listpack", b"int"])
        fill(wire, "HSET", "h", 1_000)
        self.assertEqual(wire("OBJECT", "ENCODING", "h"), b"hashtable")
        self.assertTrue(10_000 < wire("MEMORY", "USAGE", "h") < 30_000)
        self.assertEqual({wire("RANDOMKEY") for _ in range(300)} - {b"h", b"s"}, set())
        drawn = [wire("HRANDFIELD", "h") for _ in range(50)] + wire("HRANDFIELD", "h", -50)
        self.assertGreater(len(set(drawn)), 70)
        self.assertEqual(wire.pipeline([["MOVE", "h", 3], ["SELECT", 3], ["HLEN", "h"]]), [1, "OK", 1_001])
        self.assertGreater(wire("TTL", "h"), 10**5)
        wire("PEXPIRE", "h", 1)
        wait_until("the expiry", lambda: wire("HLEN", "h") == 0)

    def test_info_is_answered_in_a_block_and_in_a_script(self) -> None:
        wire = self.start("--durability", "memory").connect()
        commands: Any = [["MULTI"], ["INFO", "memory"], ["RPUSH", "jobs", 1], ["INFO", "server"], ["EXEC"], ["PING"]]
        replies: Any = wire.pipeline(commands)
        (memory, pushed, server), last = replies[-2:]
        self.assertEqual([b"used_memory:" in memory, pushed, b"redis_version:" in server, last], [1, 1, 1, "PONG"])
        script = "return string.match(redis.call('info', 'server'), 'redis_version:(%d)')"
        self.assertEqual(wire("EVAL", script, 0), b"7")

    def test_sort_finds_keys_in_its_slot_alone(self) -> None:
        wire = self.start("--durability", "memory").connect()
        wire("RPUSH", "{t}ids", *range(200))
        wire("MSET", *(word for number in range(200) for word in (f"{{t}}weight{number}", -number)))
        self.assertEqual(wire("SORT_RO", "{t}ids", "BY", "{t}weight*", "LIMIT", 0, 2), [b"199", b"198"])
        self.assertRegex(wire("SORT", "{t}ids", "BY", "weight*", "STORE", "{t}ids"), "^CROSSSLOT")
        self.assertEqual(wire("LINDEX", "{t}ids", 0), b"0")

    def test_a_lexical_range_of_different_scores_removes_no_member_outside_it(self) -> None:
        wire = self.start("--durability", "memory").connect()
        wire("ZADD", "rising", 1, "a", 2, "b", 3, "c", 4, "d")
        self.assertEqual(wire("ZRANGE", "rising", "[b", "(d", "BYLEX"), [b"b", b"c"])
        self.assertEqual(wire("ZREMRANGEBYLEX", "rising", "(c", "+"), 1)
        wire("ZADD", "mixed", 1, "a", 2, "b", 3, "m", 4, "c", 5, "n")
        self.assertEqual(wire("ZREMRANGEBYLEX", "mixed", "[k", "+"), 2)
        self.assertEqual(wire("ZRANGE", "mixed", 0, -1), [b"a", b"b", b"c"])

    @needs_controller
    def test_each_key_needs_what_the_table_says(self) -> None:
        cluster = self.start("--nodes", "3", "--durability", "memory")
        grants = ["--grant", "read:{t}r", "--grant", "write:{t}w", "--grant", "read,write:{t}b"]
        cluster.run("access", "role", "set", "worker", *grants)
        token = cluster.run("access", "token", "create", "worker", "--role", "worker")
        wait_until("the token", lambda: Wire(cluster.dial(2))("AUTH", token) == "OK")
        wire = cluster.connect(2, token)
        allowed = ["LLEN r", "RPUSH w 1", "RPUSH b 1", "LMOVE b w LEFT LEFT", "COPY r w", "SUNIONSTORE w r b"]
        refused = ["LLEN w", "RPUSH r 1", "LPOP w", "BLPOP w 1", "LMOVE w b LEFT LEFT", "COPY w b", "SUNION r w"]
        allowed += ["SORT_RO r", "SORT r STORE w", "PFCOUNT r", "GEORADIUS r 0 0 1 m STORE w", "SORT b BY {t}r*"]
        refused += ["SORT r STORE r", "SORT b GET {t}w*", "SORT_RO b BY {t}w*", "PFMERGE b w", "PFADD r 1", "GEOPOS w"]
        refused += ["GEORADIUS r 0 0 1 m STORE r", "GEOSEARCHSTORE b w FROMMEMBER m BYRADIUS 1 m", "MSETEX 2 w 1 r 1"]
        wire("RPUSH", "{t}b", 1, 2)
        for text in allowed + refused + ["SUNIONSTORE b w", "HINCRBY w f 1", "XREAD STREAMS w 0", "MOVE w 1"]:
            command = [f"{{t}}{word}" if word in "rwb" else word for word in text.split()]
            for reply in (wire(*command), wire("EVAL", "return redis.call(unpack(ARGV))", 1, "{t}b", *command)):
                self.assertEqual(str(reply).startswith("NOPERM"), text not in allowed, (text, reply))

    def test_a_watcher_loses_a_key_that_becomes_a_collection_and_hears_nothing_of_its_edits(self) -> None:
        cluster = self.start("--durability", "memory")
        wire, command = cluster.connect(), [GENERATION, "kv", "watch", "k", "--entries", "--json"]
        wire("SET", "k", "first")
        with subprocess.Popen(command, cwd=cluster.directory, stdout=subprocess.PIPE, text=True) as watcher:
            self.addCleanup(watcher.kill)
            assert watcher.stdout
            self.assertTrue(any("first" in line for line in watcher.stdout))
            replaced: Any = [["MULTI"], ["DEL", "k"], ["SADD", "k", "secret"], ["EXEC"]]
            wire.pipeline([*replaced, ["SADD", "k", "more"], ["EXPIRE", "k", 100], ["SET", "k", "last"]])
            events = list(itertools.takewhile(lambda line: "last" not in line, watcher.stdout))
            watcher.kill()
        self.assertEqual(["delete" in line for line in events if '"k"' in line], [True], events)

    def test_the_manual_lists_every_command(self) -> None:
        docs = Path(__file__).parents[2] / "docs"
        listed = set(re.findall("`([A-Z_]+)", (docs / "reference/redis-commands.md").read_text()))
        names = self.start("--durability", "memory").connect()("COMMAND", "LIST")
        self.assertEqual({name.decode().upper() for name in names} - listed, set())


class Streams(Base):
    def test_entries_are_deleted_with_regard_to_the_groups(self) -> None:
        wire = self.start("--shards", "1", "--durability", "memory").connect()
        wire.pipeline([["XADD", "x", number, "f", 1] for number in range(1, 6)])
        for group in "gh":
            wire("XGROUP", "CREATE", "x", group, 0)
            wire("XREADGROUP", "GROUP", group, "ann", "COUNT", 4, "STREAMS", "x", ">")
        for line, expected in (
            ("XACKDEL x g ACKED IDS 2 1 5", [2, -1]),
            ("XACKDEL x h ACKED IDS 1 1", [1]),
            ("XDELEX x ACKED IDS 2 2 5", [2, 2]),
            ("XDELEX x DELREF IDS 2 2 2", [1, -1]),
            ("XDELEX x IDS 1 3", [1]),
            ("XACKDEL x none IDS 1 4", [-1]),
            ("XLEN x", 2),
            ("XPENDING x h", [2, b"3-0", b"4-0", [[b"ann", b"2"]]]),
        ):
            self.assertEqual(wire(*line.split()), expected, line)
