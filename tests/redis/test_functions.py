"""Libraries of functions: beside Valkey, across nodes and restarts, and on their way in and out."""

import signal
import subprocess
import time
import unittest
from typing import Any, ClassVar

from nodes import GENERATION

from harness import Cluster, Command, Error, Valkey, Wire, wait_until

REGISTER = "redis.register_function"
JOBS = f"""#!lua name=jobs
local function put(keys, args) return redis.call('RPUSH', keys[1], unpack(args)) end
{REGISTER}('put', put)
{REGISTER}('undeclared', function(_, args) return redis.call('INCR', args[1]) end)
{REGISTER}('fail', function(keys) redis.call('INCR', keys[1]) error('after the write') end)
{REGISTER}('globals', function() return KEYS end)
{REGISTER}('late', function() {REGISTER}('other', put) end)
{REGISTER}{{function_name = 'sneak', callback = put, flags = {{'no-writes'}}}}
{REGISTER}{{
  function_name = 'Length', description = 'Counts the jobs', flags = {{'allow-stale', 'no-writes'}},
  callback = function(keys) return {{redis.call('LLEN', keys[1]), {{double = 0.5}}, cjson.encode(keys)}} end
}}
"""
BAD_HEADS = [
    "return 1",
    "#!lua\nx",
    "#!js name=a\n",
    "#!lua name=a name=b\n",
    "#!lua name=a x=1\n",
    "#!lua name=a",
]
BAD_BODIES = [
    "",
    "(",
    "redis.call('ping')",
    f"{REGISTER}()",
    f"{REGISTER}('f')",
    f"{REGISTER}('f', 1)",
    f"{REGISTER}('f-', function() end)",
    f"{REGISTER}{{function_name = 'f'}}",
    f"{REGISTER}{{callback = function() end}}",
    f"{REGISTER}{{function_name = 'f', callback = function() end, other = 1}}",
    f"{REGISTER}{{function_name = 'f', callback = function() end, flags = {{'x'}}}}",
    f"{REGISTER}('f', function() end) {REGISTER}('f', function() end)",
    f"{REGISTER}('PUT', function() end)",
]
CALLS = """
    FCALL put 1 q a b; FCALL PUT 1 q c; FCALL length 1 q; FCALL_RO length 1 q; FCALL_RO put 1 q d; FCALL sneak 1 q d;
    FCALL undeclared 0 n; FCALL fail 1 n; GET n; FCALL put 1 n a; FCALL globals 0; FCALL late 0; FCALL none 0;
    FCALL put x; FCALL put -1; FCALL put 2 q; FCALL put; COMMAND GETKEYS FCALL put 1 q a;
    MULTI; FCALL put 1 q e; FCALL none 0; FCALL_RO length 1 q; EXEC; FLUSHALL; FCALL put 1 q a;
    FUNCTION STATS; FUNCTION LIST; FUNCTION LIST WITHCODE LIBRARYNAME J*; FUNCTION LIST LIBRARYNAME x;
    FUNCTION LIST x; FUNCTION LIST LIBRARYNAME; FUNCTION KILL; FUNCTION LOAD x y; FUNCTION FLUSH x; FUNCTION RESTORE x;
    FUNCTION RESTORE x y; FUNCTION DELETE none; FUNCTION DELETE jobs; FCALL put 1 q a; FUNCTION FLUSH ASYNC
"""


def constant(name: str, value: int) -> str:
    """A library whose one function has its name."""
    return f"#!lua name={name}\n{REGISTER}('{name}', function() return {value} end)"


def names(wire: Wire) -> list[bytes]:
    return sorted(library[1] for library in wire("FUNCTION", "LIST"))


def comparable(reply: Any) -> Any:
    """Errors that come from Lua are compared by their first word, and functions in any order."""
    if isinstance(reply, Error):
        words = ("script", "registering", "user_function", "Function PUT", "Function names", "in the library")
        return reply.split()[0] if any(word in reply for word in words) else reply
    if not isinstance(reply, list | tuple):
        return reply
    items = [comparable(item) for item in reply]
    if items[:1] == [b"library_name"]:
        items[5] = sorted(items[5], key=repr)
    return items


class Functions(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--nodes", "3", "--shards", "3", "--cores", "2")
        cls.addClassCleanup(cls.cluster.stop)

    def setUp(self) -> None:
        self.wire = self.cluster.connect()
        self.assertEqual(self.wire.pipeline([["FLUSHALL"], ["FUNCTION", "FLUSH"]]), ["OK", "OK"])

    def valkey(self) -> tuple[Wire, str]:
        valkey = Valkey(has_port=True)
        self.addCleanup(valkey.stop)
        return valkey.connect(), f"redis://127.0.0.1:{valkey.port}"

    def test_replies_are_those_of_valkey(self) -> None:
        theirs, _ = self.valkey()
        sources = [
            JOBS,
            JOBS,
            *BAD_HEADS,
            *(f"#!lua name=bad\n{body}" for body in BAD_BODIES),
        ]
        commands: list[Command] = [["FUNCTION", "LOAD", source] for source in sources]
        commands += [
            ["FUNCTION", "LOAD", "REPLACE", JOBS],
            ["EVAL", "return KEYS", 1, "q"],
        ]
        commands += [[*line.split()] for line in CALLS.split(";")]
        for protocol in (2, 3):
            for wire in (self.wire, theirs):
                wire.pipeline([["HELLO", protocol], ["FLUSHALL"]])
            for command, our, their in zip(
                commands,
                self.wire.pipeline(commands),
                theirs.pipeline(commands),
                strict=True,
            ):
                with self.subTest(protocol=protocol, command=command):
                    self.assertEqual(comparable(our), comparable(their))

    def test_dumps_go_both_ways(self) -> None:
        theirs, _ = self.valkey()
        theirs("FUNCTION", "LOAD", JOBS)
        self.wire("FUNCTION", "LOAD", constant("own", 1))
        payload = theirs("FUNCTION", "DUMP")
        self.assertEqual(self.wire("FUNCTION", "RESTORE", payload), "OK")
        self.assertRegex(self.wire("FUNCTION", "RESTORE", payload), "already exists")
        self.assertEqual(
            theirs("FUNCTION", "RESTORE", self.wire("FUNCTION", "DUMP"), "REPLACE"),
            "OK",
        )
        self.assertEqual(self.wire("FUNCTION", "RESTORE", payload, "FLUSH"), "OK")
        self.assertEqual([names(self.wire), names(theirs)], [[b"jobs"], [b"jobs", b"own"]])

    def test_every_core_calls_the_newest_code(self) -> None:
        wires = [self.cluster.connect(node) for node in (1, 2, 3) for _ in range(3)]
        for value, loader in enumerate(wires):
            self.assertEqual(loader("FUNCTION", "LOAD", "REPLACE", constant("f", value)), b"f")
            self.assertEqual([wire("FCALL", "f", 1, value) for wire in wires], [value] * len(wires))

    def test_a_change_needs_every_key_and_a_call_has_its_callers_rights(self) -> None:
        tenant = self.cluster.connect(2, self.cluster.tenant("one", "read,write@0"))
        narrow = self.cluster.connect(2, self.cluster.tenant("narrow", "read,write:a/"))
        application = self.cluster.connect(3, self.cluster.tenant("all", "read,write"))
        self.assertEqual(application("FUNCTION", "LOAD", JOBS), b"jobs")
        for words in (
            ["LOAD", "REPLACE", JOBS],
            ["DELETE", "jobs"],
            ["FLUSH"],
            ["RESTORE", "x"],
        ):
            self.assertRegex(tenant("FUNCTION", *words), "^NOPERM .*every database")
        self.assertEqual(narrow("FCALL", "undeclared", 0, "a/n"), 1)
        self.assertRegex(narrow("FCALL", "undeclared", 0, "b/n"), "^NOPERM")

    def test_libraries_outlast_a_snapshot_and_a_restart_of_every_node(self) -> None:
        self.wire("FUNCTION", "LOAD", constant("early", 1))
        self.cluster.run("snapshot", "now")
        self.wire("FUNCTION", "LOAD", constant("late", 2))
        for node in self.cluster.nodes:
            self.cluster.restart_node(node)
        calls: list[Command] = [["FCALL", "early", 0], ["FCALL", "late", 0]]
        self.assertEqual(self.cluster.connect().pipeline(calls), [1, 2])

    def test_backups_files_and_servers_carry_libraries(self) -> None:
        theirs, url = self.valkey()
        self.wire.pipeline([["FUNCTION", "LOAD", constant("f", 7)], ["SET", "a", 1]])
        for out, back in [
            (
                ["backup", "create", "backups"],
                ["backup", "restore", "backups", "--merge"],
            ),
            (["kv", "export", "dump.rdb"], ["kv", "import", "dump.rdb"]),
            (["kv", "export", url], ["kv", "import", url]),
        ]:
            self.cluster.run(*out)
            self.wire("FUNCTION", "FLUSH")
            self.cluster.run(*back)
            self.assertEqual(self.wire("FCALL", "f", 0), 7, back)
        self.cluster.run("kv", "import", url, "--verify")
        theirs("FUNCTION", "LOAD", "REPLACE", constant("f", 8))
        command = [GENERATION, "kv", "import", url, "--verify"]
        verified = subprocess.run(
            command,
            cwd=self.cluster.directory,
            capture_output=True,
            check=False,
            text=True,
        )
        self.assertEqual((verified.returncode, "library f" in verified.stderr), (1, True))

    def test_a_follower_repeats_changes_and_flushes_only_its_own(self) -> None:
        theirs, url = self.valkey()
        self.wire("FUNCTION", "LOAD", constant("own", 0))
        theirs("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        theirs.pipeline([["FUNCTION", "LOAD", constant(name, 1)] for name in "ab"])
        command = [GENERATION, "kv", "import", url, "--follow"]
        with subprocess.Popen(command, cwd=self.cluster.directory, stdout=subprocess.DEVNULL) as follower:
            try:
                wait_until("the snapshot", lambda: names(self.wire) == [b"a", b"b", b"own"])
                theirs.pipeline(
                    [
                        ["FUNCTION", "DELETE", "a"],
                        ["FUNCTION", "LOAD", constant("c", 1)],
                    ]
                )
                wait_until("the changes", lambda: names(self.wire) == [b"b", b"c", b"own"])
                theirs("FUNCTION", "FLUSH")
                wait_until("the flush", lambda: names(self.wire) == [b"own"])
            finally:
                follower.send_signal(signal.SIGTERM)
        self.assertEqual(follower.returncode, 0)

    def test_a_function_is_killed_and_changes_nothing(self) -> None:
        body = "redis.call('SET', keys[1], 1) while true do end"
        self.wire(
            "FUNCTION",
            "LOAD",
            f"#!lua name=a\n{REGISTER}('spin', function(keys) {body} end)",
        )
        caller, start = self.cluster.connect(2), time.monotonic()
        caller.send([["FCALL", "spin", 1, "k"]])
        wait_until(
            "the kill",
            lambda: self.wire("FUNCTION", "KILL") == "OK" or time.monotonic() > start + 4,
        )
        self.assertRegex(caller.read(), "(?i)kill")
        self.assertEqual(self.wire("EXISTS", "k"), 0)
