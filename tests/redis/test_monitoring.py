"""What monitors read: `MONITOR`, the figures of `INFO`, and the queues of the console."""

import json
import re
import time
import unittest
import urllib.request
from typing import Any, ClassVar

from harness import Cluster, Command, Error, Valkey, Wire, wait_until

LINE = re.compile(r"\d{10}\.\d{6} \[(\d+) \S+\] (.*)")


def info(wire: Wire) -> dict[str, str]:
    return dict(line.split(":", 1) for line in wire("INFO").decode().splitlines() if ":" in line)


def seen_until(monitor: Wire, last: str) -> list[str]:
    """The database and the words of each command."""
    seen: list[str] = []
    while not seen or last not in seen[-1]:
        line = LINE.fullmatch(monitor.read())
        assert line
        seen.append(" ".join(line.groups()))
    return seen


class Monitoring(unittest.TestCase):
    cluster: ClassVar[Cluster]

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster("--nodes", "3", "--shards", "3", "--cores", "2")
        cls.addClassCleanup(cls.cluster.stop)

    def setUp(self) -> None:
        self.wire = self.cluster.connect()
        self.assertEqual(self.wire("FLUSHALL"), "OK")

    def test_replies_are_those_of_valkey(self) -> None:
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        commands: list[Command] = [
            ["SELECT", 2],
            ["set", "a b", b"\0\a\b\t\r\n'\"\\\xff"],
            ["NOSUCH"],
            ["ECHO", "end"],
        ]
        seen = []
        for connect in (self.cluster.connect, valkey.connect):
            monitor, client = connect(), connect()
            self.assertEqual(monitor("MONITOR"), "OK")
            client.pipeline(commands)
            lines = seen_until(monitor, "end")
            self.assertEqual(monitor("RESET"), "RESET")
            self.assertLess(abs(client("LASTSAVE") - time.time()), 60)
            seen.append(
                [
                    lines,
                    type(client("ACL", "WHOAMI")),
                    client("ACL", "WHOAMI", 1),
                    client("LASTSAVE", 1),
                ]
            )
        self.assertEqual(seen[0], seen[1])

    def test_a_monitor_sees_every_node_and_no_secret(self) -> None:
        token = self.cluster.tenant("reader", "read")
        reader, monitor = self.cluster.connect(2, token), self.cluster.connect()
        self.assertRegex(reader("ACL", "WHOAMI"), b"^token/reader-")
        self.assertRegex(reader("MONITOR"), "^NOPERM")
        self.assertEqual(monitor("MONITOR"), "OK")
        reader.pipeline(
            [
                ["HELLO", 2, "AUTH", "me", token],
                ["AUHT", token],
                ["CONFIG", "SET", "requirepass", token],
            ]
        )
        expected = {f'0 "GET" "{node}-{number}"' for node in self.cluster.nodes for number in range(4)}
        for line in expected:
            key = line.split('"')[3]
            self.cluster.connect(int(key[0]))("GET", key)
        seen: set[str] = set()
        while not expected <= seen:
            seen.update(seen_until(monitor, "GET"))
        self.assertEqual(
            seen - expected,
            {f'0 "{name}" "(redacted)"' for name in ("AUTH", "HELLO", "CONFIG")},
        )

    def test_info_follows_a_quota(self) -> None:
        self.cluster.run(
            "database",
            "set",
            "1",
            "--unsharded",
            "--policy",
            "no-evict",
            "--quota",
            "1MiB",
        )
        self.wire("SELECT", 1)
        while not isinstance(self.wire("RPUSH", "jobs", "x" * 20_000), Error):
            pass

        def is_full() -> bool:
            figures = info(self.wire)
            return figures["maxmemory"] == str(1 << 20) and int(figures["used_memory"]) > 0.9 * (1 << 20)

        wait_until("a full database", is_full)
        self.assertEqual(self.wire("CONFIG", "GET", "maxmemory"), [b"maxmemory", b"%d" % (1 << 20)])
        self.wire("DEL", "jobs")
        wait_until("an empty database", lambda: info(self.wire)["used_memory"] == "0")
        self.assertGreater(int(info(self.wire)["used_memory_peak"]), 900_000)

    def test_info_has_the_usual_figures(self) -> None:
        def is_counted() -> bool:
            self.wire.pipeline([["PING"]] * 1_000)
            return int(info(self.wire)["instantaneous_ops_per_sec"]) >= 100

        wait_until("a rate", is_counted)
        figures = info(self.wire)
        names = [
            "rdb_changes_since_last_save",
            "aof_last_write_status",
            "mem_fragmentation_ratio",
        ]
        self.assertEqual([figures[name] for name in names], ["0", "ok", "1.00"])
        settings = [b"slowlog-log-slower-than", b"50000", b"slowlog-max-len", b"128"]
        self.assertEqual(self.wire("CONFIG", "GET", "slowlog-*"), settings)

    def test_info_counts_watches_and_functions(self) -> None:
        def shows(*counts: int) -> bool:
            figures = info(self.wire)
            names = ["watching_clients", "total_watched_keys", "number_of_libraries", "number_of_functions"]
            return [figures.get(name) for name in names] == [str(count) for count in counts]

        source = "#!lua name=two\nredis.register_function('f', pcall) redis.register_function('g', pcall)"
        self.assertEqual(self.wire("FUNCTION", "LOAD", source), b"two")
        self.assertEqual(self.wire("WATCH", "{w}a", "{w}b", "{w}c"), "OK")
        wait_until("the counts", lambda: shows(1, 3, 1, 2))
        self.assertEqual(self.wire.pipeline([["UNWATCH"], ["FUNCTION", "FLUSH"]]), ["OK", "OK"])
        wait_until("no counts", lambda: shows(0, 0, 0, 0))

    def test_larger_keys_hide_no_backlog(self) -> None:
        self.wire("SELECT", 2)
        self.wire("RPUSH", "wait", *range(30))
        self.wire.pipeline([["XADD", "orders", "*", "n", n] for n in range(5)])
        self.wire("XGROUP", "CREATE", "orders", "billing", 0)
        members = [word for number in range(50) for word in (number, f"{number:0100}")]
        self.wire.pipeline([["ZADD", f"feed:{number}", *members] for number in range(100)])
        self.wire.pipeline([["RPUSH", f"blob:{number}", "x" * 5_000] for number in range(100)])
        address = self.cluster.nodes[1]["http"].removeprefix("http://").rstrip("/")
        headers = {"Authorization": f"Bearer {self.cluster.token}"}
        request = urllib.request.Request(f"http://{address}/v1/diagnostics?database=2", headers=headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def is_listed() -> bool:
            with opener.open(request) as response:
                page: Any = json.load(response)
            first = {queue["key"] for queue in page["queues"][:3]}
            lags = [group["lag"] for group in page["groups"]]
            return len(page["queues"]) > 64 and {"wait", "orders"} <= first and lags == [5]

        wait_until("the backlog", is_listed)
