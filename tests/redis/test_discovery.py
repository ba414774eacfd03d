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

    def address(self, node: int, listener: str = "redis") -> list[bytes]:
        return [b"127.0.0.1", b"%d" % self.cluster.port(node, listener)]

    def wait_for_master(self, wire: Wire, name: str = "db1") -> int:
        """Returns the node that leads the shard of that name, once `wire` names it."""
        leader = 0

        def is_named() -> bool:
            nonlocal leader
            leader = self.cluster.leader(self.home if name == "db1" else 0)
            return bool(wire("SENTINEL", "get-master-addr-by-name", name) == self.address(leader))

        wait_until(f"the master of {name}", is_named)
        return leader


class Replies(Base):
    def test_a_sentinel_names_the_leader_and_announces_the_next(self) -> None:
        self.settle()
        self.assertRegex(Wire(self.cluster.dial())("SENTINEL", "masters"), "^NOAUTH ")
        for node in NODES:
            wire = self.cluster.connect(node)
            self.wait_for_master(wire)
            for name in ("mymaster", "db0", "db01", "db2", "anything"):
                self.wait_for_master(wire, name)
            names = [master[1].decode() for master in wire("SENTINEL", "masters")]
            self.assertEqual(names, [*(f"db{n}" for n in range(16)), "mymaster"])
            wait_until("both other sentinels", lambda w=wire: len(w("SENTINEL", "sentinels", "db1")) == 2)  # type: ignore[misc]
            wait_until("both replicas", lambda w=wire: len(w("SENTINEL", "replicas", "db1")) == 2)  # type: ignore[misc]
            self.assertEqual(wire("ROLE")[0], b"master")
            self.assertRegex(wire("SENTINEL", "failover", "db1"), "^ERR unknown subcommand")
            self.assertRegex(wire("CLUSTER", "SLOTS"), "^ERR This instance has cluster support disabled")

        old = self.wait_for_master(wire)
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

        def lists_the_others() -> bool:
            leader = self.wait_for_master(guest)
            replicas = sorted([replica[3], replica[5]] for replica in guest("SENTINEL", "replicas", "db1"))
            return replicas == sorted(self.address(node, "redis_role") for node in NODES if node != leader)

        wait_until("both replicas", lists_the_others)

        def role(node: int, *command: str) -> bytes:
            info: bytes = self.cluster.connect(node).pipeline([["SELECT", 1], command])[1]
            return info.partition(b"role:")[2].split()[0]

        def has_one_primary() -> bool:
            return sorted(role(node, "INFO", "replication") for node in NODES) == [b"master", b"slave", b"slave"]

        wait_until("one primary", has_one_primary)
        self.assertEqual([role(node, "INFO") for node in NODES], [b"master"] * 3)
        reader = self.cluster.connect()
        self.assertEqual(reader.pipeline([["AUTH", "replica", self.cluster.token], ["ROLE"]])[1][0], b"slave")

        # The client may use any name, and hears nothing of the data.
        names = (b"own-name", b"mymaster", b"db0")

        def kill(is_master: bool) -> tuple[int, Wire]:
            """Kills the master of these names or a replica. Returns it, and a subscriber of another node."""
            guests = {node: Wire(self.cluster.dial(node, "sentinel")) for node in (1, 2)}
            master = [self.wait_for_master(wire, "own-name") for wire in guests.values()][-1]
            lost = master if is_master else master % 3 + 1
            subscriber = guests[2 if lost == 1 else 1]
            subscriber("PSUBSCRIBE", "*")
            self.assertEqual(self.cluster.connect()("PUBLISH", "news", "secret"), 0)
            self.cluster.signal(lost, signal.SIGKILL)
            return lost, subscriber

        lost, guest = kill(is_master=False)
        unreported = set(names)
        while unreported:
            channel, text = guest.read()[2:]
            words = text.split()
            if [channel, words[0], *words[2:4]] == [b"+sdown", b"slave", *self.address(lost, "redis_role")]:
                unreported.discard(words[5])
        self.cluster.restart_node(lost)
        self.settle()

        lost, guest = kill(is_master=True)
        awaited = {(channel, name) for channel in (b"+switch-master", b"+sdown") for name in names}
        while awaited:
            channel, text = guest.read()[2:]
            words = text.split()
            if channel == b"+switch-master" and words[1:3] == self.address(lost):
                self.assertIn(words[3:], [self.address(node) for node in NODES if node != lost])
                awaited.discard((channel, words[0]))
            # It is down as a replica after a short election, and as the master after a long one.
            elif words[0] == b"slave" and words[2:4] == self.address(lost, "redis_role"):
                awaited.discard((channel, words[5]))
            elif words[0] == b"master" and words[2:4] == self.address(lost):
                awaited.discard((channel, words[1]))

    def test_the_role_follows_from_the_port(self) -> None:
        self.settle()
        wires = {node: self.cluster.connect(node, listener="redis_role") for node in NODES}

        def replicas(master: int) -> list[list[bytes]]:
            return [[*self.address(node, "redis_role"), b"0"] for node in NODES if node != master]

        def role(node: int, master: int) -> list[Any]:
            if node == master:
                return [b"master", 0, replicas(master)]
            return [b"slave", b"127.0.0.1", self.cluster.port(master, "redis_role"), b"connected", 0]

        def reports(node: int, shard: int) -> tuple[int, list[Any]]:
            """The shard's leader, and a node's replies between two `ROLE` commands that both agree with it."""
            commands: list[Command] = [["ROLE"], ["HELLO", 2], ["INFO", "replication"], ["INFO"], ["ROLE"]]
            master, replies = 0, []

            def knows_the_leader() -> bool:
                nonlocal master, replies
                master, replies = self.cluster.leader(shard), wires[node].pipeline(commands)
                return bool(replies[0] == replies[-1] == role(node, master))

            wait_until("its role", knows_the_leader)
            return master, replies[1:-1]

        def check_roles(database: int, shard: int) -> int:
            """Checks what each node reports while it knows the shard's leader. Returns the last leader."""
            self.cluster.connect().pipeline([["SELECT", database], ["DEL", "n"]])
            for node, wire in wires.items():
                wire.pipeline([["AUTH", "replica", self.cluster.token], ["SELECT", database]])
                master, (hello, replication, info) = reports(node, shard)
                self.assertEqual(hello[11], b"master" if node == master else b"replica")
                self.assertIn(replication, info)
                self.assertIn(b"role:%s" % role(node, master)[0], info)
                listed = re.findall(rb"slave\d:ip=(.*),port=(\d+),state=online,offset=(0)", info)
                self.assertEqual([list(fields) for fields in listed], replicas(master) if node == master else [])
                self.assertEqual(wire("INCR", "n"), node)
                # No replica names the Redis port as its master.
                self.assertEqual(self.cluster.connect(node)("ROLE"), [b"master", 0, []])
            return master

        check_roles(0, 0)
        master = check_roles(1, self.home)

        # The majority may have another master.
        for node in set(NODES) - {master}:
            self.cluster.signal(node, signal.SIGKILL)
        wait_until("a link that is down", lambda: b"master_link_status:down" in wires[master]("INFO", "replication"))

    def test_a_sentinel_takes_what_libraries_send(self) -> None:
        guest = Wire(self.cluster.dial(1, "sentinel"))
        self.wait_for_master(guest)
        for mode in (["OPTIN"], ["BCAST", "PREFIX", "a"]):
            commands: list[Command] = [["CLIENT", "TRACKING", "OFF"], ["CLIENT", "TRACKING", "ON", *mode]]
            self.assertEqual(guest.pipeline(commands), ["OK", "OK"])
        guest("HELLO", 3)
        self.assertEqual([self.cluster.connect()("SET", "a", 1), guest("PING")], ["OK", "PONG"])
        wait_until("a quorum", lambda: re.match(r"OK \d usable", guest("SENTINEL", "ckquorum", "db1")))
        self.assertEqual(guest("SENTINEL", "is-master-down-by-addr", *self.address(1), 0, "*"), [0, b"*", 0])
        port = self.address(1, "sentinel")[1]
        self.assertEqual(guest("SENTINEL", "config", "get", "*-port"), ("%", [b"announce-port", port]))

        def has_the_master_first() -> bool:
            name, cached = guest("SENTINEL", "info-cache", "db1")
            return [name, cached[0][1].split()[2]] == [b"db1", b"role:master"]

        wait_until("the master's section", has_the_master_first)
        self.assertIn("CKQUORUM <name>", guest("SENTINEL", "help"))
        self.assertRegex(guest("SENTINEL", "ckquorum"), "wrong number")
        channels = [f"+event-{letter}" for letter in "abcdefghijklm"]
        guest.send([["SUBSCRIBE", *channels]])
        self.assertEqual([guest.read()[1][2] for _ in channels], list(range(1, 14)))

    def test_the_cluster_port_redirects_to_leaders_and_counts_its_own_keys(self) -> None:
        self.settle()
        wires = {node: self.cluster.connect(node, listener="redis_cluster") for node in NODES}
        ports = {node: self.cluster.port(node, "redis_cluster") for node in NODES}
        self.assertEqual(self.cluster.connect().pipeline([["SET", key, 0] for key in KEYS]), ["OK"] * len(KEYS))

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
        self.cluster.connect().pipeline([["SELECT", 2], ["MSET", "{t}a", 0, "{t}b", 0], ["SET", "other", 0]])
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
            self.assertEqual(wire("READONLY"), "OK")
            self.assertNotIsInstance(wire("EXISTS", "a"), Error)
            self.assertIn(b"cluster_enabled:1", wire("INFO", "cluster"))

        # A node that is listed as a replica answers as one.
        for node, wire in wires.items():
            self.assertEqual(wire.pipeline([["DBSIZE"], ["KEYS", "*"], ["SCAN", 0]]), [1, [b"a"], [b"0", [b"a"]]])
            if node != leader:
                self.assertEqual(wire("ROLE")[:3], [b"slave", b"127.0.0.1", ports[leader]])
        master_id, slot = wires[leader]("CLUSTER", "MYID"), wires[1]("CLUSTER", "KEYSLOT", "a")
        listed = [line for line in wires[1]("CLUSTER", "NODES").splitlines() if b"slave" in line]
        self.assertEqual([wires[1]("CLUSTER", "REPLICAS", master_id), len(listed)], [listed, 2])
        self.assertRegex(wires[1]("CLUSTER", "REPLICAS", listed[0].split()[0]), "not a master")
        self.assertRegex(wires[1]("CLUSTER", "COUNT-FAILURE-REPORTS", "nobody"), "^ERR Unknown node")
        self.assertEqual(len({wire("CLUSTER", "MYSHARDID") for wire in wires.values()}), 1)
        fullest = wires[leader]("CLUSTER", "SLOT-STATS", "ORDERBY", "key-count", "LIMIT", 2)
        self.assertEqual(fullest, [[slot, [b"key-count", 1]], [0, [b"key-count", 0]]])
        self.assertEqual(wires[leader]("CLUSTER", "SLOT-STATS", "SLOTSRANGE", slot, slot), fullest[:1])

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
