"""What clients are told of the changes of keys: keyspace events and invalidations, beside those of Valkey."""

import signal
import unittest
import urllib.request
from collections.abc import Callable, Iterable
from typing import Any, ClassVar

from harness import Cluster, Command, Error, Valkey, Wire, wait_until
from test_pubsub import NODES, STALL_TOLERANT, drain, drain_pattern, started, subscribed, wait_until_connected

EVERYTHING = (">", [b"invalidate", ("_", "")])

# The lifetime of a key or field that a test must read before it expires. It is far longer than a stall of the machine.
LIFETIME_MS = 5_000

WRITES = """
    SET s 1 | SET s 2 EX 900 | SETNX s 3 | INCR s | DECRBY s 2 | INCRBYFLOAT s 0.5 | APPEND s 0 | SETRANGE s 0 7
    PERSIST s | PERSIST s | EXPIRE s 900 | GETEX s PERSIST | GETSET s 1 | SETBIT s 1 1 | RENAME s t | COPY t s
    MSET a 1 b 2 | GETDEL a | DEL a b | UNLINK t | HSET h a 1 b 2 | HINCRBY h a 1 | HDEL h a | HDEL h none
    EXPIRE h 900 | HDEL h b | RPUSH l a b c d | LSET l 0 x | LMOVE l m LEFT RIGHT | LMPOP 2 none l RIGHT | BLPOP l 1
    LTRIM l 1 0 | SADD u a b | SADD u a | SMOVE u v a | SUNIONSTORE w u v | SINTERSTORE w u v | SPOP u
    ZADD z 1 a 2 b | ZADD z INCR 1 a | ZPOPMIN z | ZREM z b | XADD x 1 a 1 | XGROUP CREATE x g 0
    XREADGROUP GROUP g c STREAMS x > | XACK x g 1 | XADD x MAXLEN 1 2 a 1 | MULTI | INCR n | RPUSH m b | DEL n | EXEC
    HSET h a 1 b 2 c 3 d 4 | HEXPIRE h 900 FIELDS 2 a b | HEXPIRE h 900 NX FIELDS 1 a | HPERSIST h FIELDS 1 a
    HPERSIST h FIELDS 1 a | HGETEX h EX 900 FIELDS 1 a | HGETEX h PERSIST FIELDS 1 a | HGETEX h FIELDS 1 a
    HSETEX h EX 900 FIELDS 1 e 5 | HSETEX h KEEPTTL FIELDS 1 e 6 | HGETDEL h FIELDS 2 a e | HGETEX h PXAT 1 FIELDS 1 b
    HEXPIRE h 0 FIELDS 2 c d
    EVAL redis.call('set','e',1,'px',900000)redis.call('hset','f','a',1) 0 | SET end 1
"""


def invalidation(*keys: str) -> tuple[str, list[Any]]:
    return (">", [b"invalidate", [key.encode() for key in keys]])


class Base(unittest.TestCase):
    cluster: ClassVar[Cluster]

    def tracking(self, *options: str | int, node: int = 1, token: str | None = None, port: str = "redis") -> Wire:
        wire = self.cluster.connect(node, token, port)
        self.assertEqual(wire.pipeline([["HELLO", 3], ["CLIENT", "TRACKING", "ON", *options]])[1], "OK")
        return wire

    def put(self, key: str) -> None:
        """Writes a key through HTTP."""
        url, headers = f"{self.cluster.nodes[3]['http']}/v1/kv/{key}", {"Authorization": f"Bearer {self.cluster.token}"}
        urllib.request.urlopen(urllib.request.Request(url, b"1", headers, method="PUT")).close()


class Changes(Base):
    @classmethod
    def setUpClass(cls) -> None:
        # A replica that waits a second for its disk closes its subscribers, so these nodes have none.
        cls.cluster = started("--cores", "2", "--durability", "memory")
        cls.addClassCleanup(cls.cluster.stop)
        for database in ("1", "4"):
            cls.cluster.run("database", "set", database, "--unsharded")

    def setUp(self) -> None:
        """Waits until all replicas have applied the writes of earlier tests, whose events would reach this one."""

        def is_applied() -> bool:
            indexes = [{replica["applied"] for replica in shard["replicas"]} for shard in self.cluster.shards()]
            return bool(indexes) and all(len(applied) == 1 for applied in indexes)

        wait_until_connected(self.cluster)
        wait_until("the replicas", is_applied)

    def set_flags(self, flags: str) -> None:
        """Sets the flags for one test. `CONFIG SET`, unlike the command line, returns when all cores apply them."""

        def configure(value: str) -> None:
            self.assertEqual(self.cluster.connect(3)("CONFIG", "SET", "notify-keyspace-events", value), "OK")

        configure(flags)
        self.addCleanup(configure, "")

    def test_events_are_those_of_valkey(self) -> None:
        valkey, seen = Valkey(), []
        self.addCleanup(valkey.stop)
        valkey.connect()("CONFIG", "SET", "notify-keyspace-events", "KA")
        self.set_flags("KA")
        commands: list[Command] = [step.split() for step in WRITES.strip().replace("\n", "|").split("|")]
        for connect in (lambda _: valkey.connect(), self.cluster.connect):
            wire, events = connect(1), []
            wire("SELECT", 1)
            listener = subscribed(connect(2), "__keyspace@1__:*", command="PSUBSCRIBE")
            for is_pipelined in (False, True):
                replies = wire.pipeline(commands) if is_pipelined else [wire(*command) for command in commands]
                self.assertFalse([reply for reply in replies if isinstance(reply, Error)])
                wire("DEL", "s", "m", "v", "x", "e", "f", "end")
                while (event := listener.read()[2:]) != [b"__keyspace@1__:end", b"del"]:
                    events.append(event)
            seen.append(events)
        self.assertEqual(seen[1], seen[0])

    def test_events_are_set_for_the_cluster_and_obey_grants(self) -> None:
        token, wire = self.cluster.tenant("own", "watch:own:"), self.cluster.connect()
        events = subscribed(self.cluster.connect(2), "__keyevent@*__:*", command="PSUBSCRIBE")
        own = self.cluster.connect(2, token)
        self.assertRegex(own("CONFIG", "SET", "notify-keyspace-events", "Kg"), "^NOPERM ")
        self.assertRegex(wire("CONFIG", "SET", "notify-keyspace-events", "all"), "Invalid event class")
        self.set_flags("KEA")
        self.assertEqual(own("CONFIG", "SET", "notify-keyspace-events", "AKE"), "OK")
        self.assertRegex(own("SUBSCRIBE", "__keyevent@0__:set"), "^NOPERM ")
        subscribed(own, "__keyspace@0__:own:*", command="PSUBSCRIBE")
        self.put("other")
        self.assertEqual(events.read()[2:], [b"__keyevent@0__:set", b"other"])
        wire.pipeline([["SELECT", 3], ["SET", "own:b", 1, "PX", 50]])
        self.assertEqual([events.read()[2][15:] for _ in range(3)], [b"set", b"expire", b"expired"])
        wire.pipeline([["SELECT", 0], ["INCR", "own:a"]])
        self.assertEqual([own.read()[2:], drain(own)], [[b"__keyspace@0__:own:a", b"incrby"], []])

    def test_a_star_gets_the_events_of_the_keys_that_it_may_watch(self) -> None:
        self.set_flags("E$")
        own = subscribed(
            self.cluster.connect(2, self.cluster.tenant("star", "watch:{s}own")), "*", command="PSUBSCRIBE"
        )
        self.cluster.connect()("MSET", "{s}other", 1, "{s}own", 1)
        got: list[Any] = []

        def has_event() -> bool:
            got.extend(drain_pattern(own))
            return bool(got)

        wait_until("the event", has_event)
        self.assertEqual([event[2:] for event in got + drain_pattern(own)], [[b"__keyevent@0__:set", b"{s}own"]])

    def test_a_redirect_that_breaks_after_a_write_and_a_read_is_reported(self) -> None:
        target, writer = self.cluster.connect(), self.cluster.connect(2)
        number = target("CLIENT", "ID")
        subscribed(target, "__redis__:invalidate")
        reader = self.tracking("REDIRECT", number)
        writer("SET", "redirected", 1)
        self.assertEqual([reader("GET", "redirected"), drain(target), target("QUIT")], [b"1", [], "OK"])
        writer("SET", "redirected", 2)
        self.assertEqual(reader.read(), (">", [b"tracking-redir-broken", number]))

    def test_cluster_clients_get_each_event_from_one_master(self) -> None:
        self.set_flags("E$")
        wires = {node: self.cluster.connect(node, listener="redis_cluster") for node in NODES}
        keys, got = [b"event:%d" % n for n in range(30)], {node: list[bytes]() for node in NODES}
        shards = [wires[1]("CLUSTER", "KEYSLOT", key) * 3 // 16_384 for key in keys]
        settled: list[tuple[int, int]] = []

        # A former master announces a shard's events for another second, and redirects its keys only after that.
        def is_settled() -> bool:
            settled[:] = self.cluster.leaderships()
            return all(
                [isinstance(reply, int) for reply in wire.pipeline([["EXISTS", key] for key in keys])]
                == [settled[shard][0] == node for shard in shards]
                for node, wire in wires.items()
            )

        wait_until("every node to redirect to the leaders", is_settled)
        masters = {leader for leader, _ in settled}
        for wire in wires.values():
            subscribed(wire, "__keyevent@0__:set")
        self.cluster.connect().pipeline([["SET", key, 1] for key in keys])

        def received(nodes: Iterable[int]) -> list[bytes]:
            for node, wire in wires.items():
                got[node] += [message[2] for message in drain(wire)]
            return [*got[node] for node in nodes]

        def has_new_term() -> bool:
            return self.cluster.leaderships() != settled

        # No event is lost in any case. Only a change of leader may repeat one, or move it to another node.
        wait_until("the events", lambda: set(received(NODES)) >= set(keys))
        wait_until("the masters' events", lambda: len(received(masters)) >= len(keys) or has_new_term())
        of_masters = received(masters)
        self.assertEqual(set(received(NODES)), set(keys))
        if not has_new_term():
            self.assertCountEqual(of_masters, keys, (settled, got))

    def test_a_listed_replica_has_the_events_of_its_master(self) -> None:
        self.set_flags("E$")
        wires = [subscribed(self.cluster.connect(n, listener="redis_cluster"), "__keyevent@4__:set") for n in NODES]
        self.cluster.connect().pipeline([["SELECT", 4], ["SET", "everywhere", 1]])
        self.assertEqual([wire.read()[2] for wire in wires], [b"everywhere"] * 3)

    def test_flags_that_were_just_cleared_are_set_again(self) -> None:
        self.set_flags("gE")
        for wire in [self.cluster.connect(node) for node in NODES]:
            self.cluster.run("cluster", "config", "set", "notify_keyspace_events", "")
            self.assertEqual(wire("CONFIG", "SET", "notify-keyspace-events", "gE"), "OK")
            # Any node may answer, from its own records. One that knows a later token has both changes.
            self.cluster.tenant("later", "read")
            self.assertEqual(self.cluster.run("cluster", "config", "get", "notify_keyspace_events").split()[1:], ["gE"])

    def test_an_application_only_adds_events(self) -> None:
        self.set_flags("Eg")
        application = self.cluster.connect(2, self.cluster.tenant("application", "read,write,watch"))
        narrow = self.cluster.connect(1, self.cluster.tenant("narrow", "read,write,watch@0"))
        name = "notify-keyspace-events"
        for wire, flags, after in ((narrow, "E", b"gE"), (application, "Ex", b"gxE"), (application, "", b"gxE")):
            self.assertEqual([wire("CONFIG", "SET", name, flags), narrow("CONFIG", "GET", name)[1]], ["OK", after])
        self.assertRegex(narrow("CONFIG", "SET", name, "K"), "^NOPERM ")

    def test_any_change_invalidates_once(self) -> None:
        reader, writer = self.tracking(), self.cluster.connect(2)
        changes: list[tuple[Command, Callable[[], object]]] = [
            (["GET", "a"], lambda: self.put("a")),
            (["MGET", "b", "unchanged"], lambda: writer.pipeline([["SET", "b", 1], ["SET", "b", 2]])),
            (["HGETALL", "h"], lambda: writer("HSET", "h", "a", 1)),
            (["HGET", "h", "a"], lambda: writer("HSET", "h", "a", 2)),
            (["EXISTS", "h"], lambda: writer("PEXPIRE", "h", 300)),
            (["TTL", "a"], lambda: writer("FLUSHDB")),
        ]
        for read, change in changes:
            self.assertNotIsInstance(reader(*read), Error)
            change()
            self.assertEqual(reader.read(), invalidation(str(read[1])))
        reader.pipeline([["SELECT", 2], ["SET", "short", 1, "PX", LIFETIME_MS]])
        self.assertEqual(reader("GET", "short"), b"1")
        self.assertEqual([reader.read(), reader("EXISTS", "short")], [invalidation("short"), 0])
        # Its own write is announced with the reply.
        reader("GET", "mine")
        self.assertEqual([reader("SET", "mine", 1), *drain(reader)], ["OK", invalidation("mine")])

    def test_the_expiry_of_a_field_is_announced_invalidates_and_aborts_a_block(self) -> None:
        self.set_flags("Kgh")
        wire, reader = self.cluster.connect(), self.tracking(node=3)
        events = subscribed(self.cluster.connect(2), "__keyspace@0__:fields")
        wire("HSETEX", "fields", "EX", 900, "FIELDS", 1, "last", 1)
        wire("HSETEX", "fields", "PX", LIFETIME_MS, "FIELDS", 1, "first", 1)
        self.assertEqual([wire("WATCH", "fields"), reader("HLEN", "fields")], ["OK", 2])
        self.assertEqual(reader.read(), invalidation("fields"))
        self.assertEqual(wire.pipeline([["MULTI"], ["HLEN", "fields"], ["EXEC"]])[-1], ("*", "-1"))
        # Fields that are removed together share an event, so this one gets its time after the other has gone.
        self.assertEqual(wire("HPEXPIRE", "fields", 50, "FIELDS", 1, "last"), [1])
        expected = [b"hset", b"hexpire", b"hset", b"hexpire", b"hexpired", b"hexpire", b"hexpired", b"del"]
        self.assertEqual([events.read()[2] for _ in expected], expected)

    def test_no_old_value_comes_after_its_invalidation(self) -> None:
        reader, writer = self.tracking(), self.cluster.connect(2)
        for n in range(30):
            writer.send([["SET", "price", n]])
            reader.send([["GET", "price"]] * 3)
            writer.read()
            cached = drain(reader)[-1]
            # A cache with an old value would wait here for ever.
            while cached != b"%d" % n:
                if isinstance(cached, tuple) and cached[0] == ">":
                    reader.send([["GET", "price"]])
                cached = reader.read()
            drain(reader)

    def test_modes_choose_the_keys(self) -> None:
        writer, keys = self.cluster.connect(2), ["{m}no", "{m}yes"]
        opt_in, opt_out, no_loop = self.tracking("OPTIN"), self.tracking("OPTOUT"), self.tracking("NOLOOP")
        by_prefix = self.tracking("BCAST", "PREFIX", "{m}y")
        opt_in.pipeline([["GET", keys[0]], ["CLIENT", "CACHING", "YES"], ["MULTI"], ["GET", keys[1]], ["EXEC"]])
        opt_out.pipeline([["CLIENT", "CACHING", "NO"], ["GET", keys[0]], ["GET", keys[1]]])
        no_loop("MGET", *keys)
        no_loop("SET", keys[0], 1)
        writer("SET", keys[1], 1)
        for wire in (opt_in, opt_out, no_loop, by_prefix):
            self.assertEqual([wire.read(), drain(wire)], [invalidation(keys[1]), []])

    def test_invalidations_are_redirected_to_the_same_identity(self) -> None:
        token, target = self.cluster.tenant("reader", "read:open:"), self.cluster.connect()
        number = target("CLIENT", "ID")
        subscribed(target, "__redis__:invalidate")
        stranger = self.tracking(token=token)
        self.assertRegex(stranger("CLIENT", "TRACKING", "ON", "REDIRECT", number), "does not exist")
        self.assertRegex(self.cluster.connect(1, token)("CLIENT", "TRACKING", "ON", "BCAST"), "^NOPERM ")
        self.assertRegex(stranger("GET", "{r}secret"), "^NOPERM ")
        readers = [self.tracking("REDIRECT", number) for _ in range(4)]
        self.assertEqual(readers[0]("CLIENT", "GETREDIR"), number)
        for reader in readers:
            reader("MGET", "{r}secret", "{r}later")
        self.cluster.connect(2)("SET", "{r}secret", 1)
        self.assertEqual([target.read() for _ in readers], [[b"message", b"__redis__:invalidate", [b"{r}secret"]]] * 4)
        self.assertEqual(drain(stranger), [])
        self.cluster.connect()("CLIENT", "KILL", "ID", number)
        self.cluster.connect(2)("SET", "{r}later", 1)
        self.assertEqual(readers[0].read(), (">", [b"tracking-redir-broken", number]))

    def test_tracking_is_switched_as_in_valkey(self) -> None:
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        wires = [valkey.connect(), self.cluster.connect()]
        steps = """
            TRACKINGINFO | GETREDIR | CACHING yes | TRACKING | TRACKING maybe | TRACKING on PREFIX a | TRACKING on x
            TRACKING on OPTIN OPTOUT | TRACKING on BCAST OPTIN | TRACKING on REDIRECT 987654 | TRACKING on OPTIN NOLOOP
            CACHING no | CACHING yes | TRACKINGINFO | GETREDIR | TRACKING on OPTOUT | TRACKING on BCAST | TRACKING off
            TRACKING on BCAST PREFIX a PREFIX ab | TRACKING on BCAST PREFIX a | TRACKING on BCAST PREFIX b
            TRACKINGINFO | TRACKING on | TRACKING off | TRACKINGINFO | UNBLOCK 987654 | UNBLOCK 1 soon | REPLY maybe
        """
        for step in steps.strip().replace("\n", "|").split("|"):
            replies = [wire("CLIENT", *step.split()) for wire in wires]
            theirs, ours = (reply[:12] if isinstance(reply, Error) else reply for reply in replies)
            self.assertEqual(theirs, ours, step)


class Failures(Base):
    def test_keys_of_other_nodes_are_cached_until_a_node_fails(self) -> None:
        Failures.cluster = Cluster("--nodes", "4", "--shards", "4", env=STALL_TOLERANT)
        self.addCleanup(self.cluster.stop)
        keys, wire = [f"key:{n}" for n in range(24)], self.cluster.connect()

        def count_uncached(reader: Wire) -> int:
            # Invalidations follow the replies to all commands that arrive together, so the PING waits for this one.
            reader("MGET", *keys)
            return sum(reply[1][0] == b"invalidate" for reply in drain(reader))

        # Each node lacks a replica of one shard.
        wait_until("all four shards", lambda: count_uncached(self.tracking()) == 0)
        wait_until("tracking by prefix", lambda: not isinstance(wire("CLIENT", "TRACKING", "ON", "BCAST"), Error))
        reader = self.tracking()
        count_uncached(reader)
        self.cluster.signal(2, signal.SIGKILL)
        self.assertEqual(reader.read(), EVERYTHING)
