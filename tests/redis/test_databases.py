"""Databases with their own placement, policy, quota and reads, through the Redis and HTTP listeners."""

import contextlib
import json
import re
import signal
import socket
import ssl
import threading
import unittest
from typing import Any, ClassVar

from harness import NIL, Cluster, Error, Valkey, Wire, wait_until
from test_promises import request

CLEAR = "local keys = redis.call('KEYS', ARGV[1]) for _, key in ipairs(keys) do redis.call('DEL', key) end return #keys"


def listed(cluster: Cluster, database: int) -> Any:
    return json.loads(cluster.run("database", "list", "--all", "--json").splitlines()[database])


def select(cluster: Cluster, database: int, node: int = 1) -> Wire:
    wire = cluster.connect(node)
    assert wire("SELECT", database) == "OK"
    return wire


def fill(wire: Wire, count: int, size: int = 1_000) -> list[Any]:
    batches = (range(start, start + 100) for start in range(0, count, 100))
    return [*wire.pipeline([["SET", f"k{n}", "v" * size] for n in batch]) for batch in batches]


class Databases(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--evict", "--nodes", "3", "--shards", "3", "--memory", "6MiB", "--durability", "memory")
        cls.addClassCleanup(cls.cluster.stop)

    def set(self, database: int, *settings: str) -> Wire:
        self.cluster.run("database", "set", str(database), *settings)
        self.addCleanup(lambda: select(self.cluster, database)("FLUSHDB"))
        return select(self.cluster, database)

    def test_an_unsharded_database_is_one_server(self) -> None:
        refusal = select(self.cluster, 1)("RENAME", "a", "b")
        self.assertRegex(refusal, "^CROSSSLOT.*generation database set . --unsharded")
        wire = self.set(1, "--unsharded", "--policy", "no-evict")
        self.assertEqual(wire.pipeline([["MULTI"], ["INCR", "a"], ["INCR", "b"], ["DBSIZE"], ["EXEC"]])[-1], [1, 1, 2])
        self.assertEqual(select(self.cluster, 1, 2)("RENAME", "a", "cache:a"), "OK")
        self.assertEqual(select(self.cluster, 1, 3)("EVAL", CLEAR, 0, "cache:*"), 1)
        steps = [{"op": "incr", "key": key} for key in ("b", "c")]
        for node in self.cluster.nodes:
            self.assertTrue(json.load(request(self.cluster, "/v1/txn?database=1", {"then": steps}, node))["succeeded"])
        self.assertEqual((wire("MGET", "b", "c"), sorted(wire("KEYS", "*"))), ([b"4", b"3"], [b"b", b"c"]))

    def test_a_pipeline_takes_effect_in_order(self) -> None:
        writer, reader = self.set(2, "--unsharded"), select(self.cluster, 2, 2)
        commands = [["SET", key, n] for n in range(3_000) for key in ("first", "last")]
        thread = threading.Thread(target=writer.pipeline, args=[commands])
        thread.start()
        while thread.is_alive():
            last, first = (
                0 if reply == NIL else int(reply) for reply in (reader("GET", "last"), reader("GET", "first"))
            )
            self.assertLessEqual(last, first)
        self.assertEqual(reader("MGET", "first", "last"), [b"2999", b"2999"])

    def test_a_flood_evicts_nothing_of_a_database_that_does_not_evict(self) -> None:
        locks, cache = self.set(3, "--policy", "no-evict"), self.set(4, "--policy", "default")
        self.assertEqual(locks("SET", "lock", "first", "NX", "PX", 600_000), "OK")
        self.assertEqual(set(fill(cache, 12_000)), {"OK"})
        self.assertEqual((locks("GET", "lock"), cache("EXISTS", "k0")), (b"first", 0))
        policies = [wire("CONFIG", "GET", "maxmemory-policy")[1] for wire in (locks, cache)]
        self.assertEqual(policies, [b"noeviction", b"allkeys-lru"])
        self.assertIn(b"maxmemory_policy:noeviction", locks("INFO", "memory"))
        self.assertEqual([listed(self.cluster, n)["evictions"] > 0 for n in (3, 4)], [False, True])

    def test_a_quota_evicts_or_refuses_within_its_database(self) -> None:
        other, cache = self.set(5, "--quota", "none"), self.set(6, "--quota", "1MiB")
        fill(other, 100)
        self.assertEqual(set(fill(cache, 8_000)), {"OK"})
        self.assertEqual(other("DBSIZE"), 100)
        self.assertTrue(2**19 < listed(self.cluster, 6)["used_bytes"] <= 2**20 * 1.02)
        self.cluster.run("database", "set", "6", "--quota", "256KiB", "--allow-eviction")
        wait_until("the cut", lambda: listed(self.cluster, 6)["used_bytes"] <= 2**18 * 1.02)

        jobs = self.set(7, "--unsharded", "--policy", "no-evict", "--quota", "128KiB")
        replies = fill(jobs, 200)
        self.assertRegex(replies[-1], "^OOM")
        self.assertEqual(jobs("DBSIZE"), replies.count("OK"))
        self.assertEqual(jobs.pipeline([["DEL", "k0"], ["SET", "again", "v"]]), [1, "OK"])
        series = b'generation_database_quota_bytes{database="7"} 131072'
        wait_until("the metric", lambda: series in request(self.cluster, "/metrics").read())

    def test_session_reads_see_their_nodes_writes_and_ask_no_other_node(self) -> None:
        self.set(8, "--reads", "session")
        for node in self.cluster.nodes:
            writer, reader = select(self.cluster, 8, node), select(self.cluster, 8, node)
            for n in range(100):
                self.assertEqual((writer("SET", f"k{n % 7}", n), reader("GET", f"k{n % 7}")), ("OK", b"%d" % n))
        before = self.cluster.counter("requests_to_other_nodes", 3)
        for n in range(700):
            self.assertNotEqual(reader("GET", f"k{n % 7}"), NIL)
        self.assertLess(self.cluster.counter("requests_to_other_nodes", 3) - before, 100)

        def achieved(query: str) -> Any:
            return request(self.cluster, f"/v1/kv/k0?database=8{query}").headers["Generation-Consistency"]

        # The first read after a pause confirms the replica.
        wait_until("a session read", lambda: achieved("") == "session")
        self.assertEqual(achieved("&consistency=linearizable"), "linearizable")

    def test_leases_are_off_unless_they_are_turned_on(self) -> None:
        wire = select(self.cluster, 14)

        def reads_on_leases() -> int:
            before = sum(self.cluster.counter("reads_by_lease", node) for node in self.cluster.nodes)
            for n in range(100):
                self.assertEqual(wire("GET", f"k{n}"), NIL)
            return sum(self.cluster.counter("reads_by_lease", node) for node in self.cluster.nodes) - before

        for settings, lease, is_leased in [
            (["--lease", "off"], "off", False),
            (["--lease", "default"], "default", False),
            (["--policy", "evict"], "default", False),
            (["--lease", "on"], "on", True),
        ]:
            self.set(14, *settings)
            row = listed(self.cluster, 14)
            self.assertEqual((row["lease"], row["leased"]), (lease, is_leased))
            if is_leased:
                wait_until("reads on a lease", reads_on_leases)
            else:
                self.assertEqual(reads_on_leases(), 0)
        series = re.compile(rb'generation_confirmed_reads_total{by="lease"} [1-9]')
        wait_until("the metric", lambda: series.search(request(self.cluster, "/metrics").read()))

    def test_an_import_fills_an_unsharded_database(self) -> None:
        wire, valkey = self.set(9, "--unsharded"), Valkey(has_port=True)
        self.addCleanup(valkey.stop)
        source = valkey.connect()
        self.assertEqual(source("SELECT", 9), "OK")
        fill(source, 300, 10)
        self.cluster.run("kv", "import", f"redis://127.0.0.1:{valkey.port}/9")
        self.assertEqual((wire("DBSIZE"), wire("RENAME", "k1", "k2")), (300, "OK"))


class Failover(unittest.TestCase):
    def test_settings_and_keys_outlive_the_leader(self) -> None:
        cluster = Cluster("--nodes", "3", "--shards", "3")
        self.addCleanup(cluster.stop)
        for database in "012":
            cluster.run("database", "set", database, "--unsharded")
        self.assertEqual({listed(cluster, database)["shard"] for database in range(3)}, {0, 1, 2})
        leader = cluster.leaders()[listed(cluster, 0)["shard"]]
        wire = cluster.connect(leader % 3 + 1)
        self.assertEqual(wire("MSETNX", "a", 1, "b", 2), 1)
        cluster.signal(leader, signal.SIGKILL)
        wait_until("a new leader", lambda: not isinstance(wire("GET", "a"), Error))
        self.assertEqual(wire("RENAME", "a", "c"), "OK")
        cluster.restart(leader)
        wait_until("its return", lambda: cluster.connect(leader)("MGET", "a", "b", "c") == [NIL, b"2", b"1"])


class Moves(unittest.TestCase):
    def test_connections_move_to_their_database_and_keep_their_seats(self) -> None:
        for backend, has_tls in [("auto", False), ("auto", True), ("epoll", True)]:
            with self.subTest(backend=backend, has_tls=has_tls):
                self.check_moves(backend, has_tls)

    def check_moves(self, backend: str, has_tls: bool) -> None:
        cluster = Cluster("--cores", "2", "--shards", "2", "--durability", "memory")
        self.addCleanup(cluster.stop)
        path = cluster.data / "node-1.toml"
        path.write_text(f'io_backend = "{backend}"\n{path.read_text()}\n[[databases]]\nnumber = 1\nunsharded = true\n')
        cluster.restart(1, tls=has_tls, max_connections=16)
        context = ssl.create_default_context(cafile=cluster.data / "certs" / "ca.pem")

        def connect_all() -> list[Wire]:
            wires = []
            for _ in range(80):
                with contextlib.suppress(OSError, EOFError):
                    stream = cluster.dial()
                    # Otherwise the first command waits for the delayed acknowledgement of the handshake.
                    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    wire = Wire(context.wrap_socket(stream, server_hostname="127.0.0.1") if has_tls else stream)
                    if wire.pipeline([["AUTH", cluster.token], ["SELECT", 1]]) == ["OK", "OK"]:
                        wires.append(wire)
            return wires

        def by_core() -> list[int]:
            lines = [line.split() for line in cluster.run("stats", "--node", "1").splitlines()]
            return sorted(int(line[-1]) for line in lines if re.search(r"core\.\d\.clients\.redis$", line[0]))

        wires = connect_all()
        ids, seats = [wire("CLIENT", "ID") for wire in wires], len(wires)
        self.assertNotIn(0, by_core())

        def have_moved() -> bool:
            for wire in wires:
                self.assertEqual(wire.pipeline([["SET", "n", 1], *[["GET", "n"]] * 50])[-1], b"1")
            return by_core() == [0, seats]

        wait_until("the moves", have_moved)
        self.assertEqual(([wire("CLIENT", "ID") for wire in wires], connect_all()), (ids, []))
        self.assertEqual(wires[0]("CLIENT", "KILL", "TYPE", "normal"), seats - 1)
        wires.clear()
        wait_until("the seats to be free", lambda: len(connect_all()) == seats)
