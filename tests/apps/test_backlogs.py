"""Queue libraries with the backlog of a bad afternoon, and in a database that is full."""

import contextlib
import itertools
import json
import os
import subprocess
import threading
import unittest
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import huey
import redis
import rq
from harness import TIMEOUT

import trial
from stores import Generation

# Each situation is one script or block, which may run for 5 s. So 100,000 need an optimised program.
JOBS = int(os.environ.get("BACKLOG_JOBS", "1500"))


def batches() -> Iterator[range]:
    return (range(first, min(first + 1_000, JOBS)) for first in range(0, JOBS, 1_000))


class Backlogs(unittest.TestCase):
    store: Generation
    client: Any

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.enterClassContext(Generation("--memory", "2GiB"))
        cls.client = redis.Redis(*cls.store.address(1), db=1, password=cls.store.password)

    def tearDown(self) -> None:
        self.client.flushdb()

    def test_bullmq_completes_a_job_when_retention_is_switched_on(self) -> None:
        for numbers in batches():
            with self.client.pipeline(transaction=False) as old:
                for number in numbers:
                    old.hset(f"bull:trial:old-{number}", mapping={"name": "old", "data": "{}", "finishedOn": number})
                old.zadd("bull:trial:completed", {f"old-{number}": number for number in numbers}).execute()
        environment = {**os.environ, "TRIAL": json.dumps(self.store.settings())}
        subprocess.run(["node", "bullmq_app.js", "retain"], env=environment, check=True, timeout=60)
        counts = [self.client.zcard(f"bull:trial:{state}") for state in ("completed", "failed")]
        self.assertEqual([counts, self.client.exists("bull:trial:old-0")], [[100, 0], 0])

    def test_rq_enqueues_all_jobs_at_once_and_empties_the_queue(self) -> None:
        queue = rq.Queue(connection=self.client)
        jobs = queue.enqueue_many([queue.prepare_data("math.sqrt", (number,)) for number in range(JOBS)])
        self.assertEqual([queue.count, self.client.exists(jobs[-1].key)], [JOBS, 1])
        self.assertEqual([queue.empty(), queue.count, self.client.exists(jobs[-1].key)], [JOBS, 0, 0])

    def test_huey_reads_all_scheduled_jobs(self) -> None:
        application = huey.RedisHuey("trial", connection_pool=self.client.connection_pool)
        task = application.task(name="abs")(abs)
        for numbers in batches():
            messages = (application.serialize_task(task.s(number)) for number in numbers)
            self.client.zadd(application.storage.schedule_key, dict(zip(messages, numbers, strict=True)))
        due = application.read_schedule(datetime(2000, 1, 1))
        self.assertEqual([[task.args[0] for task in due], application.scheduled_count()], [list(range(JOBS)), 0])


class FullDatabase(unittest.TestCase):
    def test_workers_start_and_run_and_retry_every_job_while_sessions_take_all_free_room(self) -> None:
        with Generation() as store, contextlib.ExitStack() as stack:
            store.cluster.run("database", "set", "1", "--quota", "16MiB")
            applications = [stack.enter_context(trial.Application(library, store)) for library in trial.LIBRARIES]
            for application in applications:
                application.worker.kill()
                application.worker.wait()
                application.produce(pause=0, jobs=20, flaky=True)
            for application in applications:
                assert application.producer and application.producer.wait(TIMEOUT) == 0
            with kept_full(store):
                workers = [each.start_worker() for each in applications]
                self.assertEqual([len(each.acknowledged()) for each in applications], [20] * len(applications))
                trial.wait_for_all(applications, "the jobs", lambda each: not each.missing())
                self.assertEqual([worker.poll() for worker in workers], [None] * len(workers))

    def test_a_backlog_that_fills_its_quota_is_drained_although_its_jobs_fail_at_first(self) -> None:
        for library in trial.LIBRARIES:
            with self.subTest(library.name), Generation() as store, trial.Application(library, store) as application:
                application.worker.kill()
                application.worker.wait()
                application.produce(pause=0, jobs=150, flaky=True)
                assert application.producer and application.producer.wait(TIMEOUT) == 0
                client = redis.Redis(*store.address(1), db=1, password=store.password)
                used = sum(client.memory_usage(key) or 0 for key in client.scan_iter())
                store.cluster.run("database", "set", "1", "--quota", str(max(used, 64 << 10)))
                worker = application.start_worker()
                trial.wait_for_all([application], "the jobs", lambda each: not each.missing())
                self.assertEqual([len(application.acknowledged()), worker.poll()], [150, None])


@contextlib.contextmanager
def kept_full(store: Generation) -> Iterator[None]:
    """Fills the database with sessions, and goes on doing so."""
    client = redis.Redis(*store.address(1), db=1, password=store.password)
    numbers, is_done = itertools.count(), threading.Event()

    def fill(size: int) -> None:
        with contextlib.suppress(redis.OutOfMemoryError):
            while True:
                client.set(f"session:{next(numbers)}", bytes(size))

    def keep() -> None:
        while not is_done.wait(0.01):
            fill(1)

    for size in (100_000, 1_000, 1):
        fill(size)
    keeper = threading.Thread(target=keep)
    keeper.start()
    try:
        yield
    finally:
        is_done.set()
        keeper.join()
