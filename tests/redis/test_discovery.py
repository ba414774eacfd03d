"""Sentinel and Redis Cluster: what nodes answer, and unmodified clients whose node is killed."""

import contextlib
import json
import signal
import subprocess
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis

from harness import TIMEOUT, VALKEY, Cluster, Command, Error, Wire, wait_until

NODES = (1, 2, 3)
KEYS = [f"key:{n}" for n in range(24)]


class Base(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = Cluster("--nodes", "3", "--shards", "6", "--cores", "2")
        self.addCleanup(self.cluster.stop)
        self.cluster.run("database", "set", "1", "--unsharded")
        listed = map(json.loads, self.cluster.run("database", "list", "--json").splitlines())
        self.home: int = next(row["shard"] for row in listed if row["database"] == 1)

    def settle(self) -> None:
        wait_until("even leaders", lambda: sorted(self.cluster.leaders()) == [1, 1, 2, 2, 3, 3])

    def address(self, node: int) -> list[bytes]:
        return [b"127.0.0.1", b"%d" % self.cluster.port(node)]

    def wait_for_address(self, wire: Wire, name: str, node: int) -> None:
        wait_until(name, lambda: wire("SENTINEL", "get-master-addr-by-name", name) == self.address(node))

    def wait_for_master(self, wire: Wire) -> int:
        """Returns the node that leads database 1, once `wire` names it."""
        wait_until(
            "the leader of database 1",
            lambda: (
                (leader := self.cluster.leaders()[self.home])
                and wire("SENTINEL", "get-master-addr-by-name", "db1") == self.address(leader)
            ),
        )
        return self.cluster.leaders()[self.home]


class Replies(Base):
    def test_a_sentinel_names_the_leader_and_announces_the_next(self) -> None:
        self.settle()
        self.assertRegex(Wire(self.cluster.dial())("SENTINEL", "masters"), "^NOAUTH ")
        for node in NODES:
            wire = self.cluster.connect(node)
            old = self.wait_for_master(wire)
            for name in ("mymaster", "db0", "db01", "anything"):
                self.wait_for_address(wire, name, node)
            names = [master[1].decode() for master in wire("SENTINEL", "masters")]
            self.assertEqual(names, [*(f"db{n}" for n in range(16)), "mymaster"])
            wait_until("both other sentinels", lambda w=wire: len(w("SENTINEL", "sentinels", "db1")) == 2)  # type: ignore[misc]
            self.assertEqual(wire.pipeline([["ROLE"], ["SENTINEL", "replicas", "db1"]]), [[b"master", 0, []], []])
            self.assertRegex(wire("SENTINEL", "failover", "db1"), "^ERR unknown subcommand")
            self.assertRegex(wire("CLUSTER", "SLOTS"), "^ERR This instance has cluster support disabled")

        survivors = [node for node in NODES if node != old]
        resp2, resp3, asker = (self.cluster.connect(survivors[0]) for _ in range(3))
        self.wait_for_master(resp2)
        self.wait_for_master(resp3)
        self.assertEqual(resp2("SUBSCRIBE", "+switch-master"), [b"subscribe", b"+switch-master", 1])
        self.assertEqual(resp2("PING"), [b"pong", b""])
        self.assertRegex(resp2("GET", "a"), "^ERR Can't execute 'get'")
        resp3("HELLO", 3)
        self.assertEqual(resp3("PSUBSCRIBE", "[-+]s*"), (">", [b"psubscribe", b"[-+]s*", 1]))
        self.assertEqual(resp3("PING"), "PONG")

        self.cluster.signal(old, signal.SIGKILL)
        switch = resp2.read()
        self.assertEqual(switch[:2], [b"message", b"+switch-master"])
        self.assertIn(switch[2].split(), [[b"db1", *self.address(old), *self.address(new)] for new in survivors])
        down = b" ".join([b"master db1", *self.address(old)])
        # The election may end before this node misses the old leader.
        events = ([b"+sdown", down], switch[1:])
        self.assertIn(resp3.read(), [(">", [b"pmessage", b"[-+]s*", *event]) for event in events])
        resp2.send([["UNSUBSCRIBE"], ["EXISTS", "a"]])
        while (reply := resp2.read()) != [b"unsubscribe", b"+switch-master", 0]:
            self.assertEqual(reply[0], b"message")
        self.assertEqual(resp2.read(), 0)

        # A node without a majority sends its clients to another Sentinel.
        self.cluster.signal(survivors[1], signal.SIGKILL)
        wait_until("a refusal", lambda: str(asker("SENTINEL", "masters")).startswith("MASTERDOWN "))
        self.assertEqual(asker("SENTINEL", "get-master-addr-by-name", "db1"), ("*", "-1"))

    def test_the_cluster_port_redirects_to_leaders_and_counts_its_own_keys(self) -> None:
        self.settle()
        wires = {node: self.cluster.connect(node, listener="redis_cluster") for node in NODES}
        ports = {node: self.cluster.port(node, "redis_cluster") for node in NODES}
        self.assertEqual(self.cluster.connect()("MSET", *(word for key in KEYS for word in (key, 0))), "OK")

        def is_settled() -> bool:
            replies = [wire.pipeline([["GET", key] for key in KEYS]) for wire in wires.values()]
            return all(column.count(b"0") == 1 for column in zip(*replies, strict=True))

        wait_until("one master for each key", is_settled)
        slots = wires[1]("CLUSTER", "SLOTS")
        self.assertEqual([slot for first, last, _ in slots for slot in range(first, last + 1)], list(range(16_384)))
        self.assertEqual({master[1] for _, _, master in slots}, set(ports.values()))
        for key in KEYS:
            slot = wires[1]("CLUSTER", "KEYSLOT", key)
            port = next(master[1] for first, last, master in slots if first <= slot <= last)
            for node, wire in wires.items():
                self.assertEqual(wire("INCR", key), 1 if ports[node] == port else f"MOVED {slot} 127.0.0.1:{port}")
        self.assertGreaterEqual(self.cluster.counter("redis_redirects"), 1)
        self.assertEqual(sum(wire("DBSIZE") for wire in wires.values()), len(KEYS))
        self.assertCountEqual([key.decode() for wire in wires.values() for key in wire("KEYS", "*")], KEYS)
        self.assertEqual(len(wires[1]("SCAN", 0, "COUNT", 1_000)[1]), len(KEYS))

        # Nothing of a pipeline overtakes a command of its slot that was redirected.
        own = wires[1]("KEYS", "*")[0]
        other = wires[2]("KEYS", "*")[0]
        commands: list[Command] = [["INCR", other], ["INCR", own], ["INCR", other]]
        commands += [["MULTI"], ["INCR", other], ["EXEC"], ["EVAL", "return 1", 1, other], ["WATCH", other]]
        codes = [str(reply).split()[0] for reply in wires[1].pipeline(commands)]
        self.assertEqual(codes, ["MOVED", "2", "MOVED", "OK", "MOVED", "EXECABORT", "MOVED", "MOVED"])
        self.assertEqual(wires[1]("MGET", own, other), [b"2", b"1"])

        leader = self.cluster.leaders()[self.home]
        for node, wire in wires.items():
            self.assertEqual(wire("SELECT", 1), "OK")
            [[first, last, master, *replicas]] = wire("CLUSTER", "SLOTS")
            self.assertEqual((first, last, master[1], len(replicas)), (0, 16_383, ports[leader], 2))
            self.assertEqual(isinstance(wire("INCR", "a"), Error), node != leader)
            self.assertEqual(wire.pipeline([["DBSIZE"], ["READONLY"]]), [int(node == leader), "OK"])
            self.assertEqual(wire("KEYS", "*"), [b"a"] * (node == leader))
            self.assertNotIsInstance(wire("EXISTS", "a"), Error)
            self.assertIn(b"cluster_enabled:1", wire("INFO", "cluster"))

        cli = [str(VALKEY.with_name("valkey-cli")), "--no-auth-warning", "-a", self.cluster.token]
        said = subprocess.check_output([*cli, "--cluster", "check", f"127.0.0.1:{ports[1]}"], text=True)
        self.assertIn("All 16384 slots covered", said)


class Clients(Base):
    def test_they_survive_the_loss_of_their_node_over_tls(self) -> None:
        for node in NODES:
            self.cluster.restart(node, tls=True)
        self.settle()
        lost = self.cluster.leaders()[self.home]
        order = sorted(NODES, key=lambda node: node != lost)
        sentinels = [{"host": "127.0.0.1", "port": self.cluster.port(node)} for node in order]
        masters = [{"host": "127.0.0.1", "port": self.cluster.port(node, "redis_cluster")} for node in order]
        ca = str(self.cluster.data / "certs/ca.pem")

        clients: dict[str, Any] = {}
        for protocol in (2, 3):
            options = {"password": self.cluster.token, "ssl": True, "ssl_ca_certs": ca, "protocol": protocol}
            sentinel = redis.Sentinel([tuple(at.values()) for at in sentinels], sentinel_kwargs=options, **options)
            clients[f"db1-{protocol}"] = sentinel.master_for("db1", db=1)
            clients[f"mymaster-{protocol}"] = sentinel.master_for("mymaster")
            # It learns the other nodes from the one that is lost.
            clients[f"cluster-{protocol}"] = redis.RedisCluster(**masters[0], **options)
        counts: dict[str, int] = {}

        def succeeds(name: str, key: str) -> Callable[[], bool]:
            def attempt() -> bool:
                with contextlib.suppress(redis.ConnectionError, redis.TimeoutError):
                    count = clients[name].incr(key)
                    self.assertGreater(count, counts.get(key, 0))
                    counts[key] = count
                    return True
                return False

            return attempt

        def count(name: str) -> None:
            for key in KEYS:
                wait_until(name, succeeds(name, f"{name}:{key}"))

        settings = json.dumps({"sentinels": sentinels, "masters": masters, "password": self.cluster.token, "ca": ca})
        with (
            ThreadPoolExecutor(len(clients) + 1) as pool,
            subprocess.Popen(["node", "discovery.js", settings], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as js,
        ):
            assert js.stdin and js.stdout
            try:
                for step in (b"before\n", b"during\n", b"after\n"):
                    js.stdin.write(step)
                    js.stdin.flush()
                    passes = pool.map(count, clients)
                    if step == b"during\n":
                        self.cluster.signal(lost, signal.SIGKILL)
                    list(passes)
                    self.assertEqual(pool.submit(js.stdout.readline).result(TIMEOUT), step)
            finally:
                js.kill()
        self.assertEqual(clients["cluster-3"].dbsize(target_nodes=redis.RedisCluster.PRIMARIES), 6 * len(KEYS))
        for client in clients.values():
            client.close()
