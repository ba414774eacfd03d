"""Sentinel and Redis Cluster: what nodes answer, and unmodified clients whose node is killed."""

import contextlib
import json
import re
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
        while not (switch := resp2.read())[2].startswith(b"db1 "):
            pass
        self.assertEqual(switch[:2], [b"message", b"+switch-master"])
        self.assertIn(switch[2].split(), [[b"db1", *self.address(old), *self.address(new)] for new in survivors])
        down = b" ".join([b"master db1", *self.address(old)])
        # The election may end before this node misses the old leader.
        events = ([b"+sdown", down], switch[1:])
        while b"db1 " not in (first := resp3.read())[1][3]:
            pass
        self.assertIn(first, [(">", [b"pmessage", b"[-+]s*", *event]) for event in events])
        resp2.send([["UNSUBSCRIBE"], ["EXISTS", "a"]])
        while (reply := resp2.read()) != [b"unsubscribe", b"+switch-master", 0]:
            self.assertEqual(reply[0], b"message")
        self.assertEqual(resp2.read(), 0)

        # A node without a majority sends its clients to another Sentinel.
        self.cluster.signal(survivors[1], signal.SIGKILL)
        wait_until("a refusal", lambda: str(asker("SENTINEL", "masters")).startswith("MASTERDOWN "))
        self.assertEqual(asker("SENTINEL", "get-master-addr-by-name", "db1"), ("*", "-1"))

    def test_the_sentinel_port_names_nodes_and_serves_no_data(self) -> None:
        self.cluster.restart(3, sentinel_auth=True)
        self.assertRegex(Wire(self.cluster.dial(3, "sentinel"))("SENTINEL", "masters"), "^NOAUTH ")
        self.settle()
        guest, member = Wire(self.cluster.dial(1, "sentinel")), self.cluster.connect(3, listener="sentinel")
        for wire in (guest, member):
            self.assertIn(b"redis_mode:sentinel", wire("INFO"))
            self.assertEqual([wire("ROLE")[0], wire("HELLO", 2)[9]], [b"sentinel"] * 2)
            for command in ("GET a", "KEYS *", "PUBLISH a b", "CLIENT KILL TYPE normal", "MULTI", "EVAL return 0"):
                self.assertRegex(wire(*command.split()), "^ERR .*Sentinel's port")
        wait_until("both other sentinels", lambda: len(guest("SENTINEL", "sentinels", "db1")) == 2)
        ports = [int(other[5]) for other in guest("SENTINEL", "sentinels", "db1")]
        self.assertEqual(ports, [self.cluster.port(node, "sentinel") for node in (2, 3)])
        leader = self.wait_for_master(guest)
        replicas = [[replica[3], replica[5]] for replica in guest("SENTINEL", "replicas", "db1")]
        self.assertCountEqual(replicas, [self.address(node) for node in NODES if node != leader])

        def role(node: int, *command: str) -> bytes:
            info: bytes = self.cluster.connect(node).pipeline([["SELECT", 1], command])[1]
            return info.partition(b"role:")[2].split()[0]

        def has_one_primary() -> bool:
            return sorted(role(node, "INFO", "replication") for node in NODES) == [b"master", b"slave", b"slave"]

        wait_until("one primary", has_one_primary)
        self.assertEqual([role(node, "INFO") for node in NODES], [b"master"] * 3)
        reader = self.cluster.connect()
        self.assertEqual(reader.pipeline([["AUTH", "replica", self.cluster.token], ["ROLE"]])[1][0], b"slave")

        # The client may have any node as its master, under any name, and hears nothing of the data.
        guest.pipeline([["SENTINEL", "get-master-addr-by-name", "own-name"], ["PSUBSCRIBE", "*"]])
        self.assertEqual(reader("PUBLISH", "news", "secret"), 0)
        self.cluster.signal(2, signal.SIGKILL)
        awaited = {b"own-name", b"mymaster", b"db0"}
        while awaited:
            channel, text = guest.read()[2:]
            if channel == b"+switch-master" and text.split()[1:3] == self.address(2):
                self.assertIn(text.split()[3:], [self.address(1), self.address(3)])
                awaited.discard(text.split()[0])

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
        scanned = []
        for wire in wires.values():
            cursor = None
            while cursor != b"0":
                cursor, page = wire("SCAN", cursor or 0, "COUNT", 3)
                scanned += [key.decode() for key in page]
        self.assertCountEqual(scanned, KEYS)
        counts = [re.findall(rb"db0:keys=(\d+)", wire("INFO", "keyspace")) for wire in wires.values()]
        self.assertEqual(sum(int(count) for found in counts for count in found), len(KEYS))
        self.cluster.connect().pipeline([["SELECT", 2], ["MSET", "{t}a", 0, "{t}b", 0, "other", 0]])
        tagged, slot = self.cluster.connect(listener="redis_cluster"), wires[1]("CLUSTER", "KEYSLOT", "t")
        self.assertEqual(tagged.pipeline([["SELECT", 2], ["CLUSTER", "COUNTKEYSINSLOT", slot]])[1], 2)
        self.assertCountEqual(tagged("CLUSTER", "GETKEYSINSLOT", slot, 9), [b"{t}a", b"{t}b"])
        self.assertEqual(len(tagged("CLUSTER", "GETKEYSINSLOT", slot, 1)), 1)
        self.assertEqual(tagged("CLUSTER", "COUNTKEYSINSLOT", 16_384), "ERR Invalid slot")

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
        sentinels = [{"host": "127.0.0.1", "port": self.cluster.port(node, "sentinel")} for node in order]
        on_redis_port = [("127.0.0.1", self.cluster.port(node)) for node in order]
        masters = [{"host": "127.0.0.1", "port": self.cluster.port(node, "redis_cluster")} for node in order]
        ca = str(self.cluster.data / "certs/ca.pem")

        clients: dict[str, Any] = {}
        for protocol in (2, 3):
            options = {"password": self.cluster.token, "ssl": True, "ssl_ca_certs": ca, "protocol": protocol}
            addresses = on_redis_port if protocol == 2 else [tuple(at.values()) for at in sentinels]
            sentinel = redis.Sentinel(addresses, sentinel_kwargs=options, **options)
            clients[f"db1-{protocol}"] = sentinel.master_for("db1", db=1)
            clients[f"mymaster-{protocol}"] = sentinel.master_for("mymaster")
            # It learns the other nodes from the one that is lost.
            clients[f"cluster-{protocol}"] = redis.RedisCluster(**masters[0], **options)
        clients["replica"] = sentinel.slave_for("db1", db=1)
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
