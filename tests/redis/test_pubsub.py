"""Publish and subscribe: the replies of Valkey, and what holds across cores, nodes and failures."""

import re
import signal
import socket
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import redis

from harness import TIMEOUT, Cluster, Command, Error, Valkey, Wire, wait_until

NODES = (1, 2, 3)

# A node that seems lost closes all subscribers and flushes all clients' caches, and one that reports a command late
# causes an extra keyspace event. By default a stall of half a second does both, which a busy machine can cause.
# A node that stops in order seems lost too, if its drain ends before the others have confirmed its stop.
STALL_TOLERANT = {"GENERATION_LIMITS_PEER_TIMEOUT": "4s", "GENERATION_LIMITS_DRAIN": "2s"}


def subscribed(wire: Wire, *names: str, command: str = "SUBSCRIBE") -> Wire:
    wire.send([[command, *names]])
    for name in names:
        reply = wire.read()
        assert reply[:2] == [command.lower().encode(), name.encode()], reply
    return wire


def drain(wire: Wire) -> list[Any]:
    """What comes before the reply to a new `PING`."""
    wire.send([["PING", "end"]])
    replies = []
    while (reply := wire.read()) not in (b"end", [b"pong", b"end"]):
        replies.append(Error(reply.split()[0]) if isinstance(reply, Error) else reply)
    return replies


def drain_pattern(wire: Wire) -> list[Any]:
    """Like `drain`, without the Sentinel events that patterns such as `*` get whenever a leader changes."""
    return [message for message in drain(wire) if not re.fullmatch(rb"[-+][-a-z]+", message[2])]


def started(*options: str) -> Cluster:
    """Starts three nodes for tests that keep subscribers or tracking clients."""
    cluster = Cluster("--nodes", "3", "--shards", "3", *options, env=STALL_TOLERANT)
    wait_until_connected(cluster)
    return cluster


def wait_until_connected(cluster: Cluster) -> None:
    """Waits until the nodes reach each other and have reported missed messages, which would close new subscribers."""

    def is_connected(node: int) -> bool:
        wire = cluster.connect(node)
        others = wire("SENTINEL", "sentinels", "db0")
        return isinstance(others, list) and len(others) == 2 and wire("PUBLISH", "ready", "") == 0

    wait_until("connected nodes", lambda: all(map(is_connected, NODES)))


class Messages(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = started("--cores", "2")
        cls.addClassCleanup(cls.cluster.stop)
        cls.cluster.run("database", "set", "1", "--unsharded", "--reads", "session")

    def setUp(self) -> None:
        wire = self.cluster.connect()
        questions: list[Command] = [["PUBSUB", "CHANNELS"], ["PUBSUB", "SHARDCHANNELS"], ["PUBSUB", "NUMPAT"]]
        wait_until("earlier subscribers to leave", lambda: wire.pipeline(questions) == [[], [], 0])
        wait_until_connected(self.cluster)

    def test_replies_are_those_of_valkey(self) -> None:
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        steps = """
            0 UNSUBSCRIBE | 0 SUNSUBSCRIBE | 0 PUNSUBSCRIBE a | 0 SUBSCRIBE a b a | 1 PSUBSCRIBE a* [ab] | 1 SUBSCRIBE a
            0 SSUBSCRIBE a | 0 GET k | 0 PING | 0 SUBSCRIBE | 2 PUBLISH b one | 2 PUBLISH ab two | 2 SPUBLISH a three
            1 PUNSUBSCRIBE [ab] | 2 PUBLISH a four | 2 PUBLISH nobody five | 2 PUBLISH a | 2 PUBSUB CHANNELS a*
            2 PUBSUB NUMSUB a b c a | 2 PUBSUB NUMSUB | 2 PUBSUB NUMPAT | 2 PUBSUB SHARDCHANNELS
            2 PUBSUB SHARDNUMSUB a b | 2 PUBSUB NUMPAT a | 2 MULTI | 2 SET k v | 2 PUBLISH a six | 2 GET k
            2 PUBLISH b seven | 2 EXEC | 2 MULTI | 2 PUBLISH a never | 2 DISCARD | 2 MULTI | 2 PUBLISH b alone | 2 EXEC
            2 EVAL redis.call('publish','a','eight') 0 | 0 UNSUBSCRIBE b | 0 UNSUBSCRIBE | 0 SUNSUBSCRIBE | 0 GET k
            1 PUNSUBSCRIBE | 2 PUBLISH a nine | 1 UNSUBSCRIBE a | 2 PUBSUB CHANNELS | 2 DEL k
        """
        for protocol in (2, 3):
            sides = [[valkey.connect() for _ in NODES], [self.cluster.connect(node) for node in NODES]]
            for wire in (*sides[0], *sides[1]):
                wire("HELLO", protocol)
            for step in steps.strip().replace("\n", "|").split("|"):
                number, *command = step.split()
                seen = []
                for wires in sides:
                    wires[int(number)].send([command])
                    first = wires[2].read() if number == "2" else drain(wires[int(number)])
                    seen.append([first.split()[0] if isinstance(first, Error) else first, *map(drain, wires[:2])])
                self.assertEqual(seen[1], seen[0], f"RESP{protocol}: {step}")

    def test_every_subscriber_gets_each_publishers_messages_once_and_in_order(self) -> None:
        count, channels = 600, [f"channel:{n}" for n in range(5)]
        wires = [subscribed(self.cluster.connect(node), *channels) for node in NODES * 3]

        def publish(node: int) -> None:
            commands: list[Command] = []
            for n in range(count):
                # Long messages travel on another lane between nodes.
                words = [channels[n % 5], f"{node} {n} " + "x" * (9_000 if n % 50 == 0 else 0)]
                script = "redis.call('publish', unpack(ARGV)) return 9"
                commands.append(["EVAL", script, 1, f"key:{n}", *words] if n % 7 == 0 else ["PUBLISH", *words])
            self.assertEqual(self.cluster.connect(node).pipeline(commands), [len(wires)] * count)

        with ThreadPoolExecutor() as pool:
            list(pool.map(publish, NODES))
        for wire in wires:
            got = [tuple(map(int, message[2].split()[:2])) for message in drain(wire)]
            for node in NODES:
                self.assertEqual([n for sender, n in got if sender == node], list(range(count)))

    def test_a_subscriber_reads_what_was_written_before_its_message(self) -> None:
        script = "redis.call('publish', 'changed', ARGV[1]) redis.call('set', 'k', ARGV[1])"
        for node in NODES:
            writer, reader = self.cluster.connect(node), self.cluster.connect(node % 3 + 1)
            listener = subscribed(self.cluster.connect(node % 3 + 1), "changed")
            self.assertEqual([writer("SELECT", 1), reader("SELECT", 1)], ["OK", "OK"])
            for n in range(30):
                forms: list[list[Command]] = [
                    [["MULTI"], ["PUBLISH", "changed", n], ["SET", "k", n], ["EXEC"]],
                    [["EVAL", script, 0, n]],
                    [["SET", "k", n], ["PUBLISH", "changed", n]],
                ]
                writer.send(forms[n % 3])
                self.assertEqual([listener.read()[2], reader("GET", "k")], [b"%d" % n] * 2)
                drain(writer)

    def test_what_is_not_committed_publishes_nothing(self) -> None:
        listener, wire = subscribed(self.cluster.connect(2), "news"), self.cluster.connect()
        wire("WATCH", "k")
        self.cluster.connect()("SET", "k", "changed")
        self.assertEqual(wire.pipeline([["MULTI"], ["PUBLISH", "news", 1], ["EXEC"]])[-1], ("*", "-1"))
        publish = "redis.call('publish', 'news', 2) "
        self.assertRegex(wire("EVAL", publish + "redis.call('get', 'other')", 1, "k"), "^CROSSSLOT ")
        replies: list[str] = []

        # This script runs for seconds. If changes of leader keep interrupting it, the node asks the client to resend.
        def is_executed() -> bool:
            replies.append(wire("EVAL", f"while true do {publish} end", 1, "k"))
            return not replies[-1].startswith("TRYAGAIN ")

        wait_until("the endless script to be stopped", is_executed)
        self.assertRegex(replies[-1], "has changed nothing")
        self.assertRegex(wire("EVAL_RO", publish, 1, "k"), "read-only")
        self.assertEqual(drain(listener), [])
        # This one starts again at its key's leader, and keeps its writes in spite of its error.
        self.assertRegex(wire("EVAL", publish + "redis.call('del', 'k') error('late')", 0), "late")
        self.assertEqual(drain(listener), [[b"message", b"news", b"2"]])

    def test_channels_are_under_the_access_policy(self) -> None:
        token = self.cluster.tenant("chat", "write,watch@2:chat:", "write@2:feed:")
        admin, wire = self.cluster.connect(), self.cluster.connect(2, token)
        listener = subscribed(self.cluster.connect(3, token), "chat:*", command="PSUBSCRIBE")
        other = subscribed(self.cluster.connect(), "secret", "feed:1")
        for line in ("SUBSCRIBE chat:1 secret", "PSUBSCRIBE chat*", "SSUBSCRIBE feed:1", "PUBLISH chat:1 in-0"):
            self.assertRegex(wire(*line.split()), "^NOPERM token/chat-[0-9]+ may not ")
        wire("SELECT", 2)
        self.assertRegex(wire("EVAL", "redis.call('publish', 'secret', 1)", 1, "chat:k"), "^NOPERM ")
        block: list[Command] = [["MULTI"], ["PUBLISH", "chat:1", 0], ["PUBLISH", "secret", 0], ["EXEC"]]
        self.assertRegex(wire.pipeline(block)[-1], "^NOPERM ")
        self.assertRegex(admin("PUBLISH", "+switch-master", "db1 a 1 b 2"), "reserved")
        self.assertEqual([wire("PUBSUB", "CHANNELS"), wire("PUBSUB", "NUMSUB", "secret")], [[], [b"secret", 0]])
        # Its grants are for database 2.
        self.assertEqual([admin("PUBLISH", "chat:1", "in-0"), wire("PUBLISH", "chat:1", "in-2")], [0, 1])
        self.assertEqual([wire("PUBLISH", "feed:1", "up"), len(drain(other))], [1, 1])
        self.assertEqual(drain(listener), [[b"pmessage", b"chat:*", b"chat:1", b"in-2"]])

        changing = self.cluster.connect()
        changing.pipeline([["HELLO", 3], ["SUBSCRIBE", "secret"]])
        self.assertEqual([changing("AUTH", token), changing.rest()], ["OK", b""])
        self.cluster.run("access", "role", "set", "chat", "--grant", "write:chat:")
        self.assertEqual(listener.rest(), b"")

    def test_a_confirmed_subscription_gets_what_it_may(self) -> None:
        token, wire = self.cluster.tenant("app", "watch:app/", "watch:+1"), self.cluster.connect()
        everything, signs = (subscribed(self.cluster.connect(2, token), p, command="PSUBSCRIBE") for p in ("*", "+*"))
        phones = subscribed(self.cluster.connect(3), "+*", command="PSUBSCRIBE")
        channels = ["app/news", "secret", "+15550100", "+44"]
        self.assertEqual([wire("PUBLISH", channel, "") for channel in channels], [1, 0, 3, 1])
        got = [[message[2].decode() for message in drain_pattern(one)] for one in (everything, signs, phones)]
        self.assertEqual(got, [["app/news", "+15550100"], ["+15550100"], ["+15550100", "+44"]])

    def test_one_identity_uses_up_no_limit_of_another(self) -> None:
        token = self.cluster.tenant("small", "watch:small:")
        small = subscribed(self.cluster.connect(token=token), "small:a")
        many = [subscribed(self.cluster.connect(), *(f"{n}:{k:01000}" for k in range(1_100))) for n in range(9)]
        self.assertRegex(self.cluster.connect()("PUBSUB", "CHANNELS"), "too many channels")
        self.assertEqual(self.cluster.connect(2, token)("PUBSUB", "CHANNELS"), [b"small:a"])
        del many

        # No literal rules these patterns out, and together they exceed an identity's steps for a long channel.
        costly = subscribed(self.cluster.connect(), *(f"*[a][{n}]*" for n in range(2_000)), command="PSUBSCRIBE")
        cheap = subscribed(self.cluster.connect(token=token), "small:*b*", command="PSUBSCRIBE")
        script = "for n = 1, 600 do redis.call('publish', ARGV[1], n) end"
        self.cluster.connect(2)("EVAL", script, 0, "small:" + "b" * 1_000)
        self.assertEqual([int(message[3]) for message in drain(cheap)], list(range(1, 601)))
        self.assertEqual([costly.rest(), drain(small)], [b"", []])

    def test_a_script_gets_the_counts_of_its_messages(self) -> None:
        wires = [subscribed(self.cluster.connect(node), "all", f"only:{node}") for node in NODES]
        script = """
            local counts = {redis.call('incr', KEYS[1])}
            for n, channel in ipairs(ARGV) do counts[n + 1] = redis.call('publish', channel, '') end
            counts[#counts + 1] = redis.call('publish', 'only:' .. counts[2], '')
            return counts"""
        wire, call = self.cluster.connect(2), ["EVAL", script, "1", "runs", "all", "nobody"]
        replies = wire.pipeline([["DEL", "runs"], call, call, ["MULTI"], call, ["EXEC"]])
        self.assertEqual([replies[1], replies[2], *replies[-1]], [[run, 3, 0, 1] for run in (1, 2, 3)])
        self.assertEqual([len(drain(wire)) for wire in wires], [3, 3, 6])

    def test_an_own_message_follows_its_reply(self) -> None:
        wire, message = self.cluster.connect(), (">", [b"message", b"own", b"text"])
        wire.pipeline([["HELLO", 3], ["SUBSCRIBE", "own"]])
        self.assertEqual([wire("PUBLISH", "own", "text"), wire.read()], [1, message])
        self.assertEqual([wire("EVAL", "return redis.call('publish', 'own', 'text')", 0), wire.read()], [1, message])
        block: list[Command] = [["MULTI"], ["PUBLISH", "own", "text"], ["SELECT", 2], ["EXEC"]]
        self.assertEqual([wire.pipeline(block)[-1], wire.read()], [[1, "OK"], message])
        self.assertIn(b" db=2 ", wire("CLIENT", "INFO")[1])

    def test_replies_are_switched_off_but_messages_are_not(self) -> None:
        wire = self.cluster.connect()
        wire.pipeline([["HELLO", 3], ["SUBSCRIBE", "own"], ["DEL", "hits"], ["DEL", "long"]])
        wire.pipeline([["RPUSH", "long", *[b"x" * 4_000] * 100]] * 3)
        wire.send([["CLIENT", "REPLY", "OFF"], ["INCR", "hits"], ["NOSUCH"], ["LRANGE", "long", 0, -1]])
        wire.send([["MGET", "a", "b"], ["PUBLISH", "own", "text"], ["CLIENT", "REPLY", "SKIP"], ["INCR", "hits"]])
        wire.send([["CLIENT", "REPLY", "ON"], ["CLIENT", "REPLY", "SKIP"], ["INCR", "hits"], ["INCR", "hits"]])
        self.assertEqual(drain(wire), [(">", [b"message", b"own", b"text"]), "OK", 4])

    def test_clients_of_all_nodes_are_listed_and_unblocked(self) -> None:
        token, stranger = self.cluster.tenant("worker", "read,write"), self.cluster.tenant("stranger", "read")
        workers, control = [self.cluster.connect(node, token) for node in NODES], self.cluster.connect(token=token)
        ids = [worker("CLIENT", "ID") for worker in workers]
        self.assertEqual([len(set(ids)), control("CLIENT", "UNBLOCK", ids[1])], [3, 0])
        for worker in workers:
            worker.send([["BRPOP", "no-jobs", 0]])
        wait_until("three waits", lambda: control("CLIENT", "LIST").count(b" flags=b ") == 3)
        self.assertEqual(self.cluster.connect(2, token, "redis_cluster")("CLIENT", "LIST").count(b" flags=b "), 1)
        self.assertEqual(self.cluster.connect(token=stranger)("CLIENT", "UNBLOCK", ids[0]), 0)
        self.assertEqual([control("CLIENT", "UNBLOCK", ids[0]), workers[0].read()], [1, ("*", "-1")])
        self.assertEqual([control("CLIENT", "UNBLOCK", ids[1], "ERROR"), workers[1].read()[:9]], [1, "UNBLOCKED"])
        self.assertEqual([self.cluster.connect()("CLIENT", "KILL", "ID", ids[2]), workers[2].rest()], [1, b""])

    def test_while_another_node_restarts_in_order_a_subscriber_stays(self) -> None:
        wires = [subscribed(self.cluster.connect(), "news") for _ in range(4)]
        self.assertEqual(self.cluster.connect(3)("PUBLISH", "news", "before"), 4)
        self.cluster.restart(3)
        wait_until("node 3", lambda: len(self.cluster.connect()("SENTINEL", "sentinels", "db0")) == 2)
        self.assertEqual(self.cluster.connect()("PUBLISH", "news", "after"), 4)
        wait_until("node 3 to serve", lambda: self.cluster.connect(3)("PUBLISH", "ready", "") == 0)
        self.assertEqual([[message[2] for message in drain(wire)] for wire in wires], [[b"before", b"after"]] * 4)

    def test_limits_are_refused_at_once(self) -> None:
        wire = self.cluster.connect()
        self.assertRegex(wire("SUBSCRIBE", "a", "x" * 1_025), "1 to 1024 bytes")
        self.assertRegex(wire("PUBLISH", "", "x"), "1 to 1024 bytes")
        self.assertRegex(wire("PUBLISH", "a", "x" * ((32 << 20) + 1)), "maximum allowed size")
        self.assertRegex(wire("PSUBSCRIBE", *(f"{n}*" for n in range(4_097))), "4096 patterns")
        self.assertEqual(wire("PING"), "PONG")

    def test_cluster_clients_publish_and_subscribe(self) -> None:
        port = self.cluster.port(1, "redis_cluster")
        with redis.RedisCluster("127.0.0.1", port, password=self.cluster.token) as client:
            plain, sharded = client.pubsub(), client.pubsub()
            plain.subscribe("news")
            sharded.ssubscribe("news")
            readers = [plain.get_message, sharded.get_sharded_message]
            for read in readers:
                wait_until("a confirmation", lambda r=read: r(timeout=0.1))  # type: ignore[misc]
            self.assertEqual([client.publish("news", "plain"), client.spublish("news", "sharded")], [1, 1])
            self.assertEqual([read(timeout=TIMEOUT)["data"] for read in readers], [b"plain", b"sharded"])
            self.assertEqual(client.pubsub_numsub("news", target_nodes="all"), [(b"news", 1)])
            plain.close()
            sharded.close()


class Failures(unittest.TestCase):
    def test_a_subscriber_that_may_have_missed_a_message_is_closed(self) -> None:
        cluster = started()
        self.addCleanup(cluster.stop)
        near, far = (subscribed(cluster.connect(node), "news") for node in (1, 3))
        sentinel, wire = subscribed(cluster.connect(1), "+odown"), cluster.connect(2)
        self.assertEqual(cluster.connect(3)("PUBLISH", "news", "first"), 2)
        self.assertEqual([near.read()[2], far.read()[2]], [b"first"] * 2)
        cluster.signal(3, signal.SIGSTOP)
        try:
            # Node 3 has been publishing, and may have had more to send.
            self.assertEqual(near.rest(), b"")
            wait_until("node 2 to give up node 3", lambda: len(wire("SENTINEL", "sentinels", "db0")) == 1)
            near = subscribed(cluster.connect(1), "news")
            self.assertEqual([wire("PUBLISH", "news", "missed"), near.read()[2]], [1, b"missed"])
        finally:
            cluster.signal(3, signal.SIGCONT)
        self.assertEqual([far.rest(), drain(sentinel)], [b"", []])

        for node in (1, 3):
            cluster.signal(node, signal.SIGKILL)
        wait_until("a refusal", lambda: str(wire("PUBLISH", "news", "alone")).startswith("MASTERDOWN "))
        self.assertEqual(subscribed(wire, "news").rest(), b"")

    def test_a_slow_subscriber_is_closed_and_delays_nobody(self) -> None:
        cluster = Cluster("--durability", "memory")
        self.addCleanup(cluster.stop)
        cluster.restart(1, max_output="256KiB")
        slow, fast = (subscribed(cluster.connect(), "bulk") for _ in range(2))
        slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        wire, payload = cluster.connect(), bytes(range(256)) * 400
        for _ in range(1_000):
            receivers = wire("PUBLISH", "bulk", payload)
            self.assertTrue(fast.read()[2] == payload)
            if receivers == 1:
                break
        self.assertEqual([receivers, cluster.counter("redis_connections_overloading")], [1, 1])


class UnreadReplies(unittest.TestCase):
    """A client's own replies make its commands wait. Only messages count against the limit at which it is closed."""

    ELEMENTS: ClassVar = [b"%08d" % n * 500 for n in range(4_000)]
    VALUE = b"v" * 100_000
    cluster: ClassVar[Cluster]
    wire: ClassVar[Wire]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--durability", "memory")
        cls.addClassCleanup(cls.cluster.stop)
        cls.cluster.restart(1, max_output="64KiB")
        cls.wire = cls.cluster.connect()
        for start in range(0, len(cls.ELEMENTS), 500):
            cls.wire("RPUSH", "list", *cls.ELEMENTS[start : start + 500])
        cls.wire.pipeline([["SET", "short", cls.VALUE], ["SET", "long", cls.VALUE * 200]])

    def reads(self) -> Iterator[tuple[str, list[Any], list[Any]]]:
        yield "list", [["LRANGE", "list", 0, -1]], [self.ELEMENTS]
        yield "long", [["GET", "long"]], [self.VALUE * 200]
        yield "pipeline", [["GET", "short"]] * 200, [self.VALUE] * 200

    def stalled(self, setup: list[Command], commands: list[Command]) -> Wire:
        """A client whose socket is full of the replies to some commands."""
        reader = self.cluster.connect()
        reader.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 << 10)
        number = reader.pipeline([["HELLO", 3], *setup, ["CLIENT", "ID"]])[-1]
        reader.send(commands)
        unsent: list[int] = []

        def is_full() -> bool:
            unsent.append(int(re.findall(rb" omem=(\d+)", self.wire("CLIENT", "LIST", "ID", number))[0]))
            return unsent[-1] > 0 and unsent[-10:] == unsent[-1:] * 10

        wait_until("a full socket", is_full)
        return reader

    def check(self, reader: Wire, replies: list[Any], pushes: list[Any]) -> None:
        received = [reader.read() for _ in replies + pushes]
        self.assertTrue([item for item in received if not isinstance(item, tuple)] == replies)
        self.assertEqual([item[1] for item in received if isinstance(item, tuple)], pushes)

    def test_a_subscriber_gets_its_replies_and_its_messages(self) -> None:
        for name, commands, replies in self.reads():
            with self.subTest(name):
                reader = self.stalled([["SUBSCRIBE", name]], commands)
                self.assertEqual([self.wire("PUBLISH", name, n) for n in range(3)], [1] * 3)
                self.check(reader, replies, [[b"message", name.encode(), b"%d" % n] for n in range(3)])

    def test_a_tracking_client_gets_its_replies_and_its_invalidations(self) -> None:
        for name, commands, replies in self.reads():
            with self.subTest(name):
                key = f"cached-{name}"
                self.wire("SET", key, self.VALUE)
                reader = self.stalled([["CLIENT", "TRACKING", "ON"], ["GET", key]], commands)
                self.wire("SET", key, "new")
                self.check(reader, replies, [[b"invalidate", [key.encode()]]])

    def test_too_many_messages_behind_replies_close_the_subscriber(self) -> None:
        for name, commands, _ in self.reads():
            with self.subTest(name):
                reader = self.stalled([["SUBSCRIBE", f"bulk-{name}"]], commands)
                receivers = [self.wire("PUBLISH", f"bulk-{name}", b"m" * 10_000) for _ in range(800)]
                self.assertEqual([receivers[:6], receivers[-1]], [[1] * 6, 0])
                reader.rest()

    def test_messages_do_not_let_a_client_that_reads_nothing_go_on(self) -> None:
        reader = self.stalled([["SUBSCRIBE", "ticks"]], [["GET", "short"]] * 200)
        reader.send([["ECHO", "e" * 100], ["GET", "short"]] * 1_000 + [["SET", "reached", "1"]])
        self.assertEqual([self.wire("PUBLISH", "ticks", "") for _ in range(1_500)], [1] * 1_500)
        self.assertEqual(self.wire("EXISTS", "reached"), 0)
