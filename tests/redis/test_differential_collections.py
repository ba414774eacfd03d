"""Sends the same random commands on collections to Valkey and to Generation, and compares the replies.

Keys of every type meet every command, and grow past the size at which Generation stops packing them and shrink
again. What Redis leaves open is made comparable by `normalize`: the order of members, times, and the figures of its own
data structures.
"""

import itertools
import os
import random
import re
import unittest
from collections import Counter
from typing import Any

from harness import SLICED, Cluster, Command, Error, Valkey, Wire, Word
from test_differential import SEED

TAG = "{t}"
CALL = "return redis.pcall(unpack(ARGV))"
CALL3 = "redis.setresp(3) return redis.pcall(unpack(ARGV))"
TYPES = ("hash", "set", "list", "zset", "stream", "string")
SCORES: list[Word] = [0, 1, 1, 2, -3, 1.5, 0.1, 1e17, 3e-7, 250, "inf", "-inf", "+inf"]
INDEXES: list[Word] = [0, 0, 1, 2, 5, -1, -1, -2, -7, 47, 130, -130, 1000, -1000]
BAD: list[Word] = ["x", "", "1.0", "nan", 2**63]
UNORDERED = {"HKEYS", "HVALS", "SMEMBERS", "SUNION", "SINTER", "SDIFF", "SPOP", "SRANDMEMBER"}
PAIRED = {"HGETALL", "HRANDFIELD", "ZRANDMEMBER"}
# Times, Valkey's internals, and the lag, which Valkey estimates and Generation counts.
TIMES = {b"idle", b"inactive", b"seen-time", b"active-time", b"radix-tree-keys", b"radix-tree-nodes", b"lag"}
ALL = 100_000


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.clock = itertools.count(1)
        self.last = 1

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def often(self, usual: Any, *others: Any) -> Any:
        return self.pick(*others) if self.random.random() < 0.05 else usual

    def some(self, *groups: list[Any]) -> list[Word]:
        """A few of these options, in any order."""
        chosen = self.random.sample(groups, min(len(groups), self.pick(0, 1, 1, 2)))
        return [*group for group in chosen]

    def key(self, kind: str) -> str:
        return f"{TAG}{self.often(kind, *TYPES)}{self.pick(1, 1, 2, 3)}"

    def keys(self, kind: str) -> list[Word]:
        return [self.key(kind) for _ in range(self.pick(1, 2, 2, 3))]

    def counted(self, kind: str) -> list[Word]:
        keys = self.keys(kind)
        return [self.often(len(keys), 0, -1, 99, "x"), *keys]

    def member(self) -> Any:
        return self.often(f"m{self.random.randrange(self.pick(4, 12, 400))}", "", b"\0\xff\r\n", 7, "L" * 5000)

    def members(self) -> list[Word]:
        return [self.member() for _ in range(self.often(self.pick(1, 1, 2, 4), 120, 300))]

    def index(self) -> Any:
        return self.often(self.pick(*INDEXES), *BAD)

    def count(self) -> Any:
        return self.often(self.pick(0, 1, 2, 3, 60), -1, *BAD)

    def score(self) -> Any:
        return self.often(self.pick(*SCORES, self.random.randrange(500)), "x", "nan", "")

    def timeout(self) -> Any:
        return self.often(0.001, -1, "x")

    def on_hash(self) -> Command:
        key, field = self.key("hash"), self.member()
        pairs = [word for member in self.members() for word in (member, self.pick(1, -5, "v", self.member()))]
        command: Command = self.pick(
            *[[self.pick("HSET", "HSET", "HMSET"), key, *pairs, *self.often([], ["odd"])]] * 3,
            ["HSETNX", key, field, "v"],
            [self.pick("HGET", "HEXISTS", "HSTRLEN"), key, field],
            [self.pick("HMGET", "HDEL", "HDEL"), key, *self.members()],
            [self.pick("HLEN", "HGETALL", "HKEYS", "HVALS"), key],
            ["HINCRBY", key, field, self.often(self.index(), 2**63 - 1)],
            ["HINCRBYFLOAT", key, "float", self.often(self.pick(0.5, -1.25, "2e1"), "x", "inf")],
            ["HRANDFIELD", key, self.often(ALL, 0, "x"), *self.some(["WITHVALUES"])],
            ["HSCAN", key, self.often(0, "x"), "COUNT", ALL, *self.some(["MATCH", "m1*"], ["MATCH"])],
        )
        return command

    def on_fields(self) -> Command:
        """No field expires meanwhile: a time has either passed or is far away."""
        key, names = self.key("hash"), list(dict.fromkeys(self.members()))
        # The servers look for mistakes in different orders, so a command has one at most.
        count, invalid = self.often((len(names), []), (0, []), (len(names) + 1, []), ("x", []), (len(names), [-1, "x"]))
        is_valid = count == len(names) and not invalid
        fields, pairs = ["FIELDS", count, *names], ["FIELDS", count, *(word for name in names for word in (name, 1))]
        seconds = self.pick(*invalid or [self.often(4 * 10**9 + self.random.randrange(4), 1)])
        ms = self.pick(*invalid or [self.often(4 * 10**12 + 250 * self.random.randrange(16), 1)])
        timing = [] if invalid else self.pick([], ["EXAT", seconds], ["PXAT", ms], ["PXAT", ms])
        conditions = self.some(["NX"], ["XX"], ["GT"], ["LT"])[: 1 + is_valid]
        presence = self.some(["FNX"], ["FXX"])[: 1 + is_valid]
        command: Command = self.pick(
            ["HEXPIREAT", key, seconds, *conditions, *fields],
            ["HPEXPIREAT", key, ms, *conditions, *fields],
            [self.pick("HEXPIRE", "HPEXPIRE"), key, self.pick(*invalid or [0]), *conditions, *fields],
            *[[self.pick("HEXPIRETIME", "HPEXPIRETIME"), key, *fields]] * 2,
            [self.pick("HTTL", "HPTTL", "HPERSIST", "HGETDEL"), key, *fields],
            ["HGETEX", key, *self.pick(timing, timing, ["PERSIST"]), *fields],
            *[["HSETEX", key, *presence, *self.pick(timing, timing, ["KEEPTTL"]), *pairs]] * 2,
            ["HSETEX", key, self.pick("NX", "XX"), *timing, *pairs],
        )
        return command

    def on_subsequences(self) -> Command:
        one, other = (self.often(f"{TAG}text{self.pick(1, 2, 3)}", self.key("hash")) for _ in range(2))
        options = self.some(["LEN"], ["IDX"], ["IDX", "WITHMATCHLEN"], ["IDX", "MINMATCHLEN", self.count()])
        text = "".join(self.random.choices("abc", k=self.pick(0, 5, 40, 1200)))
        command: Command = self.pick(["SET", f"{TAG}text{self.pick(1, 2)}", text], ["LCS", one, other, *options])
        return command

    def on_set(self) -> Command:
        key = self.key("set")
        command: Command = self.pick(
            *[["SADD", key, *self.members()]] * 3,
            [self.pick("SREM", "SMISMEMBER"), key, *self.members()],
            ["SISMEMBER", key, self.member()],
            [self.pick("SCARD", "SMEMBERS"), key],
            ["SMOVE", key, self.key("set"), self.member()],
            [self.often("SRANDMEMBER", "SPOP"), key, self.often(ALL, 0, "x")],
            [self.pick("SUNION", "SINTER", "SDIFF"), *self.keys("set")],
            [self.pick("SUNIONSTORE", "SINTERSTORE", "SDIFFSTORE"), key, *self.keys("set")],
            ["SINTERCARD", *self.counted("set"), *self.some(["LIMIT", self.count()])],
            ["SSCAN", key, 0, "COUNT", self.often(ALL, 0), *self.some(["MATCH", "m?"])],
        )
        return command

    def on_list(self) -> Command:
        key, other = self.key("list"), self.key("list")
        end, second = (self.often(self.pick("LEFT", "right"), "UP") for _ in range(2))
        position = self.some(["RANK", self.index()], ["COUNT", self.count()], ["MAXLEN", self.count()])
        command: Command = self.pick(
            *[[self.pick("LPUSH", "RPUSH", "RPUSH", "LPUSHX", "RPUSHX"), key, *self.members()]] * 5,
            [self.pick("LPOP", "RPOP"), key, *self.some([self.count()])],
            ["LMPOP", *self.counted("list"), end, *self.some(["COUNT", self.count()])],
            self.pick(["LMOVE", key, other, end, second], ["RPOPLPUSH", key, other]),
            self.pick(["LLEN", key], ["LINDEX", key, self.index()], ["LSET", key, self.index(), self.member()]),
            [self.often("LRANGE", "LTRIM"), key, self.index(), self.index()],
            ["LINSERT", key, self.often(self.pick("BEFORE", "after"), "IN"), self.member(), self.member()],
            ["LREM", key, self.index(), self.member()],
            ["LPOS", key, self.member(), *position],
            self.pick(
                [self.pick("BLPOP", "BRPOP"), *self.keys("list"), self.timeout()],
                ["BLMPOP", self.timeout(), *self.counted("list"), end, *self.some(["COUNT", self.count()])],
                ["BLMOVE", key, other, end, second, self.timeout()],
                ["BRPOPLPUSH", key, other, self.timeout()],
            ),
        )
        return command

    def on_zset(self) -> Command:
        key, by_score = self.key("zset"), [f"{self.pick('', '', '(')}{self.score()}" for _ in range(2)]
        by_score = [bound if bound not in ("", "(") else "x" for bound in by_score]
        # The order by member is defined only where all scores are equal.
        equal = f"{TAG}lex"
        by_member = [self.often(self.pick("-", "+", "[m1", "(m1", "[m25", "(m3"), "m") for _ in range(2)]
        # What Valkey makes of a negative offset depends on its encoding.
        by_rank, limit = [self.index(), self.index()], ["LIMIT", self.pick(0, 1, 2, 130, "x"), self.index()]
        pairs = [word for member in self.members() for word in (self.score(), member)]
        flags = self.some(["NX"], ["XX"], ["GT"], ["LT"], ["CH"], ["INCR"])
        inputs = self.counted(self.pick("zset", "zset", "set"))
        weights = ["WEIGHTS", *(self.often(self.pick(3, 1, 2, 0.5), "x") for _ in inputs[1:])]
        combining = self.some(weights, ["AGGREGATE", self.pick("MIN", "max", "SUM")], ["WITHSCORES"])
        end = self.often(self.pick("MIN", "max"), "MID")
        general = self.pick(
            [key, *by_rank, *self.some(["REV"], ["WITHSCORES"], limit)],
            [key, *by_score, "BYSCORE", *self.some(["REV"], ["WITHSCORES"], limit)],
            [equal, *by_member, "BYLEX", *self.some(["REV"], ["WITHSCORES"], limit)],
        )
        command: Command = self.pick(
            *[["ZADD", key, *flags, *pairs]] * 4,
            ["ZADD", key, *(word for n in range(150) for word in (n % 50, f"m{n}"))] if len(pairs) > 6 else ["PING"],
            ["ZADD", equal, *(word for member in self.members() for word in (0, member))],
            ["ZINCRBY", key, self.score(), self.member()],
            [self.pick("ZREM", "ZMSCORE"), key, *self.members()],
            self.pick(["ZCARD", key], ["ZSCORE", key, self.member()]),
            [self.pick("ZRANK", "ZREVRANK"), key, self.member(), *self.some(["WITHSCORE"])],
            [self.pick("ZPOPMIN", "ZPOPMAX"), key, *self.some([self.count()])],
            self.pick(
                ["ZMPOP", *self.counted("zset"), end, *self.some(["COUNT", self.count()])],
                ["BZMPOP", self.timeout(), *self.counted("zset"), end],
                [self.pick("BZPOPMIN", "BZPOPMAX"), *self.keys("zset"), self.timeout()],
            ),
            *[["ZRANGE", *general]] * 2,
            ["ZRANGESTORE", self.key("zset"), *general],
            ["ZREVRANGE", key, *by_rank, *self.some(["WITHSCORES"])],
            [self.pick("ZRANGEBYSCORE", "ZREVRANGEBYSCORE"), key, *by_score, *self.some(["WITHSCORES"], limit)],
            [self.pick("ZRANGEBYLEX", "ZREVRANGEBYLEX"), equal, *by_member, *self.some(limit)],
            self.pick(["ZCOUNT", key, *by_score], ["ZLEXCOUNT", equal, *by_member]),
            self.pick(
                ["ZREMRANGEBYRANK", key, *by_rank],
                ["ZREMRANGEBYSCORE", key, *by_score],
                ["ZREMRANGEBYLEX", equal, *by_member],
            ),
            [self.pick("ZUNION", "ZINTER", "ZDIFF"), *inputs, *combining],
            [self.pick("ZUNIONSTORE", "ZINTERSTORE", "ZDIFFSTORE"), key, *inputs, *combining],
            ["ZINTERCARD", *inputs, *self.some(["LIMIT", self.count()])],
            ["ZRANDMEMBER", key, self.often(ALL, 0), *self.some(["WITHSCORES"])],
            ["ZSCAN", key, 0, "COUNT", ALL, *self.some(["MATCH", "m1*"])],
        )
        return command

    def id(self) -> Any:
        recent = max(0, self.last - self.random.randrange(self.pick(3, 10, 200)))
        return self.often(self.pick(f"{recent}-0", recent, f"{recent}-1"), 0, "x", "1-x", "-")

    def on_stream(self) -> Command:
        key, group, consumer = self.key("stream"), self.pick("g", "g", "g", "h"), self.pick("ann", "bo")
        self.last = next(self.clock) // 3
        ids = [self.id() for _ in range(self.pick(1, 2, 6))]
        added = self.often(self.pick(f"{self.last}-*", f"{self.last}-*", self.last), self.id())
        trimming = self.pick(
            ["MAXLEN", *self.some(["="]), self.often(200, 0, 3, -1)], ["MINID", self.often(1, self.id())]
        )
        first, last = (self.pick(end, end, self.id(), f"({self.id()}") for end in "-+")
        streams = list(dict.fromkeys(self.keys("stream")))
        reading = self.some(["COUNT", self.count()], ["BLOCK", self.often(1, -1)])
        claiming = self.some(["FORCE"], ["JUSTID"], ["RETRYCOUNT", 7], ["IDLE", 5], ["LASTID", self.id()])
        fields = [word for member in self.members()[:3] for word in ("f", member)]
        command: Command = self.pick(
            *[["XADD", key, *self.some(["NOMKSTREAM"], trimming), added, *fields, *self.often([], ["odd"])]] * 8,
            self.pick(["XTRIM", key, *trimming], ["XLEN", key], ["XDEL", key, *ids]),
            ["XRANGE", key, first, last, *self.some(["COUNT", self.count()])],
            ["XREVRANGE", key, last, first, *self.some(["COUNT", self.count()])],
            self.often(["XLEN", key], ["XSETID", key, self.id(), *self.some(["MAXDELETEDID", self.id()])]),
            ["XREAD", *reading, "STREAMS", *streams, *(self.pick("$", self.id(), self.id()) for _ in streams)],
            *[
                ["XREADGROUP", "GROUP", group, consumer, *reading, *self.often([], ["NOACK"]), "STREAMS", *streams]
                + [self.pick(">", ">", 0, self.id()) for _ in streams]
            ]
            * 2,
            ["XGROUP", "CREATE", key, group, self.pick("$", 0, self.id()), *self.some(["MKSTREAM"])],
            self.often(
                ["XGROUP", "CREATECONSUMER", key, group, consumer],
                ["XGROUP", "DELCONSUMER", key, group, consumer],
                ["XGROUP", "SETID", key, group, self.pick("$", self.id()), *self.some(["ENTRIESREAD", 2])],
                ["XGROUP", "DESTROY", key, group],
            ),
            ["XACK", key, group, *ids],
            # Valkey finds nothing for `+` if the newest entry was deleted.
            self.pick(["XADD", f"{TAG}log", f"{self.last}-*", *fields], ["XREAD", "STREAMS", f"{TAG}log", "+"]),
            ["XPENDING", key, group, *self.pick([], [first, last, self.count(), *self.some([consumer])])],
            ["XCLAIM", key, group, consumer, self.often(0, 10**9, "x"), *ids, *claiming],
            ["XAUTOCLAIM", key, group, consumer, 0, first, *self.some(["COUNT", self.count()], ["JUSTID"])],
            self.pick(
                ["XINFO", "STREAM", key, *self.pick([], ["FULL"], ["FULL", "COUNT", 2])],
                ["XINFO", "GROUPS", key],
                ["XINFO", "CONSUMERS", key, group],
            ),
        )
        return command

    def on_string(self) -> Command:
        key, offset = self.key("string"), self.often(self.random.randrange(70), -1, "x", 9000)
        unit = self.pick([], [], ["BIT"], ["byte"])
        kind = self.often(self.pick("u1", "u8", "i5", "i16", "u63", "i64"), "u64", "x")
        place = self.pick(offset, f"#{self.random.randrange(4)}")
        write = [self.pick("SET", "INCRBY"), kind, place, self.pick(1, -1, 100, -300, 2**62)]
        overflow = ["OVERFLOW", self.pick("WRAP", "SAT", "FAIL")]
        command: Command = self.pick(
            ["SETBIT", key, offset, self.often(self.pick(0, 1), 2)],
            ["GETBIT", key, offset],
            ["BITCOUNT", key, *self.some([self.index(), self.index(), *unit])],
            ["BITPOS", key, self.pick(0, 1), *self.pick([], [self.index()], [self.index(), self.index(), *unit])],
            ["BITOP", self.pick("AND", "OR", "XOR", "NOT"), key, *self.keys("string")],
            ["BITFIELD", key, *self.some(overflow), *write, "GET", kind, place, *self.some(write)],
            ["BITFIELD_RO", key, "GET", kind, place],
            [self.pick("SET", "APPEND"), key, self.pick("hello", b"\xff\xff", b"\0")],
            ["GET", key],
        )
        return command

    def on_counter(self) -> Command:
        """The bytes of a HyperLogLog may differ, so no string command meets one."""
        key, other, third = (self.often(f"{TAG}hll{self.pick(1, 2, 3, 4)}", f"{TAG}h0") for _ in range(3))
        elements = [f"e{self.random.randrange(10**5)}" for _ in range(self.often(self.pick(0, 1, 1, 1, 40), 1500))]
        command: Command = self.pick(
            *[["PFADD", key, *elements]] * 3,
            *[["PFCOUNT", key, *self.some([other], [third])]] * 2,
            ["PFMERGE", key, *self.some([other], [third])],
            self.pick(["DEL", key], ["EXPIREAT", key, 4 * 10**9], ["EXPIRETIME", key]),
        )
        return command

    def place(self) -> list[Word]:
        east, north = self.pick((13.4, 52.5), (13.4, 52.5), (179.9, -20), (-179.9, -20), (0, 0))
        spread = self.pick(0.001, 0.09)
        near = [east + self.random.uniform(-spread, spread), north + self.random.uniform(-spread, spread)]
        return [self.often(near[0], 181, "x"), self.often(near[1], -86)]

    def on_places(self) -> Command:
        key, other = (self.often(f"{TAG}geo{self.pick(1, 1, 2)}", self.key("list")) for _ in range(2))
        member, second = (f"p{self.random.randrange(self.pick(3, 200))}" for _ in range(2))
        unit = self.often(self.pick("m", "km", "KM", "mi", "ft"), "yd")
        radius, width = (self.often(self.pick(0, 1, 8, 100, 900), -1, "x") for _ in range(2))
        # Without an order, or with ANY, the choice is the server's.
        order = [self.pick("ASC", "DESC"), *self.some(["COUNT", self.count()], ["COUNT", ALL, "ANY"])[:3]]
        order = order[:1] if order.count("COUNT") > 1 else order
        details = self.some(["WITHDIST"], ["WITHHASH"], ["WITHCOORD"])
        centre = self.pick(["FROMMEMBER", member], ["FROMLONLAT", *self.place()])
        area = self.pick(["BYRADIUS", radius, unit], ["BYBOX", width, radius, unit])
        ending = self.pick(details, details, ["STORE", other], self.often(["STORE", other], ["STORE", other, *details]))
        places = [word for _ in range(self.pick(1, 1, 3)) for word in (*self.place(), f"p{self.random.randrange(200)}")]
        command: Command = self.pick(
            *[["GEOADD", key, *self.some(["NX"], ["XX"], ["CH"]), *self.place(), member, *places]] * 4,
            ["GEODIST", key, member, second, *self.some([unit])],
            [self.pick("GEOPOS", "GEOHASH"), key, member, second],
            *[["GEOSEARCH", key, *centre, *area, *order, *details]] * 2,
            ["GEOSEARCHSTORE", f"{TAG}near", key, *centre, *area, *order, *self.some(["STOREDIST"])],
            ["ZRANGE", f"{TAG}near", 0, -1],
            [self.pick("GEORADIUS", "GEORADIUS_RO"), key, *self.place(), radius, unit, *order, *ending],
            [self.pick("GEORADIUSBYMEMBER", "GEORADIUSBYMEMBER_RO"), key, member, radius, unit, *order, *ending],
        )
        return command

    def on_sorting(self) -> Command:
        kind, number = self.pick("list", "set", "zset"), self.random.randrange(12)
        key, weight = self.often(f"{TAG}numbers-{kind}", self.key(kind)), self.often(self.random.randrange(5), "x")
        # The order of equal texts, and of a set that is not sorted, is the server's.
        by = self.pick([], ["ALPHA"], ["BY", f"{TAG}w*"], ["BY", f"{TAG}h*->f"], ["BY", f"{TAG}none*"])
        by = self.pick(by, by, ["BY", "nosort"]) if key in (f"{TAG}numbers-list", f"{TAG}numbers-zset") else by
        gets = self.some(["GET", "#"], ["GET", f"{TAG}w*"], ["GET", f"{TAG}h*->f"], ["GET", "constant"])
        options = self.some(["DESC"], ["LIMIT", self.index(), self.index()], ["STORE", f"{TAG}sorted"])
        adding = {"list": ["RPUSH", key], "set": ["SADD", key], "zset": ["ZADD", key, self.random.randrange(4)]}[kind]
        timing = self.some(["NX"], ["XX"], ["EXAT", self.often(4 * 10**9, 0, "x")], ["KEEPTTL"])
        command: Command = self.pick(
            [*adding, self.pick(number, number, -number, number / 4)],
            ["MSETEX", self.often(2, 0, 1, 9, "x"), f"{TAG}w{number}", weight, f"{TAG}w{number // 2}", 1, *timing],
            self.pick(["HSET", f"{TAG}h{number}", "f", weight], ["EXPIRETIME", f"{TAG}w{number}"]),
            *[[self.pick("SORT", "SORT", "SORT_RO"), key, *by, *gets, *options]] * 3,
            ["LRANGE", f"{TAG}sorted", 0, -1],
        )
        return command

    def general(self) -> Command:
        """A command that takes a key of any type, or needs a string."""
        kind = self.pick(*TYPES)
        key, other = self.key(kind), self.key(kind)
        command: Command = self.pick(
            [self.pick("TYPE", "EXISTS", "PERSIST", "EXPIRETIME", "TOUCH", self.often("TYPE", "DEL")), key],
            ["EXPIREAT", key, 4 * 10**9 + self.random.randrange(9)],
            [self.pick("GET", "STRLEN", "INCR", "GETEX", self.often("GET", "GETDEL")), key],
            [self.pick("SETNX", "APPEND", "GETSET", "DELIFEQ"), key, "1"],
            self.pick(["GETRANGE", key, 0, 1], ["SETRANGE", key, 1, self.pick("", "x")], ["INCRBYFLOAT", key, 1]),
            ["SET", key, "v", self.pick("NX", "GET")],
            ["MGET", key, other, self.key("string")],
            [self.pick("RENAME", "RENAMENX"), key, other],
            ["COPY", key, other, *self.some(["REPLACE"], ["DB", self.pick(0, 1, 16)])],
            self.often(["MGET", key], ["MOVE", key, self.pick(0, 1)]),
            ["COMMAND", "GETKEYS", "ZUNIONSTORE", key, 2, other, key],
            ["SCAN", 0, "COUNT", 1000, "TYPE", kind],
        )
        return command

    def data(self) -> Command:
        kinds = (self.on_hash, self.on_set, self.on_list, *[self.on_zset, self.on_stream] * 2, self.on_string)
        others = (self.on_fields, self.on_counter, self.on_places, self.on_sorting, self.general)
        command: Command = self.often(self.pick(*kinds, *others), self.on_subsequences)()
        return command

    def inner(self) -> Command:
        """A command that a block and a script may hold."""
        command = self.data()
        is_refused = command[0] in ("SCAN", "COMMAND") or "BLOCK" in command
        return self.inner() if is_refused else command

    def script(self) -> Command:
        command = self.inner()
        # A Lua table keeps no order of a map.
        has_maps = command[0] in ("LCS", "XINFO", "XREAD", "XREADGROUP")
        return ["EVAL", CALL if has_maps else self.pick(CALL, CALL, CALL3), 1, f"{TAG}hash1", *command]

    def batch(self) -> list[Command]:
        commands: list[Command] = []
        for _ in range(self.pick(1, 5, 30)):
            commands += self.pick(
                *[lambda: [self.data()]] * 10,
                *[lambda: [self.script()]] * 2,
                lambda: [["MULTI"], *(self.inner() for _ in range(self.pick(1, 3, 8))), ["EXEC"]],
            )()
            # Valkey 9.1 can stall on the rest of a long pipeline after a command that has blocked.
            if "BLOCK" in commands[-1] or 0.001 in commands[-1]:
                return commands
        if self.random.random() < 0.01:
            commands.append(["SELECT", self.pick(0, 0, 1)])
        return commands


def content(reply: Any) -> Any:
    return reply[1] if isinstance(reply, tuple) and reply[0] in "%~" else reply


def ordered(reply: Any, width: int) -> Any:
    """The same members, or pairs, in one order."""
    items = content(reply)
    if not isinstance(items, list):
        return reply
    width = 1 if items and isinstance(items[0], list) else width
    marker = reply[0] if isinstance(reply, tuple) else "*"
    return marker, sorted((items[at : at + width] for at in range(0, len(items), width)), key=repr)


def without_times(reply: Any) -> Any:
    items = content(reply)
    if not isinstance(items, list):
        return 0 if isinstance(reply, int) and reply > 10**12 else reply
    names = [None, *items]
    masked = [
        0 if isinstance(name, bytes) and name in TIMES else item for name, item in zip(names, items, strict=False)
    ]
    return reply[0] if isinstance(reply, tuple) else "*", [without_times(item) for item in masked]


def without_overflow(reply: Any) -> Any:
    """Lua's 2**63 is no integer. Valkey's cast of it depends on the processor, and Generation's saturates."""
    if isinstance(reply, list):
        return [without_overflow(item) for item in reply]
    return -(2**63) if reply == 2**63 - 1 else reply


def normalize(command: Command, reply: Any) -> Any:
    name = command[0]
    if isinstance(reply, Error):
        return re.sub(r" script: .*|(?<=unknown subcommand).*", "", reply)
    if name == "EVAL":
        return normalize(command[4:], without_overflow(reply))
    if name in UNORDERED or name in PAIRED:
        return ordered(reply, 2 if name == "HGETALL" or (name in PAIRED and len(command) == 4) else 1)
    if name in ("SCAN", "HSCAN", "SSCAN", "ZSCAN") and isinstance(reply, list):
        if name == "ZSCAN":
            # Valkey prints the scores of its two encodings differently.
            reply = [reply[0], [float(item) if at % 2 else item for at, item in enumerate(reply[1])]]
        return reply[0], ordered(reply[1], 2 if name in ("HSCAN", "ZSCAN") else 1)
    if name in ("SORT", "SORT_RO") and "ALPHA" in command and isinstance(reply, list):
        # Valkey compares texts only up to a zero byte.
        return [item.partition(b"\0")[0] if isinstance(item, bytes) else item for item in reply]
    if name in ("HTTL", "HPTTL") and isinstance(reply, list):
        return [min(left, 1) for left in reply]
    if name == "XPENDING" and len(command) > 3 and isinstance(reply, list):
        return [[entry, consumer, deliveries] for entry, consumer, _, deliveries in reply]
    return without_times(reply) if name == "XINFO" else reply


def short(value: object) -> str:
    return re.sub("L{50,}", "L…", repr(value))[:1500]


class Differential(unittest.TestCase):
    def compare(self, ours: Wire, theirs: Wire, generator: Generator, count: int) -> Counter[Word]:
        """Returns how often each command has succeeded."""
        batch: list[Command] = [["FLUSHALL"]]
        succeeded: Counter[Word] = Counter()
        while count > 0:
            queued: list[Command] = []
            for command, our, their in zip(batch, ours.pipeline(batch), theirs.pipeline(batch), strict=True):
                results = [(command, our, their)]
                if command[0] == "EXEC" and isinstance(our, list) and isinstance(their, list):
                    results = list(zip(queued, our, their, strict=True))
                queued = [*queued, command] if their == "QUEUED" else []
                for sent, one, other in results:
                    if normalize(sent, one) != normalize(sent, other):
                        self.fail(f"REDIS_SEED={SEED}: {short(sent)}\nGeneration: {short(one)}\nValkey: {short(other)}")
                    succeeded[sent[0]] += not isinstance(one, Error)
            count -= len(batch)
            batch = generator.batch()
        return succeeded

    def check(self, count: int, *options: str, is_sliced: bool = False) -> Counter[Word]:
        cluster = Cluster("--shards", "4", "--durability", "memory", *options, env=SLICED if is_sliced else None)
        self.addCleanup(cluster.stop)
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        succeeded: Counter[Word] = Counter()
        for protocol in (2, 3):
            ours, theirs = cluster.connect(), valkey.connect()
            for wire in (ours, theirs):
                self.assertNotIsInstance(wire("HELLO", protocol), Error)
            with self.subTest(protocol=protocol):
                succeeded += self.compare(ours, theirs, Generator(SEED * 1_000 + count + protocol), count)
        return succeeded

    def test_standalone(self) -> None:
        succeeded = self.check(15_000, "--cores", "2")
        self.assertGreater(len(succeeded), 140, sorted(map(str, succeeded)))

    def test_arguments_at_the_ends_of_64_bits(self) -> None:
        cluster, valkey = Cluster("--shards", "1", "--durability", "memory"), Valkey()
        self.addCleanup(cluster.stop)
        self.addCleanup(valkey.stop)
        ours, theirs = cluster.connect(), valkey.connect()
        filling = ["FLUSHALL", "RPUSH l a b a", "XADD x 5-5 a 1", "XGROUP CREATE x g 0", "SET s 10", "ZADD z 1 a"]
        lines = [
            *("LREM l N a", "LPOS l a RANK N", "LPOS l a COUNT N", "LRANGE l N N", "LPOP l N", "SRANDMEMBER none N"),
            *("HRANDFIELD none N WITHVALUES", "ZRANDMEMBER none N", "ZRANDMEMBER none N WITHSCORES", "ZPOPMIN z N"),
            *("XREAD BLOCK N STREAMS x 0", "XAUTOCLAIM x g c 0 0 COUNT N", "WAIT 0 N", "EXPIRE s N", "INCRBY s N"),
            *("GETRANGE s N N", "BITCOUNT s 0 N", "ZRANGE z 0 N", "SORT l ALPHA LIMIT 0 N", "MSETEX 1 s 1 PX N"),
        ]
        for line, number in itertools.product(lines, (2**63 - 1, -(2**63), 1 - 2**63, 2**62, 2**63)):
            batch: Any = [[number if word == "N" else word for word in text.split()] for text in (*filling, line)]
            self.assertEqual(ours.pipeline(batch)[-1], theirs.pipeline(batch)[-1], batch[-1])

    def test_deletions_of_entries_beside_redis(self) -> None:
        """Valkey lacks these commands. `REDIS_SERVERS` names releases of Redis, the newest last."""
        program = os.environ.get("REDIS_SERVERS", "").split(":")[-1]
        if not program:
            self.skipTest("REDIS_SERVERS is not set")
        cluster, redis = Cluster("--shards", "1", "--durability", "memory"), Valkey(program=program)
        self.addCleanup(cluster.stop)
        self.addCleanup(redis.stop)
        ours, theirs, choose = cluster.connect(), redis.connect(), Generator(SEED)
        for number in range(1, 3_000):
            key, group = choose.often("x", "none"), choose.pick("g", "g", "h")
            ids = [choose.often(max(1, number - choose.random.randrange(30)), "x") for _ in range(choose.pick(1, 9))]
            options = choose.some(["KEEPREF"], ["DELREF"], ["ACKED"])
            options = choose.pick(options[:1], options) + ["IDS", choose.often(len(ids), 0, 1, 20), *ids]
            command = choose.pick(
                *[["XREADGROUP", "GROUP", group, "ann", "COUNT", 9, "STREAMS", "x", ">"]] * 2,
                *[["XDELEX", key, *options], ["XACKDEL", key, group, *options]] * 2,
                ["XACK", "x", group, *ids],
                choose.often(["XGROUP", "CREATE", "x", group, "$"], ["XGROUP", "DESTROY", "x", group]),
            )
            batch: Any = [["XADD", "x", number, "f", 1], command, ["XLEN", "x"], ["XPENDING", "x", group]]
            self.assertEqual(ours.pipeline(batch), theirs.pipeline(batch), f"REDIS_SEED={SEED}: {command}")

    def test_a_hyperloglog_goes_on_counting_on_the_other_server(self) -> None:
        cluster, valkey = Cluster("--shards", "1", "--durability", "memory"), Valkey()
        self.addCleanup(cluster.stop)
        self.addCleanup(valkey.stop)
        wires, added = [cluster.connect(), valkey.connect()], 0
        for count in (0, 1, 30, 300, 1, 3000, 1, 1, 20_000):
            wires.reverse()
            wires[0]("PFADD", "visits", *range(added, added + count))
            added += count
            estimate = wires[0]("PFCOUNT", "visits")
            wires[1]("SET", "visits", wires[0]("GET", "visits"))
            self.assertEqual(wires[1]("PFCOUNT", "visits"), estimate)
            self.assertAlmostEqual(estimate, added, delta=added / 40)
        for damaged in (b"HYLL", b"HYLL\1" + bytes(10) + b"\x80\x7f", b"HYLL\1" + bytes(10) + b"\x80\x7f\xff\0"):
            commands: Any = [["SET", "visits", damaged], ["PFCOUNT", "visits"], ["PFMERGE", "visits"]]
            self.assertEqual(wires[0].pipeline(commands), wires[1].pipeline(commands))

    def test_long_units(self) -> None:
        self.check(2_000, "--nodes", "3", is_sliced=True)

    def test_replicated(self) -> None:
        self.check(2_000, "--nodes", "3")
