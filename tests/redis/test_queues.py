"""A queue in trouble: waiting workers, full quotas, flushes, and what the diagnostics show of it."""

import json
import re
import signal
import socket
import tempfile
import unittest
from pathlib import Path
from typing import Any

from harness import Cluster, Error, Wire, wait_until
from test_collections import Base

QUEUES = ("database", "set", "1", "--unsharded", "--policy", "no-evict", "--quota", "1MiB")


class Queues(Base):
    def in_database(self, node: int = 1, token: str | None = None) -> Wire:
        wire = self.cluster.connect(node, token)
        self.assertEqual(wire("SELECT", 1), "OK")
        return wire

    def rows(self, *command: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.cluster.run(*command, "--json").splitlines()]

    def wait_in_database(self, node: int, *command: Any) -> Wire:
        wire, before = self.in_database(node), self.blocked(node)
        wire.send([command])
        wait_until("the client to block", lambda: self.blocked(node) > before)
        return wire

    def test_waiters_are_served_in_order_follow_their_database_and_learn_of_a_lost_majority(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "3", "--durability", "memory")
        workers = [self.wait_in_database(node, "BLPOP", "urgent", "normal", 0) for node in (1, 2, 3)]
        cluster.run(*QUEUES)
        producer = self.in_database()
        producer("RPUSH", "normal", "a", "b", "c")
        self.assertEqual(sorted(worker.read()[1] for worker in workers), [b"a", b"b", b"c"])

        workers = [self.wait_in_database(node, "BLPOP", "urgent", "normal", 0) for node in (3, 2, 1)]
        producer.pipeline([["MULTI"], ["RPUSH", "normal", "n"], ["RPUSH", "urgent", "u"], ["EXEC"]])
        self.assertEqual([worker.read()[1] for worker in workers[:2]], [b"u", b"n"])

        for _ in range(50):
            gone = self.in_database(2)
            gone.send([["BRPOP", "jobs", 0]])
            gone.socket.shutdown(socket.SHUT_WR)
            producer("RPUSH", "jobs", "job")
            self.assertEqual((gone.rest(), producer("LPOP", "jobs")), (b"", b"job"))

        for node in (2, 3):
            cluster.signal(node, signal.SIGKILL)
        self.assertRegex(workers[2].read(), "^(CLUSTERDOWN|TRYAGAIN) ")

    def test_a_full_queue_is_named_with_its_database_and_its_commands(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "3", "--durability", "memory")
        cluster.run(*QUEUES)
        wire = self.in_database()
        cluster.connect()("SET", "queue", "of another database")
        while not isinstance(refusal := wire("RPUSH", "queue", "x" * 8_000), Error):
            pass
        for text in (refusal, wire("SET", "session", "x" * 50_000), wire("APPEND", "session", "x" * 50_000)):
            self.assertRegex(text, "^OOM .* database 1 within its quota of 1MiB: .*database set 1 --quota")
        wait_until("the status", lambda: "PROBLEM: database 1 fills 9" in cluster.run("status"))
        (listed,) = [row for row in self.rows("database", "list") if row["database"] == 1]
        self.assertIn(listed["leader"], cluster.nodes)

        def largest() -> list[Any]:
            return [(row["key"], row["type"], row["length"]) for row in self.rows("diagnostics", "large-keys")[:1]]

        wait_until("the largest key", lambda: largest() == [("queue", "list", wire("LLEN", "queue"))])
        hot = self.rows("diagnostics", "hot-keys", "--database", "1")[0]
        self.assertEqual((hot["key"], hot["writes_per_s"] > hot["reads_per_s"] / 100), ("queue", True))

        script = "local t = 0 for i = 1, 30 do t = t + #string.rep('x', 1e6):upper() end return t"
        slow = [b"evalsha", wire("SCRIPT", "LOAD", script), b"queue"]

        def is_logged() -> bool:
            wire("EVAL", script, 1, "queue")
            return any(entry[3] == slow for entry in wire("SLOWLOG", "GET", -1))

        wait_until("the slow script", is_logged)

    def test_a_full_queue_loses_no_job_when_all_fail_and_results_alone_keep_their_quota(self) -> None:
        # The cache leaves the queue's shard no free memory.
        cluster = self.start("--evict", "--nodes", "3", "--shards", "3", "--memory", "12MiB", "--durability", "memory")
        cluster.run(*QUEUES)
        wire, cache = self.in_database(), cluster.connect()
        cache.pipeline([["SET", number, "x" * 20_000] for number in range(700)])
        jobs = [f'{{"jid":{number},"args":["{"x" * 1_000}"]' for number in range(1_200)]
        accepted = sum(isinstance(reply, int) for reply in wire.pipeline([["LPUSH", "queue", job] for job in jobs]))
        self.assertIn(accepted, range(700, 1_100))
        failure = f',"error_message":"{"y" * 300}","failed_at":1800000000.5,"retry_count":0}}'
        for job in jobs[:accepted]:
            replies = wire.pipeline([["RPOP", "queue"], ["ZADD", "retry", 1, job + failure]])
            self.assertEqual(replies, [job.encode(), 1])
        self.assertRegex(wire("LPUSH", "queue", jobs[0]), "^OOM ")

        wire("DEL", "retry")
        results: Any = [["SETEX", f"celery-task-meta-{number}", 900, "x" * 10_000] for number in range(150)]
        self.assertIn(wire.pipeline(results).count("OK"), range(90, 105))

    def test_the_keys_of_workers_are_a_setting_of_their_database(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "3", "--durability", "memory")
        self.assertIn("worker keys of database 1: *_kombu.binding.*,", cluster.run(*QUEUES))
        wire = self.in_database(2)
        wire.pipeline([["RPUSH", "queue", "x" * 8_000]] * 150)

        def fits(key: str) -> bool:
            return bool(wire("SET", key, "x" * 20_000, "NX") == "OK")

        self.assertEqual([fits("rq:worker:1"), fits("my.lock:1")], [True, False])
        cluster.run("database", "set", "1", "--worker-keys", "my.lock:*,*:seen", "--result-keys", "none")
        listed = self.rows("database", "list")[1]
        self.assertEqual((listed["worker_keys"], listed["result_keys"]), (["my.lock:*", "*:seen"], []))
        wait_until("the new patterns", lambda: fits("my.lock:2"))
        self.assertFalse(fits("rq:worker:2"))
        cluster.run("database", "set", "1", "--worker-keys", "default")
        wait_until("the default patterns", lambda: fits("rq:worker:3"))

    def test_a_long_block_or_command_of_plain_writes_is_atomic(self) -> None:
        cluster = self.start("--nodes", "3", "--shards", "3", "--durability", "memory")
        cluster.run(*QUEUES)
        wire, keys = self.in_database(), [f"key:{number}" for number in range(10_000)]
        block = wire.pipeline([["MULTI"], *[["SET", key, "x" * 100] for key in keys], ["EXEC"]])[-1]
        for reply in (block, wire("MSET", *[word for key in keys for word in (key, "x" * 100)])):
            self.assertRegex(str(reply)[:100], "^OOM command not allowed")
        self.assertEqual(wire("DBSIZE"), 0)
        cluster.run("database", "set", "1", "--quota", "none")
        keys = [f"key:{number}" for number in range(50_000)]
        self.assertEqual(wire("MSET", *[word for key in keys for word in (key, 1)]), "OK")
        self.assertEqual(wire("DEL", *keys), 50_000)

    def test_flushes_are_logged_and_can_be_denied_to_a_role(self) -> None:
        log = self.enterContext(tempfile.NamedTemporaryFile("a"))
        cluster = self.cluster = Cluster("--nodes", "3", "--shards", "3", "--durability", "memory", log=log)
        self.addCleanup(cluster.stop)
        cluster.run(*QUEUES)
        wire = self.in_database(2, cluster.run("access", "token", "create", "app", "--role", "client"))
        flushes: list[list[Any]] = [["FLUSHDB"], ["FLUSHALL"], ["EVAL", "return redis.call('FLUSHDB')", 0]]
        cluster.run("access", "role", "deny", "client", "flush")
        self.assertEqual(wire("RPUSH", "queue", "job"), 1)
        for flush in flushes:
            self.assertRegex(wire(*flush), "^NOPERM token/app may not empty a database")
        self.assertRegex(wire.pipeline([["MULTI"], ["FLUSHDB"], ["EXEC"]])[2], "NOPERM")
        self.assertEqual(wire("LLEN", "queue"), 1)
        cluster.run("access", "role", "deny", "client", "flush", "--undo")
        self.assertEqual(wire.pipeline(flushes), ["OK"] * 3)

        def logged() -> list[str]:
            lines = [line for line in Path(log.name).read_text().splitlines() if "deleting all keys" in line]
            return sorted(re.findall("token/app.*(database 1|all databases)", "\n".join(lines)))

        wait_until("the log", lambda: logged() == ["all databases", "database 1", "database 1"])

    def test_old_versions_are_dropped_at_their_limit_but_not_for_a_small_change(self) -> None:
        cluster = self.start("--shards", "1", "--durability", "memory")
        wire, reader = cluster.connect(), cluster.connect()
        for _ in range(150):
            wire("RPUSH", "queue", *["x" * 100_000] * 10)
        reader.send([["LRANGE", "queue", 0, -1]])
        reader.socket.recv(1, socket.MSG_PEEK)

        def held() -> int:
            return cluster.counter("memory.old_versions.used_bytes")

        wire("LTRIM", "queue", 100, -1)
        wait_until("the trimmed part to count", lambda: 10_000_000 < held() < 12_000_000)
        wire("DEL", "queue")
        wait_until("the version to be dropped", lambda: held() == 0)
        self.assertLess(len(reader.rest()), 150_000_000)


if __name__ == "__main__":
    unittest.main()
