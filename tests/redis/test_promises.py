"""Commands, blocks and scripts keep the promises of native requests, whichever way they reach the leader."""

import json
import random
import signal
import time
import unittest
import urllib.request
from collections.abc import Callable
from typing import Any, ClassVar

from harness import KEY_BY_KEY, NIL, TIMEOUT, Cluster, Command, Wire, wait_until
from test_listener import Base

CALL = "return redis.pcall(unpack(ARGV))"
STOPPED = "^ERR the script.* has changed nothing"
FAR_MS = 4_000_000_000_000


def request(cluster: Cluster, path: str, body: object = None, node: int = 1) -> Any:
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {cluster.token}", "Content-Type": "application/json"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return opener.open(urllib.request.Request(cluster.nodes[node]["http"] + path, data, headers), timeout=TIMEOUT)


def shards(cluster: Cluster) -> list[Any]:
    return list(json.loads(cluster.run("status", "--json"))["shards"])


class Watch:
    """The changes of database 0."""

    def __init__(self, cluster: Cluster) -> None:
        self.stream = request(cluster, "/v1/watch?prefix=", node=len(cluster.nodes))
        self.until(lambda event: event["event"] == "started")

    def until(self, is_last: Callable[[dict[str, Any]], bool]) -> list[dict[str, Any]]:
        """The events before the one that `is_last`."""
        events: list[dict[str, Any]] = []
        deadline = time.monotonic() + TIMEOUT
        for line in self.stream:
            assert time.monotonic() < deadline, events
            if line.startswith(b"data:"):
                if is_last(event := json.loads(line[5:])):
                    return events
                events.append(event)
        raise EOFError


def draw(dice: random.Random, keys: list[str]) -> Command:
    """A write. Expiry times are absolute, so that runs can be compared."""
    key, other = dice.choice(keys), dice.choice(keys)
    value, at = dice.choice(["1", "-7", "2.5", "text", ""]), dice.choice([1, FAR_MS + dice.randrange(5)])
    options: list[Command] = [[], [], ["NX"], ["XX"], ["KEEPTTL"], ["GET"], ["PXAT", at], ["IFEQ", "1"]]
    commands: list[Command] = [
        ["SET", key, value, *dice.choice(options)],
        ["SET", key, value],
        ["SETNX", key, value],
        ["GETSET", key, value],
        ["MSET", key, value, other, "m"],
        ["MSETNX", key, value, other, "n"],
        ["INCR", key],
        ["DECRBY", key, 3],
        ["INCRBYFLOAT", key, "0.5"],
        ["APPEND", key, value],
        ["SETRANGE", key, dice.randrange(4), value],
        ["PEXPIREAT", key, at, *dice.choice([[], ["NX"], ["GT"], ["LT"]])],
        ["PERSIST", key],
        ["GETEX", key, *dice.choice([["PERSIST"], ["PXAT", str(at)]])],
        ["GETDEL", key],
        ["DEL", key],
        ["DEL", key, other],
        ["DELIFEQ", key, value],
        ["RENAME", key, other],
        ["RENAMENX", key, other],
    ]
    return dice.choice(commands)


class Replicated(Base):
    options: ClassVar[tuple[str, ...]] = ("--nodes", "3", "--shards", "3", "--durability", "memory")
    env = KEY_BY_KEY

    def watch(self) -> Watch:
        watch = Watch(self.cluster)
        self.addCleanup(watch.stream.close)
        self.wire("SET", "{t}begin", 0)
        watch.until(lambda event: event.get("key") == "{t}begin")
        return watch

    def wires(self) -> list[Wire]:
        return [self.cluster.connect(node) for node in self.cluster.nodes]

    def test_a_watch_sees_every_pipelined_write_with_a_version_of_its_own(self) -> None:
        watch = self.watch()
        commands: list[Command] = [["SET", "{t}k", n] for n in range(5)]
        commands += [["DEL", "{t}k"]]
        commands += [["EVAL", "return redis.call('incr', KEYS[1])", 1, "{t}k"]] * 2
        commands += [["MULTI"], ["INCR", "{t}k"], ["INCR", "{t}k"], ["EXEC"], ["SET", "{t}end", 1]]
        self.wire.pipeline(commands)
        events = watch.until(lambda event: event.get("key") == "{t}end")
        self.assertEqual([event["value"] or event["event"] for event in events], [*"01234", "delete", *"124"])
        versions = [int(event["version"]) for event in events]
        self.assertEqual(versions, sorted(set(versions)))

    def test_a_command_does_the_same_whichever_way_it_is_sent(self) -> None:
        watch, keys = self.watch(), ["{t}a", "{t}b", "{t}c"]
        ways: dict[str, Callable[[list[Command]], list[Any]]] = {
            "plain": lambda commands: [self.wire(*command) for command in commands],
            "pipelined": self.wire.pipeline,
            "block": lambda commands: [self.block(command)[0] for command in commands],
            "block with a script": lambda commands: [self.block(c, ["EVAL", "", 1, "{t}"])[0] for c in commands],
            "script": lambda commands: self.wire.pipeline([["EVAL", CALL, 1, "{t}", *c] for c in commands]),
        }
        for seed in range(40):
            dice, seen = random.Random(seed), {}
            commands = [draw(dice, keys) for _ in range(dice.randrange(1, 16))]
            for name, send in ways.items():
                start = [{"op": "put", "key": key, "value": "1", "expires_at_ms": FAR_MS, "pin": True} for key in keys]
                self.transaction([*start[:2], {"op": "delete", "key": keys[2]}, {"op": "incr", "key": "{t}begin"}])
                watch.until(lambda event: event.get("key") == "{t}begin")
                replies = send(commands)
                entries = self.transaction([{"op": "get", "key": key} for key in keys])
                self.wire("SET", "{t}end", 1)
                events = watch.until(lambda event: event.get("key") == "{t}end")
                seen[name] = (
                    replies,
                    [
                        [entry.get(field) for field in ("found", "value", "expires_at_ms", "pinned")]
                        for entry in entries
                    ],
                    [[event.get(field) for field in ("event", "key", "value", "expires_at_ms")] for event in events],
                )
                self.assertEqual(seen[name], seen["plain"], f"{name}: {commands}")

    def block(self, *commands: Command) -> Any:
        return self.wire.pipeline([["MULTI"], *commands, ["EXEC"]])[-1]

    def transaction(self, steps: list[Any]) -> Any:
        with request(self.cluster, "/v1/txn", {"then": steps}) as reply:
            return json.load(reply)["results"]

    def test_a_script_over_any_limit_changes_nothing(self) -> None:
        self.wire("MSET", "{t}a", 10, "{t}long", "x" * 1_000_000)
        too_long = "pcall(redis.call, 'setrange', '{t}long', 6e8, 'x')"
        for work in (
            "for i = 1, 12 do redis.call('set', '{t}' .. i, string.rep('x', 1e6)) end " + too_long,
            "for i = 1, 9000 do redis.call('set', '{t}' .. i, '') end " + too_long,
            too_long,
            "pcall(redis.call, 'get', '{t}' .. string.rep('k', 70000))",
            "local v, t = redis.call('get', '{t}long'), {} for i = 1, 40 do t[i] = v end do return t end",
        ):
            script: Command = ["EVAL", f"redis.call('decr', KEYS[1]) {work}", 1, "{t}a"]
            self.assertRegex(self.wire(*script), STOPPED, work)
            self.assertRegex(self.block(["DECR", "{t}a"], script), STOPPED, work)
            self.assertEqual(self.wire.pipeline([["GET", "{t}a"], ["DBSIZE"]]), [b"10", 2], work)

    def test_a_script_that_is_killed_changes_nothing(self) -> None:
        other = self.cluster.connect()
        self.wire.send([["EVAL", "redis.call('set', KEYS[1], 1) while true do end", 1, "{t}a"]])
        wait_until("a long script", lambda: other("SCRIPT", "KILL") == "OK")
        self.assertRegex(self.wire.read(), "^ERR Script killed by user")
        self.assertEqual(other("EXISTS", "{t}a"), 0)

    def test_a_script_may_use_any_key_of_its_slot(self) -> None:
        for count, wire in enumerate(self.wires()):
            self.assertEqual(wire("EVAL", "return redis.call('incr', KEYS[1] .. ':n')", 1, "{q}"), 2 * count + 1)
            commands: list[Command] = [["EVAL", "return redis.call('incr', '{q}:n')", 0], ["GET", "{q}:n"]]
            self.assertEqual(wire.pipeline(commands), [2 * count + 2, b"%d" % (2 * count + 2)])
        script = "redis.call('set', KEYS[1], 1) redis.pcall('set', 'elsewhere', 1)"
        self.assertRegex(self.wire("EVAL", script, 1, "{q}"), "^CROSSSLOT ")
        self.assertEqual(self.wire("DBSIZE"), 1)

    def test_a_tag_does_not_make_a_batch_fail(self) -> None:
        for count in (2_000, 20_000):
            self.assertEqual(self.block(*(("SET", f"{{t}}{n}", n) for n in range(count))), ["OK"] * count)
        self.assertEqual(self.block(*[["INCR", "{t}0"]] * 2_000), list(range(1, 2_001)))
        self.assertEqual(len(self.block(*(["GET", f"{{t}}{n}"] for n in range(2_000)))), 2_000)
        self.assertEqual(self.wire("MSETNX", *(word for n in range(2_000) for word in (f"{{t}}new{n}", n))), 1)
        values = {f"{{t}}{n}": bytes([n]) * (1 << 20) for n in range(12)}
        self.assertEqual(self.block(*(("SET", *pair) for pair in values.items())), ["OK"] * 12)
        replies = self.wire.pipeline([["MGET", *values], ["SET", "{t}11", "later"], ["GET", "{t}11"]])
        self.assertTrue(replies == [list(values.values()), "OK", b"later"])
        reads: list[Command] = [["GET", key] for key in values]
        replies = self.block(["SET", "{t}0", "first"], *reads, ["DEL", "{t}1"])
        self.assertTrue(replies == ["OK", b"first", *list(values.values())[1:11], b"later", 1])

    def test_select_works_in_a_block_unless_that_is_aborted(self) -> None:
        for first, second in (("{t}a", "{t}b"), ("a", "b")):
            commands: list[Command] = [["SELECT", 0], ["MULTI"], ["SET", first, 0], ["SELECT", 2], ["SET", second, 2]]
            commands += [["SELECT", 99], ["EXEC"], ["MGET", first, second]]
            executed, read = self.wire.pipeline(commands)[-2:]
            self.assertEqual((executed, read), (["OK", "OK", "OK", "ERR DB index is out of range"], [NIL, b"2"]))
        self.assertEqual(self.block(["SELECT", 0], ["CLIENT", "SETNAME", "n"], ["GET", "a"]), ["OK", "OK", b"0"])
        for command in (["PING"], ["INCR", "a"]):
            commands = [["WATCH", "a"], ["SET", "a", 5], ["MULTI"], ["SELECT", 2], command, ["EXEC"], ["GET", "a"]]
            self.assertEqual(self.wire.pipeline(commands)[-2:], [("*", "-1"), b"5"])

    def test_a_script_selects_a_database_for_itself_alone(self) -> None:
        # The loop lasts several slices.
        script = (
            "local n = redis.call('incr', '{s}') redis.call('select', 3) for _ = 1, 5e5 do end "
            "return {n, redis.call('incrby', '{s}', 10), redis.pcall('select', 16).err}"
        )
        for count, wire in enumerate(self.wires()):
            commands: list[Command] = [["EVAL", script, 0], ["MULTI"], ["EVAL", script, 1, "{s}"], ["GET", "{s}"]]
            first, *_, (second, read) = wire.pipeline([*commands, ["EXEC"]])
            for n, reply in enumerate((first, second), 2 * count + 1):
                self.assertEqual(reply, [n, 10 * n, b"ERR DB index is out of range"])
            self.assertEqual((read, wire("GET", "{s}")), (b"%d" % (2 * count + 2),) * 2)

    def test_incrbyfloat_keeps_every_digit(self) -> None:
        commands: list[Command] = [["SET", "n", 2**53 + 1], ["INCRBYFLOAT", "n", 1], ["INCR", "n"]]
        self.assertEqual(self.wire.pipeline(commands), ["OK", b"%d" % (2**53 + 2), 2**53 + 3])

    def test_scripts_are_known_on_every_node(self) -> None:
        wires, padding = self.wires(), "-" * 50_000
        loaded = wires[0]("SCRIPT", "LOAD", f"return redis.call('incr', KEYS[1]) {padding}")
        self.assertEqual([wire("EVALSHA", loaded, 1, "n") for wire in wires], list(range(1, len(wires) + 1)))
        self.assertEqual(wires[0]("EVAL", "return 8", 0), 8)
        evaluated = wires[0]("EVAL", "return redis.sha1hex('return 8')", 0)
        self.assertEqual(wires[-1].pipeline([["MULTI"], ["EVALSHA", evaluated, 0], ["EXEC"]])[-1], [8])
        self.assertEqual(wires[-1]("SCRIPT", "FLUSH"), "OK")
        self.assertEqual([wire("SCRIPT", "EXISTS", loaded, evaluated) for wire in wires], [[0, 0]] * len(wires))

    def test_a_long_script_is_atomic_beside_writers_of_its_key(self) -> None:
        script = "local n = redis.call('get', KEYS[1]) or 0 for i = 1, 3e5 do end redis.call('set', KEYS[1], n + 1000)"
        wires = [self.wire, *self.wires()]
        for _ in range(20):
            wires[0].send([["EVAL", script, 1, "n"]])
            for wire in wires[1:]:
                wire.send([["INCR", "n"], ["GET", "n"]] * 3)
        self.assertEqual([wires[0].read() for _ in range(20)], [NIL] * 20)
        for wire in wires[1:]:
            self.assertIsInstance([wire.read() for _ in range(120)][-2], int)
        self.assertEqual(int(self.wire("GET", "n")), 20_000 + 60 * len(wires[1:]))


class Standalone(Replicated):
    options = ("--cores", "2", "--shards", "4", "--durability", "memory")


class Grants(Base):
    options = Replicated.options

    def test_undeclared_keys_are_under_the_callers_grants(self) -> None:
        self.cluster.run("access", "role", "set", "tenant", "--grant", "read,write:{t}own", "--grant", "read:{t}ro")
        self.cluster.run("access", "role", "set", "viewer", "--grant", "read:{t}")
        tokens = [self.cluster.run("access", "token", "create", role, "--role", role) for role in ("tenant", "viewer")]
        script = "redis.call('incr', KEYS[1]) return redis.pcall(unpack(ARGV))"
        nodes = self.cluster.nodes
        wait_until("the token", lambda: all(Wire(self.cluster.dial(n))("AUTH", tokens[1]) == "OK" for n in nodes))
        for node in nodes:
            tenant, viewer = (self.cluster.connect(node, token) for token in tokens)
            for command in (["GET", "{t}secret"], ["SET", "{t}ro", 1], ["RENAME", "{t}own", "{t}ro"]):
                self.assertRegex(tenant("EVAL", script, 1, "{t}own", *command), "^NOPERM token/tenant ")
            self.assertRegex(tenant("EVAL", "return redis.call('get', 'secret')", 0), "^NOPERM ")
            blocked: list[Command] = [["MULTI"], ["SET", "{t}own", 9], ["SELECT", 1], ["GET", "{t}own"], ["EXEC"]]
            self.assertRegex(tenant.pipeline(blocked)[-1], "^NOPERM .* in database 1")
            selects = "redis.call('select', 1) return redis.call('get', KEYS[1])"
            self.assertRegex(tenant("EVAL", selects, 1, "{t}own"), "^NOPERM .* in database 1")
            self.assertEqual(tenant("EVAL", script, 1, "{t}own", "GET", "{t}ro"), NIL)
            checks = "local may = redis.acl_check_cmd return {may('get', '{t}ro'), may('del', '{t}ro'), may('ping')}"
            self.assertEqual(tenant("EVAL", checks, 1, "{t}own"), [1, NIL, 1])
            self.assertEqual(tenant("EVAL", checks, 0), [1, NIL, 1])
            self.assertEqual(viewer("EVAL", "return redis.call('get', KEYS[1])", 1, "{t}own"), b"%d" % node)
        digest = self.wire("SCRIPT", "LOAD", "return 7")
        self.assertEqual((viewer("SCRIPT", "FLUSH"), self.wire("EVALSHA", digest, 0)), ("OK", 7))


class Budgets(unittest.TestCase):
    def fill(self, policy: str) -> tuple[Wire, list[Any]]:
        """Scripts write ten times what the cluster holds under one tag, and count it."""
        cluster = Cluster("--nodes", "3", "--shards", "4", "--durability", "memory", "--memory", "4MiB")
        self.addCleanup(cluster.stop)
        cluster.run("cluster", "config", "set", "policy", policy)
        reported = [b"maxmemory-policy", b"noeviction" if policy == "no-evict" else b"allkeys-lru"]
        wires = [cluster.connect(node) for node in cluster.nodes]
        wait_until("the policy", lambda: all(wire("CONFIG", "GET", reported[0]) == reported for wire in wires))
        wire, script = cluster.connect(), "redis.call('set', KEYS[1], ARGV[1]) return redis.call('incr', '{t}count')"
        batches: list[list[Command]] = [
            [["EVAL", script, 1, f"{{t}}{batch}:{n}", "x" * 40_000] for n in range(20)] for batch in range(50)
        ]
        return wire, [*wire.pipeline(batch) for batch in batches]

    def test_a_full_cache_makes_room_for_scripts(self) -> None:
        wire, replies = self.fill("lru")
        self.assertEqual(replies, list(range(1, 1_001)))
        self.assertLess(wire("DBSIZE"), 110)

    def test_scripts_borrow_budget_and_are_then_refused_whole(self) -> None:
        wire, replies = self.fill("no-evict")
        stored = [reply for reply in replies if isinstance(reply, int)]
        self.assertEqual({reply[:3] for reply in replies if isinstance(reply, str)}, {"OOM"})
        self.assertEqual((stored, wire("DBSIZE")), (list(range(1, len(stored) + 1)), len(stored) + 1))
        self.assertGreater(len(stored), 60, "a shard's even share holds 25")


class Outages(unittest.TestCase):
    def test_errors_claim_no_effect_only_if_there_was_none(self) -> None:
        cluster = Cluster("--nodes", "3", "--shards", "3", env=KEY_BY_KEY)
        self.addCleanup(cluster.stop)
        cluster.run("cluster", "config", "set", "replication", "1")
        wait_until("single replicas", lambda: [len(shard["replicas"]) for shard in shards(cluster)] == [1, 1, 1])
        cluster.restart(1, request_timeout="1s")
        wait_until("a shard on every node", lambda: set(cluster.leaders()) == {1, 2, 3})
        wire, keys = cluster.connect(), [f"key:{n}" for n in range(30)]
        pairs = [*(key, 1) for key in keys]
        wait_until("all shards", lambda: wire("MSET", *pairs) == "OK")
        cluster.signal(3, signal.SIGKILL)
        wait_until("the outage", lambda: isinstance(wire("DBSIZE"), str))
        for command in (["DEL", *keys], ["MSET", *pairs], ["FLUSHDB"], ["MSET", *pairs], ["FLUSHALL"]):
            self.assertRegex(wire(*command), "^ERR The command took effect on some keys only")
        self.assertRegex(wire("FLUSHDB"), "^(TRYAGAIN|CLUSTERDOWN) ")

    def test_a_node_without_a_majority_fails_ping(self) -> None:
        cluster = Cluster("--nodes", "3", "--shards", "3")
        self.addCleanup(cluster.stop)
        wire = cluster.connect()
        cluster.signal(3, signal.SIGKILL)
        wait_until("a write", lambda: wire("SET", "a", 1) == "OK")
        self.assertEqual(wire("PING"), "PONG")
        cluster.signal(2, signal.SIGKILL)
        wait_until("the error", lambda: wire("PING").startswith("MASTERDOWN "))
        cluster.restart(2)
        wait_until("recovery", lambda: wire("PING") == "PONG")
