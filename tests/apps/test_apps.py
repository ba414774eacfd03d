"""Unmodified applications on three nodes whose leader is taken away."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import unittest
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import django.conf
import limits
from harness import TIMEOUT, wait_until

import trial
from connections import SOCKET_TIMEOUT
from stores import NODES, Generation


class Applications(unittest.TestCase):
    def setUp(self) -> None:
        self.store = self.enterContext(Generation())

    def run_queues(self, libraries: Sequence[trial.Library], faults: Sequence[str], jobs: int, pause: float) -> None:
        with contextlib.ExitStack() as stack:
            applications = [stack.enter_context(trial.Application(library, self.store)) for library in libraries]
            with ThreadPoolExecutor() as pool:
                list(pool.map(trial.Application.check, applications))
            outcomes, lost_writes = trial.run(self.store, applications, faults, jobs, pause)
            for library, outcome in zip(libraries, outcomes, strict=True):
                print(f"\n{library.name}: {outcome}", end=" ", file=sys.stderr)
            self.assertEqual([outcome.lost for outcome in outcomes], [[]] * len(libraries))
            self.assertEqual(lost_writes, 0)

    def test_the_queues_together_run_every_acknowledged_job(self) -> None:
        self.run_queues(trial.LIBRARIES, ["kill", trial.CUT], jobs=90, pause=0.08)

    def test_each_queue_runs_thousands_of_jobs_through_every_fault(self) -> None:
        for library in trial.LIBRARIES:
            with self.subTest(library.name), Generation() as self.store:
                self.run_queues([library], ["kill", trial.CUT, "freeze"] * 2, jobs=5_000, pause=0.005)

    def test_socket_io_django_redis_and_limits_go_on_after_a_failover(self) -> None:
        settings, leader = self.store.settings(), self.store.leader()
        others = [node for node in NODES if node != leader]
        options = {"password": settings["password"], "socket_timeout": SOCKET_TIMEOUT}
        cache = django_cache(settings, options)
        sentinels = ",".join(f"{host}:{port}" for host, port in settings["sentinels"])
        url = f"redis+sentinel://:{settings['password']}@{sentinels}/{settings['master']}"
        storage = limits.storage.storage_from_string(url, db=1, sentinel_kwargs=options)
        limiter, limit = limits.strategies.MovingWindowRateLimiter(storage), limits.parse("15/hour")
        environment = {**os.environ, "TRIAL": json.dumps({**settings, "other": self.store.address(others[0])})}
        command, pipe = ["timeout", str(TIMEOUT), "node", "socketio_app.js"], subprocess.PIPE
        chat = self.enterContext(subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True))
        assert chat.stdin and chat.stdout and leader

        print("before", file=chat.stdin, flush=True)
        self.assertEqual(chat.stdout.readline(), "before\n")
        self.assertEqual([limiter.hit(limit, "user") for _ in range(10)], [True] * 10)
        self.assertEqual([cache.sadd("tags", "a", "b", 3), cache.sadd("more", "b", "c")], [3, 2])
        self.assertEqual([cache.hset("user", "name", {"first": "A"}), cache.zadd("scores", {"a": 2, "b": 1})], [1, 2])

        self.store.signal(leader, signal.SIGKILL)
        wait_until("another leader", lambda: self.store.leader(others) in others)

        print("after", file=chat.stdin, flush=True)
        self.assertEqual(chat.stdout.readline(), "after\n")
        self.assertEqual([limiter.hit(limit, "user") for _ in range(10)], [True] * 5 + [False] * 5)
        self.assertEqual([limiter.get_window_stats(limit, "user").remaining, storage.reset()], [0, 1])
        self.assertEqual([cache.smembers("tags"), cache.sinter("tags", "more")], [{"a", "b", 3}, {"b"}])
        self.assertEqual([cache.sunionstore("all", "tags", "more"), cache.smove("tags", "more", 3)], [4, True])
        self.assertEqual(set(cache.sscan_iter("more")), {"b", "c", 3})
        self.assertEqual([cache.hlen("user"), cache.hexists("user", "name"), cache.hdel("user", "name")], [1, True, 1])
        self.assertEqual([cache.zrange("scores", 0, -1), cache.zpopmax("scores")], [["b", "a"], ("a", 2.0)])
        self.assertEqual(cache.delete_pattern("*"), 4)


def django_cache(settings: dict[str, Any], options: dict[str, Any]) -> Any:
    cache = {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": f"redis://{settings['master']}/{settings['database']}",
        "OPTIONS": {
            "CLIENT_CLASS": "django_redis.client.SentinelClient",
            "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
            "SENTINELS": settings["sentinels"],
            "SENTINEL_KWARGS": options,
            "PASSWORD": settings["password"],
        },
    }
    django.conf.settings.configure(CACHES={"default": cache})
    from django.core.cache import caches

    return caches["default"]
