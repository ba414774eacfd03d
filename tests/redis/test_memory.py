"""The peak memory of real nodes that copy long values."""

import random
import re
import subprocess
import unittest
from pathlib import Path

from nodes import GENERATION

from harness import Cluster, wait_until

MIB = 1 << 20
PIECE = random.Random(1).randbytes(MIB)


def peak_mib(cluster: Cluster) -> int:
    status = Path(f"/proc/{cluster.nodes[1]['pid']}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10


def reconfigure(cluster: Cluster, pattern: str, replacement: str) -> None:
    path = cluster.data / "node-1.toml"
    path.write_text(re.sub(pattern, replacement, path.read_text(), count=1))
    cluster.restart_node(1)


class Copies(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = Cluster("--cores", "1", "--shards", "1")
        self.addCleanup(self.cluster.stop)
        wire = self.cluster.connect()
        wait_until("long values", lambda: int(wire("CONFIG", "GET", "proto-max-bulk-len")[1]) == 512 * MIB)
        for _ in range(80):
            wire("APPEND", "string", PIECE)

    def test_a_scheduled_backup_holds_no_copy_of_a_long_value(self) -> None:
        cluster, backups = self.cluster, self.cluster.directory / "backups"
        self.assertEqual(cluster.connect()("RPUSH", "list", "short", PIECE * 16), 2)
        reconfigure(cluster, r"\Z", f'\n[backup]\ndestination = "{backups}"\ninterval = "1h"\n')
        wait_until("a backup", lambda: any(m.parent.suffix != ".partial" for m in backups.glob("*/manifest.json")))
        self.assertLess(peak_mib(cluster), 320)

        wire = cluster.connect()
        self.assertEqual(wire("FLUSHALL"), "OK")
        cluster.run("backup", "restore", str(backups))
        self.assertTrue(wire("GET", "string") == PIECE * 80)
        self.assertTrue(wire("LRANGE", "list", 0, -1) == [b"short", PIECE * 16])

    def test_a_long_value_is_not_copied_without_the_memory_for_that(self) -> None:
        reconfigure(self.cluster, r"(?m)^budget = .*$", 'budget = "100MiB"\nlimit = "360MiB"')
        wire = self.cluster.connect()
        wait_until("the value", lambda: wire("STRLEN", "string") == 80 * MIB)
        self.assertIn("OOM", str(wire("DUMP", "string"))[:200])
        self.assertIn("would be longer", str(wire("MGET", "string", "other"))[:200])
        self.assertTrue(wire("GET", "string") == PIECE * 80)
        self.assertLess(peak_mib(self.cluster), 360)


class History(unittest.TestCase):
    def test_the_history_of_watches_leaves_room_for_a_long_value(self) -> None:
        cluster = Cluster("--cores", "1", "--shards", "1", env={"GENERATION_LIMITS_WATCH_HISTORY": "1GiB"})
        self.addCleanup(cluster.stop)
        reconfigure(cluster, r"(?m)^budget = .*$", 'budget = "100MiB"\nlimit = "360MiB"')
        wire = cluster.connect()
        wait_until("long values", lambda: int(wire("CONFIG", "GET", "proto-max-bulk-len")[1]) == 512 * MIB)
        wait_until("a write", lambda: wire("SET", "watched", 1) == "OK")
        command = [GENERATION, "kv", "watch", "--entries", "watched"]
        watch = self.enterContext(subprocess.Popen(command, cwd=cluster.directory, stdout=subprocess.PIPE))
        self.addCleanup(watch.kill)
        assert watch.stdout and watch.stdout.readline()

        # The pool is empty at 298 MiB, and the value needs twice its length.
        while peak_mib(cluster) < 280 and wire("INCR", "rounds") < 300:
            self.assertEqual(wire.pipeline([["SET", "other", PIECE[: MIB // 4]]] * 4), ["OK"] * 4)
        put = [GENERATION, "kv", "put", "--timeout", "60s", "long", "-"]
        subprocess.check_output(put, cwd=cluster.directory, input=PIECE * 12)
        self.assertEqual(wire("STRLEN", "long"), 12 * MIB)
        self.assertIn(peak_mib(cluster), range(240, 360))
