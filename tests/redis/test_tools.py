"""What tools ask a server about itself."""

import os
import re
import signal
import socket
import subprocess
import time
import unittest
import urllib.request
from typing import ClassVar

from harness import VALKEY, Cluster, Valkey, Wire, wait_until

# The series that the panels of redis_exporter's dashboard query.
DASHBOARD = """
    up uptime_in_seconds connected_clients blocked_clients memory_used_bytes memory_max_bytes commands_processed_total
    commands_total commands_duration_seconds_total keyspace_hits_total keyspace_misses_total net_input_bytes_total
    net_output_bytes_total db_keys db_keys_expiring expired_keys_total evicted_keys_total slowlog_length
"""


class Tools(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--evict", "--nodes", "3", "--shards", "3", "--cores", "2")
        cls.addClassCleanup(cls.cluster.stop)

    def setUp(self) -> None:
        self.wire = self.cluster.connect()
        self.assertEqual(self.wire("FLUSHALL"), "OK")

    def test_wait_reports_the_majority(self) -> None:
        replies = self.wire.pipeline([["READONLY"], ["SET", "a", 1], ["WAIT", 2, 0], ["WAITAOF", 1, 1, 0]])
        self.assertEqual(replies, ["OK", "OK", 1, [1, 1]])
        self.assertRegex(self.wire("WAIT", 1, -1), "^ERR timeout is negative")
        alone = Cluster("--durability", "memory")
        self.addCleanup(alone.stop)
        self.assertEqual(alone.connect().pipeline([["WAIT", 1, 0], ["WAITAOF", 0, 0, 0]]), [0, [0, 0]])
        self.assertRegex(alone.connect()("WAITAOF", 1, 0, 0), "appendonly is disabled")

    def test_config_set_changes_nothing(self) -> None:
        self.assertEqual(
            self.wire("CONFIG", "SET", "appendonly", "YES", "proto-max-bulk-len", "512mb", "save", ""), "OK"
        )
        self.assertRegex(self.wire("CONFIG", "SET", "maxmemory-policy", "noeviction"), "generation database set N")
        self.assertRegex(self.wire("CONFIG", "SET", "timeout", 0, "maxmemory", 1), "config set memory_budget")
        self.assertRegex(self.wire("CONFIG", "SET", "save", "", "timeout"), "wrong number")

    def test_clients_of_every_core_are_listed_and_killed(self) -> None:
        self.cluster.run("access", "role", "set", "app", "--grant", "read,watch")
        token = self.cluster.run("access", "token", "create", "app", "--role", "app")
        wait_until("the token", lambda: Wire(self.cluster.dial())("AUTH", token) == "OK")
        wires = [self.cluster.connect(token=token) for _ in range(12)]
        ids = [wire.pipeline([["CLIENT", "SETNAME", f"w{n}"], ["CLIENT", "ID"]])[1] for n, wire in enumerate(wires)]
        wires[1]("SUBSCRIBE", "news")

        def names(wire: Wire, *options: str | int) -> set[str]:
            return set(re.findall(r" name=(\S*)", wire("CLIENT", "LIST", *options).decode()))

        everyone = {f"w{n}" for n in range(12)}
        wait_until("only these clients", lambda: names(wires[0]) == everyone)
        self.assertEqual(names(self.wire), {"", *everyone})
        self.assertEqual(names(wires[0], "ID", ids[2], ids[3], self.wire("CLIENT", "ID")), {"w2", "w3"})
        self.assertRegex(self.wire("CLIENT", "LIST", "TYPE", "pubsub"), rb"^id=\d+ .* flags=P .* sub=1 .*cmd=subscribe")
        self.assertRegex(wires[0]("CLIENT", "KILL", "ID", ids[2]), "^NOPERM ")
        self.assertRegex(self.wire("CLIENT", "KILL", "COLOUR", "red"), "^ERR syntax")
        self.assertRegex(self.wire("CLIENT", "KILL", "127.0.0.1:1"), "^ERR No such client")
        self.assertEqual(self.wire("CLIENT", "KILL", "{}:{}".format(*wires[2].socket.getsockname())), "OK")
        self.assertEqual(self.wire("CLIENT", "KILL", "USER", "token/app"), 11)
        self.assertEqual([wire.rest() for wire in wires], [b""] * 12)
        own = self.wire("CLIENT", "ID")
        self.assertEqual(self.wire("CLIENT", "KILL", "ID", own), 0)
        self.assertEqual([self.wire("CLIENT", "KILL", "ID", own, "SKIPME", "no"), self.wire.rest()], [1, b""])

    def test_options_of_a_connection_are_listed_and_filtered(self) -> None:
        other = self.cluster.connect(2)
        options = ["SETNAME picky", "NO-EVICT on", "NO-TOUCH off", "CAPA redirect other", "IMPORT-SOURCE off"]
        self.assertEqual(other.pipeline([["CLIENT", *option.split()] for option in options]), ["OK"] * 5)
        self.assertRegex(other("CLIENT", "NO-TOUCH", "on"), "no-evict")
        self.assertRegex(other("CLIENT", "NO-EVICT", "maybe"), "^ERR syntax")
        own = self.wire("CLIENT", "ID")
        for words in ("NAME picky", "FLAGS e", "CAPA r DB 0", f"NOT-ID {own} 0 NOT-NAME  IP 127.0.0.1"):
            listed = self.wire("CLIENT", "LIST", *words.split(" "))
            self.assertRegex(listed, rb"^id=\d+ \S+ name=picky .* flags=e capa=r .*\n$")
        self.assertEqual(self.wire("CLIENT", "LIST", "NAME", "picky", "IDLE", 1_000), b"")

    def test_commands_have_the_routing_tips_of_valkey(self) -> None:
        valkey = Valkey()
        self.addCleanup(valkey.stop)

        def policies(wire: Wire) -> dict[bytes, set[bytes]]:
            rows = [one for row in wire("COMMAND") for one in (row, *row[9])]
            return {row[0]: {tip for tip in row[7] if b"_policy:" in tip} for row in rows}

        ours, theirs = policies(self.wire), policies(valkey.connect())
        shared = ours.keys() & theirs.keys()
        self.assertLessEqual({b"keys", b"script|load"}, shared)
        self.assertEqual({name: ours[name] for name in shared if ours[name] != theirs[name]}, {})
        self.assertEqual(self.wire("COMMAND", "INFO", "script|load")[0][:2], [b"script|load", 3])

    def test_slowlog_shows_slow_requests(self) -> None:
        def is_logged() -> bool:
            for node in (2, 3):
                self.cluster.signal(node, signal.SIGSTOP)
            self.wire.send([["SET", "delayed", 1]])
            time.sleep(0.1)
            for node in (2, 3):
                self.cluster.signal(node, signal.SIGCONT)
            self.assertEqual(self.wire.read(), "OK")
            return any(entry[3] == [b"set", b"delayed"] for entry in self.wire("SLOWLOG", "GET", -1))

        wait_until("a slow write", is_logged)
        newest = self.wire("SLOWLOG", "GET", 1)[0]
        self.assertGreaterEqual(newest[2], 50_000)
        self.assertGreater(self.wire("SLOWLOG", "LEN"), 0)
        self.assertEqual(self.wire("SLOWLOG", "RESET"), "OK")
        self.assertEqual([entry for entry in self.wire("SLOWLOG", "GET", -1) if entry[0] <= newest[0]], [])

    def test_valkey_cli_finds_the_biggest_keys(self) -> None:
        self.wire.pipeline([["SET", "short", "x"], ["SET", "long", "x" * 999]])
        command = [str(VALKEY.with_name("valkey-cli")), "-p", str(self.cluster.port(1))]
        environment = {**os.environ, "REDISCLI_AUTH": self.cluster.token}
        self.wire.pipeline([["RPUSH", "list", *range(7)], ["HSET", "hash", "a", 1], ["XADD", "stream", "*", "a", 1]])
        big, memory = (
            subprocess.check_output([*command, option], env=environment, text=True)
            for option in ("--bigkeys", "--memkeys")
        )
        self.assertRegex(big, r'Biggest string found .?"long".? has 999 bytes')
        self.assertRegex(big, r'Biggest +list found .?"list".? has 7 items')
        self.assertRegex(memory, r'Biggest string found .?"long".? has 1\d\d\d bytes')
        self.assertRegex(memory, r'Biggest +hash found .?"hash".? has [1-9]\d* bytes')

    @unittest.skipUnless(os.environ.get("REDIS_EXPORTER"), "REDIS_EXPORTER does not name the program")
    def test_redis_exporter_has_what_its_dashboard_shows(self) -> None:
        self.wire.pipeline([["SETEX", "a", 600, 1], *[["TTL", "a"]] * 7])
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = free.getsockname()
        command = [os.environ["REDIS_EXPORTER"], "-redis.addr", self.cluster.nodes[1]["redis"]]
        command += ["-web.listen-address", "{}:{}".format(*address)]
        environment = {**os.environ, "REDIS_PASSWORD": self.cluster.token}
        with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as exporter:
            try:
                with socket.socket() as probe:
                    wait_until("the exporter", lambda: probe.connect_ex(address) == 0)
                opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                page = ""

                def has_counted() -> bool:
                    nonlocal page
                    page = opener.open("http://{}:{}/metrics".format(*address)).read().decode()
                    is_timed = re.search(r'_duration_seconds_total\{cmd="setex"\} (?!0\n)', page) is not None
                    return is_timed and 'redis_commands_total{cmd="ttl"} 7\n' in page and "redis_db_keys" in page

                wait_until("the commands of every core", has_counted)
            finally:
                exporter.terminate()
            self.assertNotIn("level=error", exporter.communicate()[1])
        self.assertEqual(set(DASHBOARD.split()) - set(re.findall(r"^redis_(\w+)", page, re.MULTILINE)), set())
