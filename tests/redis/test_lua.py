"""Runs the same scripts on Valkey and on Generation, and compares the replies: fixed and random, with binary strings.

The cases stay clear of the differences that docs/redis.md lists, and of the order of a table's keys.
"""

import json
import os
import random
import re
import signal
import threading
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness import Cluster, Command, Error, Valkey, Wire, Word

SEED = int(os.environ.get("REDIS_SEED", "1"))

# `show` turns any values into one string, with sorted keys and exact numbers. `try` shows how a call ends.
PRELUDE = """
local function show(...)
  local parts = {}
  for i = 1, select('#', ...) do
    local v = select(i, ...)
    if type(v) == 'table' then
      local fields = {}
      for key, value in pairs(v) do fields[#fields + 1] = show(key) .. '=' .. show(value) end
      table.sort(fields)
      parts[i] = '{' .. table.concat(fields, ',') .. '}'
    elseif type(v) == 'number' then parts[i] = v ~= v and 'nan' or string.format('%.17g', v)
    elseif type(v) == 'string' then parts[i] = '<' .. (v:gsub('.', function(c) return c:byte() .. ' ' end)) .. '>'
    elseif type(v) == 'boolean' then parts[i] = tostring(v)
    else parts[i] = type(v) end
  end
  return table.concat(parts, ';')
end
local function shown(ok, ...) return ok and show(...) or 'raised ' .. tostring((...)) end
local function try(...) return shown(pcall(...)) end
"""

# One script a line.
CASES = r"""
return {1/3 .. '', 1e15 .. '', 1700000000000 * 4096 .. '', tostring(2^53), table.concat({0.1 + 0.2}), #'\x41'}
return {1 .. '', 9 .. '', 10 .. '', 99999999999999 .. '', 1e14 .. '', 0 .. '', -7 .. '', 100.5 .. '', 1 / 0 .. ''}
return {tonumber('0x1F'), tonumber(' 1e2 '), tonumber('z', 36), tostring(tonumber('1a')), '10' + 1, 7 % -3}
return string.format('%5.2f|%d|%x|%s|%q|%-5s|%e', 1.005, 2^40, 255, 1.5, 'a\0\n"', 'ab', 1e300)
return {'a\0b' < 'a\0c', 'a' < 'a\0', '' < 'a', math.mod(7, 3), string.gfind == string.gmatch, table.maxn({[9] = 1})}
local t = {} for _, n in ipairs{0.1, 1e15, 2^62, 2^63, 1e19, 5e18} do t[#t + 1] = redis.call('echo', n) end return t
local t = {} for _, n in ipairs{1e-5, 1.5e-7, 1.234e-5, 1/0, -1/0} do t[#t + 1] = redis.call('echo', n) end return t
return {redis.call('echo', 1700000000.1234567), redis.call('echo', 1/3), redis.call('echo', -1234567.125)}
return {{double = 1e20}, {double = 0.1}, {double = 1/0}, {double = 0/0}, {double = 3}, {big_number = '1\r\n2'}}
return {{verbatim_string = {format = 'md', string = 'x\0\255'}}, {verbatim_string = {format = 'long', string = ''}}}
return {true, false, cjson.null, print == nil, 1}
return {true, false, cjson.null, function() end, {map = {}}, {set = {[1] = 1}}, {map = {[true] = {1}}}, nil, 1}
redis.setresp(3) return {true, false, redis.call('get', 'none') == nil, {map = {a = false}}}
redis.setresp(3) return false
redis.setresp(3) redis.setresp(2) return {redis.call('get', 'none') == false, false}
redis.setresp(3) return show(redis.call('mget', 'none', 'none'), redis.call('ping'), redis.pcall('get', {}).err)
return redis.setresp(4)
return redis.setresp()
return {{err = 'x'}, {ok = 'a\0b'}, {ok = 'a\r\nb'}, {err = 1}, {ok = 1}}
return {err = 'MY fault\r\n'}
return {redis.error_reply('-x'), redis.error_reply('a b\r\n'), redis.error_reply(1), redis.status_reply()}
return {redis.sha1hex(''), redis.sha1hex('\0\255'), redis.sha1hex(1), redis.sha1hex(('x'):rep(10000))}
return redis.sha1hex()
return {redis.replicate_commands(), redis.breakpoint(), redis.REPL_ALL}
local n = redis.REDIS_VERSION_NUM return redis.REDIS_VERSION == ('%d.%d.%d'):format(n / 65536, n / 256 % 256, n % 256)
redis.log(redis.LOG_DEBUG, 'a', 1) redis.set_repl(redis.REPL_ALL) return redis == server
return redis.log(9, 'a')
return redis.log('a', 'b')
return redis.set_repl(9)
return redis.call()
return redis.pcall('get', {})
return {pcall(redis.call, 'incrby', 'none', 'x')}
return {xpcall(function() redis.call('incrby', 'none', 'x') end, function(e) return e.err end)}
return {pcall(error, {err = 'a'})}
return show(select(2, pcall(error, {1})), nil)
error('x')
error()
error(true)
error({})
error({err = 'MY fault'})
error('a\0b')
local t = nil return t.x
return 1 + {}
return missing
leak = 1
KEYS = 1
KEYS[1] = 'own' return KEYS
string.len = nil
redis.call = 1
cjson.encode = 1
rawset(_G, 'a', 1)
setmetatable(_G, {})
table.insert(math, 1)
getmetatable('').__index = 1
getmetatable(_G).__index = 1
return {type(string), type(getmetatable(math)), type(getmetatable('')), rawget(_G, 'bit') == bit, _G._G == _G}
local t = {} for name in pairs(bit) do t[name] = 1 end return show(t)
return show(struct, cjson, coroutine, table, string, math)
return {loadstring('return ...')(7), select(2, loadstring('(')), select(2, loadstring('\27Lua', '=name'))}
local t = {'return ', '1 + ', '2'} return load(function() return table.remove(t, 1) end)()
return try(load, function() return {} end)
local f = coroutine.wrap(function(a) return coroutine.yield(redis.call('echo', a)) + 1 end) return {f('x'), f(1)}
return try(coroutine.resume, coroutine.create(function() pcall(coroutine.yield) error('x') end))
return {collectgarbage(), collectgarbage('count') > 0, gcinfo() > 0, try(collectgarbage, 'x')}
math.randomseed(7) return show(math.random(1000), math.random(5, 1000), math.random())
math.randomseed(-1) return {math.random(1e9), try(math.random, 0), try(math.random, 2, 1), try(math.random, 1, 2, 3)}
return {unpack({}, 0, 2147483647)}
local t = {} for i = 1, 7990 do t[i] = 'none' end return redis.call('exists', unpack(t, 1, 1000)) + #{unpack(t)}
return {('x'):rep(0), ('ab'):rep(3), ('x'):rep(-1), #('abc'):rep(20000), string.rep(1, 2)}
return try(string.gsub, 'abc', '%w', {a = 1, b = true})
return try(string.gsub, 'abc', '()(%w)', function(at, c) return at > 1 and c .. at end)
return try(string.gsub, 'abc', '.', setmetatable({}, {__index = function(_, c) return c:upper() end}), 2)
return try(string.gsub, 'a', 'a')
return try(string.match, ('a'):rep(40), ('(a)'):rep(33))
return try(cjson.encode, {[1] = 1, [20] = 2})
return {cjson.encode({[1] = 1, [5] = 2}), cjson.encode({[1.5] = 1}), cjson.encode({[0] = 1}), cjson.encode(nil)}
return {try(cjson.encode, {[true] = 1}), try(cjson.encode, type), try(cjson.encode, 1/0), try(cjson.encode)}
local t = {} t[1] = t return cjson.encode(t)
return cjson.decode(('['):rep(1001))
local j = cjson.new() return {show(j.encode_sparse_array(true)), j.encode({[20] = 2}), cjson.encode_sparse_array()}
local j = cjson.new() j.encode_sparse_array(nil, 0) return {j.encode({[20] = 2}), try(j.encode_max_depth, 1, 2)}
local j = cjson.new() j.encode_max_depth(2) return {j.encode({{}}), try(j.encode, {{{}}}), try(j.encode_max_depth, 0)}
local j = cjson.new() j.decode_max_depth(1) return {try(j.decode, '[]'), try(j.decode, '[{}]'), j.decode_max_depth()}
local j = cjson.new() j.encode_number_precision(3) return {j.encode({1/3, 1234}), try(j.encode_number_precision, 15)}
local j = cjson.new() return {j.encode_invalid_numbers('null'), j.encode({1/0, 0/0}), try(j.encode_keep_buffer, 'x')}
local j = cjson.new() j.encode_invalid_numbers(true) return {j.encode({1/0, -1/0, 0/0}), j.encode_keep_buffer('off')}
local t = {} t[1] = t return cmsgpack.pack(t)
return {cmsgpack.pack(2^63, -2^63, 1/0, 0.5, 0.1, type, cjson.null, nil, {}, {[2] = 1}), try(cmsgpack.pack)}
local t = {} for _, n in ipairs{31, 32, 255, 256, 65535, 65536} do t[#t + 1] = cmsgpack.pack(('x'):rep(n)) end return t
local t = {} for i = 1, 70000 do t[i] = i - 35000 end return redis.sha1hex(cmsgpack.pack(t))
local t = {} for i = 1, 20 do t['k' .. i] = i end return show(cmsgpack.unpack(cmsgpack.pack(t)))
return {try(struct.pack, 'i33', 1), try(struct.pack, '!3i', 1), try(struct.size, 'i99999999999'), try(struct.pack, 'b')}
return {try(struct.pack, 'z'), try(struct.unpack, 'b', 'a', 3), try(struct.unpack, 'b', 'abc', 2)}
return show(struct.unpack('Bc0s', struct.pack('Bc0s', 3, 'a\0c', 'de')))
return {try(bit.band), try(bit.tobit, 'x'), bit.tohex(1, -2^31), bit.tohex(255, 0), bit.tobit('3')}
""".strip().splitlines()

SHEBANGS = [
    "#!lua\nreturn redis.call('set', 'none{x}', 1, 'xx')",
    "#!lua flags=\nreturn 1",
    "#!LUA flags=allow-oom,allow-stale flags=no-cluster,allow-cross-slot-keys\nreturn 1",
    "#!lua flags=no-writes\nreturn redis.call('get', 'none{x}')",
    "#!lua flags=no-writes\nreturn type(redis.pcall('del', 'none{x}'))",
    "#!lua flags=no-writes,\nreturn 1",
    "#!lua flags=unknown\nreturn 1",
    "#!lua name=a\nreturn 1",
    "#!lua\n\nerror('on the third line')",
]


def words(text: str) -> list[str]:
    return text.split()


NUMBERS = words("0 1 -1 2 7 31 32 33 -32 -33 127 128 255 256 -128 -129 65535 65536 -32769 0.5 2.5 -1.5 0.1 1e-7")
NUMBERS += words("2^31 -2^31 2^32 2^32+5 -2^31-1 2^40+3 2^53 1e14 1e15 123456789.125")
PATTERN_PARTS = rb"a b . %a %d %s %W %z %p %x %. % [ab] [^a] [a-c] [%d_] []] [a-] [ ] * + - ? ( ) () ^ $ %1 %2".split()
PATTERN_PARTS += [b"%b()", b"%b", b"%f[%w]", b"%f", b"(a*)", b"(.)", b"(%w+)", b".-", b"\0", b"\xff", b"[\x80-\xff]"]
JSON_PARTS = rb'[ ] { } , : "a" "" " true false null nul 1 -0 1.5e3 01 0x1F +1 - 1e inf -Infinity NaN x \ \n'.split()
JSON_PARTS += rb'"\u00e9\n\/" "\ud83d\ude00" "\ud83d" "\ude00" "\u12" "\x" "\u0000" {"a": [1,'.split()
JSON_PARTS += [b" ", b"\t", b"\0", b'"\xff\x01"']
FORMAT_PARTS = words("b B h H l L T i I i1 I2 i3 I7 i8 f d x c c3 Bc0 s < > ! !2 !4") + [" "]


class Generator:
    """Each method gives a Lua expression, and its ARGV."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def join(self, parts: list[bytes], most: int) -> bytes:
        return b"".join(self.random.choices(parts, k=self.random.randint(0, most)))

    def binary(self) -> bytes:
        return self.random.randbytes(self.pick(0, 1, 3, 12, 40))

    def value(self, depth: int = 3) -> str:
        """Tables with keys have one, since the order of several differs."""
        if depth > 0 and self.random.random() < 0.5:
            items = [self.value(depth - 1) for _ in range(self.pick(0, 1, 2, 4))]
            key = self.pick("ARGV[1]", "'key'", *NUMBERS[:18])
            return str("{" + self.pick(", ".join(items), f"[{key}] = {self.value(depth - 1)}") + "}")
        return str(self.pick("ARGV[1]", "ARGV[2]", "true", "false", "cjson.null", *self.random.sample(NUMBERS, 3)))

    def bit(self) -> tuple[str, list[Word]]:
        name = self.pick(*words("tobit bnot bswap band bor bxor lshift rshift arshift rol ror tohex"))
        return f"try(bit.{name}, {', '.join(self.random.choices(NUMBERS, k=self.pick(1, 2, 2, 3)))})", []

    def pattern(self) -> tuple[str, list[Word]]:
        subject = self.join([b"a", b"a", b"b", b"c", b"1", b" ", b"(", b")", b".", b"]", b"\0", b"\xff", b"\v"], 10)
        start = self.pick("nil", "nil", 0, 2, -2, 20, -20)
        call = self.pick(
            f"string.find, ARGV[1], ARGV[2], {start}, {self.pick('nil', 'nil', 'true')}",
            f"string.match, ARGV[1], ARGV[2], {start}",
            f"string.gsub, ARGV[1], ARGV[2], ARGV[3], {start}",
            "string.gsub, ARGV[1], ARGV[2], show",
            "function() local t = {} for a, b in ARGV[1]:gmatch(ARGV[2]) do t[#t + 1] = {a, b} end return t end",
        )
        replacement = self.join([b"x", b"%0", b"%1", b"%2", b"%%", b"%", b"\0"], 3)
        return f"try({call})", [subject, self.join(PATTERN_PARTS, 4), replacement]

    def encoding(self) -> tuple[str, list[Word]]:
        encode, decode = self.pick(("cjson.encode", "cjson.decode"), ("cmsgpack.pack", "cmsgpack.unpack"))
        body = f"local text = {encode}({self.value()}) return text, {decode}(text)"
        return f"try(function() {body} end)", [self.binary(), self.binary()]

    def json(self) -> tuple[str, list[Word]]:
        text = bytearray(json.dumps({"a": [1.5, None, "é😀\n"], "b": {"c": True}}).encode())
        text[self.random.randrange(len(text))] = self.random.randrange(256)
        decode = self.pick(
            "cjson.decode", "function(s) local j = cjson.new() j.decode_invalid_numbers(false) return j.decode(s) end"
        )
        return f"try({decode}, ARGV[1])", [self.pick(bytes(text), *(self.join(JSON_PARTS, 5) for _ in range(3)))]

    def msgpack(self) -> tuple[str, list[Word]]:
        data = bytes(self.pick(0, 1, 2, 0x81, 0x92, 0xA1, 0xFF, self.random.randrange(0xC0, 0xE0)) for _ in range(12))
        number, offset = self.pick(-1, 0, 1, 3), self.pick("nil", 0, 2, 12, 13)
        call = self.pick(
            "unpack, ARGV[1]", f"unpack_one, ARGV[1], {offset}", f"unpack_limit, ARGV[1], {number}, {offset}"
        )
        return f"try(cmsgpack.{call})", [data]

    def struct(self) -> tuple[str, list[Word]]:
        form = "".join(self.random.choices(FORMAT_PARTS, k=self.pick(1, 2, 4)))
        values = ", ".join(self.pick("ARGV[2]", *self.random.sample(NUMBERS, 6)) for _ in range(4))
        call = self.pick(
            f"pack, ARGV[1], {values}", f"unpack, ARGV[1], ARGV[2], {self.pick('nil', 'nil', 0, 1)}", "size, ARGV[1]"
        )
        return f"try(struct.{call})", [form, self.binary()]


def normalize(reply: Any) -> Any:
    """Valkey leaves the script's SHA-1 out of an error, and calls the `redis` table `server`."""
    if isinstance(reply, Error):
        return Error(re.sub("[0-9a-f]{40}, ", "", reply).replace("server.", "redis."))
    return reply


class Lua(unittest.TestCase):
    cluster: Cluster
    valkey: Valkey

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--durability", "memory", "--shards", "2")
        cls.addClassCleanup(cls.cluster.stop)
        cls.valkey = Valkey()
        cls.addClassCleanup(cls.valkey.stop)

    def connect(self, protocol: int) -> tuple[Wire, Wire]:
        wires = self.cluster.connect(), self.valkey.connect()
        for wire in wires:
            self.assertNotIsInstance(wire("HELLO", protocol), Error)
        return wires

    def compare(self, commands: list[Command], protocol: int = 2) -> None:
        ours, theirs = self.connect(protocol)
        differences = []
        for start in range(0, len(commands), 50):
            batch = commands[start : start + 50]
            for command, our, their in zip(batch, ours.pipeline(batch), theirs.pipeline(batch), strict=True):
                our, their = normalize(our), normalize(their)
                if (type(our), our) != (type(their), their):
                    script = str(command[1]).removeprefix(PRELUDE)
                    differences.append(
                        f"{script} {command[3:]}\n  Generation: {our!r:.600}\n  Valkey:     {their!r:.600}"
                    )
        self.assertFalse(len(differences), f"REDIS_SEED={SEED}\n" + "\n".join(differences[:12]))

    def compare_random(self, method: Callable[[Generator], tuple[str, list[Word]]], count: int) -> None:
        generator = Generator(SEED)
        calls = (method(generator) for _ in range(count))
        self.compare([["EVAL", f"{PRELUDE}return {call}", 0, *arguments] for call, arguments in calls])

    def test_cases(self) -> None:
        for protocol in (2, 3):
            with self.subTest(protocol=protocol):
                self.compare([["EVAL", PRELUDE + case, 1, "none"] for case in CASES], protocol)

    def test_flags(self) -> None:
        self.compare([["EVAL", script, 1, "none{x}"] for script in SHEBANGS])

    def test_bit(self) -> None:
        self.compare_random(Generator.bit, 500)

    def test_patterns(self) -> None:
        self.compare_random(Generator.pattern, 2_000)

    def test_encoding(self) -> None:
        self.compare_random(Generator.encoding, 600)

    def test_json_decoding(self) -> None:
        self.compare_random(Generator.json, 1_000)

    def test_msgpack_decoding(self) -> None:
        self.compare_random(Generator.msgpack, 600)

    def test_struct(self) -> None:
        self.compare_random(Generator.struct, 1_000)


class Nodes(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = Cluster("--durability", "memory", "--nodes", "3")
        self.addCleanup(self.cluster.stop)

    def test_random_numbers_differ_between_runs_nodes_and_restarts(self) -> None:
        def draw(node: int) -> list[int]:
            return self.cluster.connect(node).pipeline([["EVAL", "return math.random(2^50)", 0]] * 2)

        drawn = [number for node in (1, 2, 3) for number in draw(node)]
        self.cluster.restart(1)
        drawn += draw(1)
        self.assertEqual({type(number) for number in drawn}, {int})
        self.assertEqual(len(set(drawn)), 8)

    def test_pipelined_scripts_run_once_while_their_nodes_are_preempted(self) -> None:
        wire, is_done = self.cluster.connect(), threading.Event()

        def preempt() -> None:
            while not is_done.wait(0.002):
                for number in (signal.SIGSTOP, signal.SIGCONT):
                    for node in self.cluster.nodes:
                        self.cluster.signal(node, number)
                    time.sleep(0.003 if number == signal.SIGSTOP else 0)

        script = "for _ = 1, 19 do redis.call('INCR', KEYS[1]) end return redis.call('INCR', KEYS[1])"
        with ThreadPoolExecutor() as pool:
            pool.submit(preempt)
            try:
                replies = wire.pipeline([["EVAL", script, 1, "preempted"]] * 100)
            finally:
                is_done.set()
        self.assertEqual(replies, list(range(20, 2_001, 20)))

    def test_hostile_scripts_end_and_the_node_goes_on(self) -> None:
        sparse = ", ".join(f"[{2**power}] = 1" for power in range(29, -1, -1))
        wire = self.cluster.connect()
        for script in [
            "return {unpack({}, 0, 2147483647)}",
            f"local t = {{{sparse}}} table.remove(t, 1)",
            "local s = ('\\0'):rep(8e6) local t = s .. 'x' while s < t do end",
            "local s = 'x' while true do s = s .. s end",
        ]:
            self.assertIsInstance(wire("EVAL", script, 1, "key"), Error, script)
            self.assertEqual(wire("EVAL", "return redis.call('set', KEYS[1], 1)", 1, "key"), "OK")
