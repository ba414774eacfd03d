"""Sends the same random commands to Valkey and to Generation, and compares the replies.

The generator stays clear of the differences that docs/redis.md lists. `same` holds the tolerances.
"""

import os
import random
import re
import unittest
from collections.abc import Callable
from typing import Any

from harness import KEY_BY_KEY, SLICED, Cluster, Command, Error, Valkey, Wire, Word

SEED = int(os.environ.get("REDIS_SEED", "1"))

TAGGED: list[Word] = ["{t}a", "{t}b", "{t}ab", b"{t}\xff\r\n"]
SPREAD: list[Word] = ["a", "b", "ab", "a*", "[b]"]
VALUES: list[Word] = ["", "x", "x", "hello world", b"\0\xfe", "0", "1", "7", "-3", "007", " 1", "1.5", "-0"]
INTEGERS: list[Word] = [0, 1, 2, 5, -1, -2, -7, 100, -100]
EXTREMES: list[Word] = [2**63 - 1, -(2**63), 2**63, "x", "", "1.0"]
GLOBS = ["*", "?", "a*", "*b", "{t}?", "[ab]", "[^a]*", "[a-c]?", "a\\*", "\\[b]", "*[", "*a*b*", "{t}[b-a]*"]

CALL = "return redis.call(unpack(ARGV))"
LIST = """
redis.pcall(unpack(ARGV, 2))
local all, page = redis.call('keys', ARGV[1]), redis.call('scan', 0, 'match', ARGV[1], 'count', 1000)
table.sort(all) table.sort(page[2])
return {all, page}
"""
SCRIPTS = [
    CALL,
    "return redis.pcall(unpack(ARGV))",
    "local r = redis.pcall(unpack(ARGV)) return {type(r), redis.call('mget', unpack(KEYS))}",
    "redis.pcall(unpack(ARGV)) return {redis.call('ttl', KEYS[1]), redis.pcall('incr', KEYS[2])}",
    "redis.pcall(unpack(ARGV)) error('after the write')",
    "return {pcall(redis.call, unpack(ARGV))}",
]
EXPRESSIONS = [
    "{1.9, -1.9, true, false, 'x', {ok = 'fine'}, {err = 'MY fault'}, {{}}, nil, 3}",
    "{double = 1.5}, 2",
    "{{map = {a = 1}}, {set = {a = true}}}",
    "redis.error_reply('x')",
    "redis.error_reply('MY x')",
    "redis.status_reply('x')",
    "redis.sha1hex('x')",
    "{redis.call('echo', 0.1), redis.call('echo', 1e15), redis.call('echo', 1e20), redis.call('echo', 1e-7)}",
    "redis.call('get')",
    "redis.call('get', {})",
    "redis.call('multi')",
    "missing",
    "(",
    "cjson.encode({1, 'a/b\\n\"', {x = 1.5}, {}, 1e20, 1 / 3, true, cjson.null, {[2] = 1}})",
    'cjson.decode(\'{"a": [1, "\\\\u00e9", [2.5]]}\').a',
    "{bit.band(12, 10), bit.bor(1, 2, 4), bit.bxor(-1, 5), bit.bnot(0), bit.lshift(3, 31), bit.rshift(-1, 28)}",
    "{bit.arshift(-256, 4), bit.tobit(2^32 + 1), bit.tohex(255), bit.tohex(-1, 4)}",
    "{string.match('ip:10:20', '^(%a+):(%d+):(%d+)$')}",
    "{('a.b.c'):find('.', 3, true)}",
    "{('f(a(b))c'):find('%b()', -7)}",
    "{('one two'):gsub('%f[%w]%w', string.upper)}",
    "{('a,b'):gsub('(%w)', '<%1>', 1)}",
    "{('x'):find('[')}",
    "{('a=1 b=2'):gmatch('(%w)=([^ ]-)')()}",
    "(function() local t = {3, 1} table.insert(t, 1, 2) table.sort(t) return table.concat(t, ('-'):rep(2)) end)()",
    "{xpcall(function() error('a', 0) end, function(e) return e .. 'b' end)}",
    "tostring(math.floor(tonumber('7') / 2)) .. string.format('%5.1f', 2.25)",
]


class Generator:
    def __init__(self, seed: int, is_unsharded: bool) -> None:
        self.random = random.Random(seed)
        self.is_unsharded = is_unsharded
        # Keys that one atomic command may use.
        self.together = SPREAD if is_unsharded else TAGGED

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def integer(self) -> Any:
        return self.pick(*(EXTREMES if self.random.random() < 0.1 else INTEGERS))

    def time(self, unit: str) -> Word:
        """Times are far apart, so that their order does not depend on when a command arrives."""
        if self.random.random() < 0.2:
            return self.random.choice([0, -5, "x", 1 if "AT" in unit else -1, 2**63 - 1 if unit != "PXAT" else 0])
        seconds = self.random.randrange(1, 10**6) * 10**4 + (4 * 10**9 if "AT" in unit else 0)
        return seconds * (1000 if unit.startswith("P") else 1)

    def options(self, *words: str) -> list[Word]:
        options: list[Word] = []
        for word in self.random.sample(words, self.pick(0, 1, 1, 2, 3)):
            options.append(word)
            if word in ("EX", "PX", "EXAT", "PXAT"):
                options.append(self.time(word))
            elif word == "IFEQ":
                options.append(self.pick(*VALUES))
        return options

    def plain(self, keys: list[Word]) -> Command:
        """A command that is allowed across slots."""
        key, value = self.pick(*keys), self.pick(*VALUES)
        some = self.random.choices(keys, k=self.pick(1, 2, 4))
        command: Command = self.pick(
            ["GET", key],
            ["SET", key, value],
            ["SET", key, value, "PX", self.time("PX")],
            [self.pick("MGET", "MGET", "EXISTS", "TOUCH", "DEL", "unlink"), *some],
            ["MSET", *(word for key in some for word in (key, self.pick(*VALUES)))],
            [self.pick("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "TYPE", "STRLEN", "PERSIST"), key],
            ["EXPIRE", key, self.time("EX")],
            ["SETEX", key, self.time("EX"), value],
            ["GETRANGE", key, self.integer(), self.integer()],
            self.pick(["PING"], ["PING", value], ["ECHO", value]),
        )
        return command

    def data(self, keys: list[Word]) -> Command:
        """Any data command. Those that need one slot get tagged keys."""
        key, value = self.pick(*keys), self.pick(*VALUES)
        one, other = self.pick(*self.together), self.pick(*self.together)
        expire, unit = self.pick(("EXPIRE", "EX"), ("PEXPIRE", "PX"), ("EXPIREAT", "EXAT"), ("PEXPIREAT", "PXAT"))
        command: Command = self.pick(
            *(self.plain(keys) for _ in range(8)),
            ["SET", key, value, *self.options("NX", "XX", "GET", "KEEPTTL", "IFEQ", "EX", "PX", "EXAT", "PXAT", "Z")],
            ["SET", key, value, *self.options(self.pick("NX", "XX", "IFEQ"), "GET", self.pick("KEEPTTL", "EXAT"))],
            ["GETEX", key, *self.options("PERSIST", "EX", "PX", "EXAT", "PXAT")],
            [self.pick("SETNX", "GETSET", "APPEND", "DELIFEQ"), key, value],
            [self.pick("GETDEL", "INCR", "DECR"), key],
            [self.pick("INCRBY", "DECRBY"), key, self.integer()],
            ["INCRBYFLOAT", "{t}float", self.pick("0.5", "-1.25", "2e1", "x", "inf", "nan", "")],
            ["PSETEX", key, self.time("PX"), value],
            ["SETRANGE", key, self.pick(*INTEGERS, "x"), value],
            [expire, key, self.time(unit), *self.options("NX", "XX", "GT", "LT")],
            [self.pick("RENAME", "RENAMENX"), one, other],
            ["MSETNX", one, value, other, "y"],
        )
        return command

    def script(self) -> Command:
        if self.is_unsharded and self.random.random() < 0.3:
            command: Command = self.pick(
                ["EVAL", CALL, 0, *self.data(SPREAD)],
                ["EVAL", LIST, 0, self.pick(*GLOBS), *self.data(SPREAD)],
                ["EVAL", CALL, 0, self.pick("DBSIZE", "DBSIZE", "FLUSHDB")],
            )
            return command
        if self.random.random() < 0.25:
            return ["EVAL", "return " + self.pick(*EXPRESSIONS), 0]
        name = self.pick("EVAL", "EVAL", "EVAL", "EVAL_RO")
        return [
            name,
            self.pick(*SCRIPTS),
            len(self.together) + 1,
            *self.together,
            "{t}float",
            *self.data(self.together),
        ]

    def block(self, command: Callable[[], Command]) -> list[Command]:
        commands = [command() for _ in range(self.pick(0, 1, 3, 6))]
        spoilers = self.pick(*[[]] * 12, [["NOSUCH"]], [["GET"]], [["MULTI"]])
        return [["MULTI"], *commands, *spoilers, [self.pick(*["EXEC"] * 6, "DISCARD")]]

    def watch(self) -> list[Command]:
        key = self.pick(*self.together)
        between = self.pick([], [["GET", key]], [["SET", key, "new"]], [["SET", key, "new"], ["UNWATCH"]])
        command = self.pick(self.script, lambda: self.data(self.together))
        return [["WATCH", key, "{t}other"], *between, *self.block(command)]

    def rare(self) -> Command:
        command: Command = self.pick(
            *(["KEYS", self.pick(*GLOBS)] for _ in range(4)),
            [
                "SCAN",
                0,
                "MATCH",
                self.pick(*GLOBS),
                "COUNT",
                self.pick(1000, 1000, 0),
                "TYPE",
                self.pick("string", "set"),
            ],
            ["SELECT", self.pick(0, 0, 1, 15, 16, "x")],
            self.pick(["DBSIZE"], ["DBSIZE"], ["FLUSHDB"], ["FLUSHALL", "ASYNC"], ["FLUSHDB", "x"]),
            self.pick(["EXEC"], ["DISCARD"], ["MSET", "a", "b", "c"], ["PING", 1, 2], ["GET", "a", "b"], ["NOSUCH", 1]),
            self.pick(["CLIENT", "SETNAME", self.pick("me", "", "a b")], ["CLIENT", "GETNAME"], ["HELLO", 4]),
            self.pick(
                ["SCRIPT", "LOAD", CALL], ["SCRIPT", "EXISTS", "x"], ["EVALSHA", "0" * 40, 0], ["EVAL", CALL, -1]
            ),
            ["COMMAND", "GETKEYS", *self.plain(SPREAD)],
        )
        return command

    def batch(self) -> list[Command]:
        commands: list[Command] = []
        for _ in range(self.pick(1, 5, 30)):
            commands += self.pick(
                *[lambda: [self.data(self.together + SPREAD)]] * 12,
                *[lambda: [self.script()]] * 3,
                lambda: self.block(lambda: self.data(self.together)),
                lambda: self.block(lambda: self.plain(SPREAD)),
                self.watch,
                lambda: [self.rare()],
            )()
        return commands


def same(ours: Any, theirs: Any, is_timed: bool) -> bool:
    if type(ours) is not type(theirs):
        return False
    if isinstance(ours, list | tuple):
        return len(ours) == len(theirs) and all(same(a, b, is_timed) for a, b in zip(ours, theirs, strict=True))
    if isinstance(ours, Error) and re.search("script|unknown command", theirs, re.IGNORECASE):
        return bool(ours.split()[0] == theirs.split()[0])
    if isinstance(ours, int) and is_timed and theirs >= 5_000:
        return bool(abs(ours - theirs) <= (120_000 if theirs >= 5_000_000 else 120))
    return bool(ours == theirs)


def normalize(command: Command, reply: Any) -> Any:
    """Keys come in any order."""
    if command[0] == "SCAN" and isinstance(reply, list):
        return [reply[0], sorted(reply[1])]
    return sorted(reply) if command[0] == "KEYS" else reply


class Differential(unittest.TestCase):
    def compare(self, ours: Wire, theirs: Wire, generator: Generator, count: int) -> None:
        batch: list[Command] = [["EVAL", f"return {text}", 0] for text in EXPRESSIONS]
        batch.append(["FLUSHALL"])
        while count > 0:
            is_timed = False
            replies = zip(batch, ours.pipeline(batch), theirs.pipeline(batch), strict=True)
            for place, (command, our, their) in enumerate(replies):
                is_timed = (is_timed and (our == "QUEUED" or command[0] == "EXEC")) or bool(
                    re.search("ttl'|expiretime", str(command), re.IGNORECASE)
                )
                if not same(normalize(command, our), normalize(command, their), is_timed):
                    history = "\n".join(map(str, batch[max(0, place - 12) : place + 1]))
                    self.fail(f"REDIS_SEED={SEED}, after\n{history}\nGeneration: {our!r}\nValkey:     {their!r}")
            count -= len(batch)
            batch = generator.batch()

    def check(self, count: int, *options: str, is_unsharded: bool = False, is_sliced: bool = False) -> None:
        cluster = Cluster("--shards", "4", *options, env=KEY_BY_KEY | (SLICED if is_sliced else {}))
        self.addCleanup(cluster.stop)
        for database in ("0", "1", "15") if is_unsharded else ():
            cluster.run("database", "set", database, "--unsharded")
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        for protocol in (2, 3):
            ours, theirs = cluster.connect(), valkey.connect()
            for wire in (ours, theirs):
                self.assertNotIsInstance(wire("HELLO", protocol), Error)
            with self.subTest(protocol=protocol):
                self.compare(ours, theirs, Generator(SEED * 1_000 + count + protocol, is_unsharded), count)

    def test_standalone(self) -> None:
        self.check(12_000, "--durability", "memory", "--cores", "2")

    def test_replicated(self) -> None:
        self.check(2_000, "--durability", "memory", "--nodes", "3")

    def test_long_units(self) -> None:
        self.check(3_000, "--durability", "memory", is_sliced=True)
        self.check(2_000, "--durability", "memory", "--nodes", "3", is_unsharded=True, is_sliced=True)

    def test_unsharded(self) -> None:
        self.check(3_000, "--durability", "memory", "--nodes", "3", is_unsharded=True)
