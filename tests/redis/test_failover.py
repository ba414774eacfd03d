"""Three nodes, of which one or two are frozen or killed under the clients of the others."""

import itertools
import signal
import subprocess
import threading
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import limits
import redis
from django.core.cache.backends.redis import RedisCache

from harness import TIMEOUT, VALKEY, Cluster, Command, Error, wait_until

Workload = Callable[[int], None]

LIMITER = """
local count = redis.call('incr', KEYS[1])
if count == 1 then redis.call('expire', KEYS[1], 600) end
return count
"""


class Failover(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = Cluster("--nodes", "3", "--shards", "6")
        self.addCleanup(self.cluster.stop)
        # Django's cache writes across slots.
        self.cluster.run("database", "set", "1", "--policy", "evict")
        wait_until("leaders on every node", lambda: set(self.cluster.leaders()) == {1, 2, 3})

    def client(self, node: int, protocol: int = 3) -> redis.Redis:
        # A resend would hide a closed connection.
        never = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
        client = redis.Redis.from_url(self.cluster.url(node), protocol=protocol, retry=never, socket_timeout=TIMEOUT)
        self.addCleanup(client.close)
        return client

    def ordered(self, node: int) -> Workload:
        """Every reply shows how many earlier commands have taken effect."""
        wire, keys = self.cluster.connect(node), [f"ordered:{node}:{n}" for n in range(16)]

        def run(number: int) -> None:
            commands: list[Command] = []
            expected: list[object] = []
            for key in keys:
                base = number * 6
                commands += [["INCR", key], ["INCRBY", key, 2], ["GET", key], ["GETSET", key, base + 4]]
                commands += [["EVAL", LIMITER, 1, key], ["EVAL", LIMITER, 1, key], ["GET", key], ["GET", key]]
                expected += [base + 1, base + 3, *[b"%d" % (base + 3)] * 2, base + 5, base + 6]
                expected += [b"%d" % (base + 6)] * 2
            self.assertEqual(wire.pipeline(commands), expected)

        return run

    def lock(self, node: int, protocol: int) -> Workload:
        client = self.client(node, protocol)

        def run(_: int) -> None:
            with client.lock("lock", timeout=600, sleep=0.01) as lock:
                self.assertEqual(client.incr("holders"), 1)
                lock.extend(1)
                self.assertEqual(client.pipeline().decr("holders").get("holders").execute(), [0, b"0"])

        return run

    def django(self) -> Workload:
        cache = RedisCache(self.cluster.url(1, database=1), {})

        def run(number: int) -> None:
            items = {f"page:{n}": {"n": n, "pass": number} for n in range(10)}
            cache.set_many(items, timeout=600)
            self.assertEqual(cache.get_many([*items, "absent"]), items)
            self.assertEqual([cache.add("hits", 1), cache.add("hits", 5), cache.incr("hits")], [True, False, 2])
            self.assertTrue(cache.touch("hits", None))
            cache.delete_many(["page:0", "page:1"])
            self.assertFalse(cache.has_key("page:0"))
            cache.clear()

        return run

    def fixed_window(self) -> Workload:
        storages = [limits.storage.storage_from_string(self.cluster.url(node)) for node in (1, 2)]
        limiters = [limits.strategies.FixedWindowRateLimiter(storage) for storage in storages]

        def run(number: int) -> None:
            hits = [limiters[n % 2].hit(limits.parse("3/hour"), f"user-{number}") for n in range(5)]
            self.assertEqual(hits, [True, True, True, False, False])

        return run

    def cli(self) -> Workload:
        program = [str(VALKEY.with_name("valkey-cli")), "-p", str(self.cluster.port(2)), "--no-auth-warning"]

        def run(number: int) -> None:
            lines = f"INCR cli\nSET cli:{number} 'a b'\nGET cli:{number}\n"
            output = subprocess.check_output([*program, "-a", self.cluster.token], input=lines, text=True)
            self.assertEqual(output, f"{number + 1}\nOK\na b\n")

        return run

    def test_clients_see_only_a_delay(self) -> None:
        # The node that fails must lead, although it has no clients.
        self.cluster.keep_leaders_spread()
        workloads = [self.ordered(1), self.ordered(2), self.lock(1, 2), self.lock(2, 3)]
        workloads += [self.django(), self.fixed_window(), self.cli()]
        passes, stop = [0] * len(workloads), threading.Event()

        def repeat(place: int) -> None:
            while not stop.wait(0.01):
                workloads[place](passes[place])
                passes[place] += 1

        command = ["node", "clients.js", self.cluster.url(1), self.cluster.url(2)]
        with (
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node,
            ThreadPoolExecutor(len(workloads)) as pool,
        ):
            futures = [pool.submit(repeat, place) for place in range(len(workloads))]

            def progress() -> None:
                goal = [done + 2 for done in passes]
                wait_until(
                    "progress",
                    lambda: any(f.done() for f in futures) or all(map(int.__ge__, passes, goal, strict=True)),
                )

            try:
                assert node.stdout
                self.assertEqual(node.stdout.readline(), b"ready\n")
                progress()
                self.cluster.signal(3, signal.SIGSTOP)
                progress()
                self.cluster.signal(3, signal.SIGCONT)
                wait_until("node 3 to lead again", lambda: 3 in self.cluster.leaders())
                self.cluster.signal(3, signal.SIGKILL)
                progress()
            finally:
                stop.set()
            for future in futures:
                future.result()
            node.communicate(timeout=TIMEOUT)
        self.assertEqual(node.returncode, 0)
        self.assertGreater(self.cluster.counter("redis_retries"), 0)
        self.assertEqual([self.cluster.counter("redis_connections_in_doubt", node) for node in (1, 2)], [0, 0])

    def test_fifty_clients_on_one_key_all_progress(self) -> None:
        wires = [self.cluster.connect(n % 3 + 1) for n in range(50)]
        counts: list[list[int]] = [[] for _ in wires]

        def hammer(place: int) -> None:
            # The fast ones go on until the slowest has had its share.
            while min(map(len, counts)) < 10:
                counts[place].append(wires[place]("EVAL", LIMITER, 1, "limit"))

        with ThreadPoolExecutor(len(wires)) as pool:
            list(pool.map(hammer, range(len(wires)), timeout=TIMEOUT))
        everything = list(itertools.chain(*counts))
        self.assertEqual(set(everything), set(range(1, len(everything) + 1)))

    def test_without_a_majority_a_write_in_doubt_is_not_reported_as_failed(self) -> None:
        self.cluster.restart(1, request_timeout="1s")
        wait_until("leaders on every node", lambda: set(self.cluster.leaders()) == {1, 2, 3})
        wires = [self.cluster.connect() for _ in range(24)]
        for n, wire in enumerate(wires):
            self.assertEqual(wire("SET", f"key:{n}", 0), "OK")
        refused = []
        try:
            for node in (2, 3):
                self.cluster.signal(node, signal.SIGSTOP)
            for n, wire in enumerate(wires):
                wire.send([["PING"], ["INCR", f"key:{n}"]])
            for n, wire in enumerate(wires):
                self.assertEqual(wire.read(), "PONG")
                try:
                    self.assertRegex(wire.read(), "^(CLUSTERDOWN|TRYAGAIN) ")
                    refused.append(n)
                except EOFError:
                    pass
            self.assertLess(len(refused), len(wires))
            wire = self.cluster.connect()
            self.assertRegex(wire("SET", "late", 1), "^(CLUSTERDOWN|TRYAGAIN) ")
            self.assertIn(b"loading:0", wire("INFO"))
        finally:
            for node in (2, 3):
                self.cluster.signal(node, signal.SIGCONT)
        keys = ["late", *(f"key:{n}" for n in range(len(wires)))]
        wait_until("a majority", lambda: not isinstance(wire("MGET", *keys), Error))
        self.assertEqual(wire("EXISTS", "late"), 0)
        for n, value in enumerate(wire("MGET", *keys[1:])):
            self.assertIn(value, [b"0"] if n in refused else [b"0", b"1"])
