"""Runs queue libraries while a store's leader is killed, cut off or frozen, and accounts for every job.

A library has a program with three roles, which reads its settings as JSON from $TRIAL:

- `work` runs jobs. A job appends its number to the file `runs`, with the time.
- `produce` enqueues the numbers from 0 on, pausing `pause` seconds after each, until it has tried `count` or is ended.
  It appends those that were acknowledged to the file `acknowledged`. With `flaky`, odd jobs fail once and are retried.
- `check` uses the library's other features, beside a worker and without faults, and fails if one does not work.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count, pairwise
from pathlib import Path
from typing import Self

import redis
from harness import TIMEOUT, wait_until

from connections import master
from stores import HAS_NAMESPACE, NODES, Store

HERE = Path(__file__).parent

# Without a namespace, a node cannot be cut off.
CUT = "cut" if HAS_NAMESPACE else "freeze"

# Seconds for which a node stays away after it was replaced, and without a job before the missing ones are given up.
HOLD = 2
QUIET = 6

# How far from the jobs that ran during a fault another can be that was being fetched.
FETCH_DISTANCE = 12

# The Python libraries enqueue several times as fast as they work. Their producers wait while so many jobs have not run.
BACKLOG = 20


@dataclass(frozen=True)
class Library:
    name: str
    program: tuple[str, ...]
    worker: tuple[str, ...]
    # The fetches of its worker whose replies a fault can lose, with their jobs.
    fetches: int = 0
    # The key of a job that its protocol has left in the store, without running it.
    stranded: str | None = None
    # It takes back unfinished jobs when a worker starts, and otherwise only after minutes.
    recovers_at_start: bool = False
    # Its worker applies no timeout to a blocking pop, and so may wait for as long as its node is frozen.
    waits_for_frozen: bool = False


PYTHON = sys.executable
LIBRARIES = (
    Library("Sidekiq", ("ruby", "sidekiq_app.rb"), ("sidekiq", "-r", "./sidekiq_app.rb", "-c", "4", "-t", "2"), 4),
    Library(
        "Celery",
        (PYTHON, "celery_app.py"),
        (PYTHON, "-m", "celery", "-A", "celery_app", "worker", "--pool", "solo", "--without-mingle"),
        fetches=1,
        recovers_at_start=True,
        waits_for_frozen=True,
    ),
    Library("RQ", (PYTHON, "rq_app.py"), (PYTHON, "rq_app.py", "work"), stranded="rq:job:job-{}"),
    Library("BullMQ", ("node", "bullmq_app.js"), ("node", "bullmq_app.js", "work")),
)


@dataclass(frozen=True)
class Outcome:
    acknowledged: int
    # Acknowledged jobs that never ran: those that the library's protocol lost with a reply, and all others.
    in_flight: list[int]
    lost: list[int]
    repeated: int
    # The longest time in which no job ran, and that from the first to the last job, in seconds.
    longest_gap: float
    duration: float


class Application:
    """One library's producer and worker. A worker that exits is started again, as a service manager would."""

    def __init__(self, library: Library, store: Store) -> None:
        self.library, self.store = library, store
        self.directory = Path(tempfile.mkdtemp(prefix="apps."))
        for name in ("runs", "acknowledged"):
            (self.directory / name).touch()
        self.producer: subprocess.Popen[bytes] | None = None
        self.start_worker()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for process in filter(None, (self.producer, self.worker)):
            process.kill()
            process.wait()
        if failure:
            print(f"--- {self.library.name}\n{(self.directory / 'log').read_text()[-4_000:]}", file=sys.stderr)
        shutil.rmtree(self.directory)

    def start(self, command: Sequence[str], **more: float) -> subprocess.Popen[bytes]:
        files = {name: str(self.directory / name) for name in ("runs", "acknowledged")}
        environment = {**os.environ, "TRIAL": json.dumps({**self.store.settings(), **files, **more})}
        with (self.directory / "log").open("a") as log:
            return subprocess.Popen(command, cwd=HERE, env=environment, stdout=log, stderr=log)

    def start_worker(self) -> subprocess.Popen[bytes]:
        self.worker = self.start(self.library.worker)
        return self.worker

    def check(self) -> None:
        self.producer = self.start([*self.library.program, "check"])
        assert self.producer.wait(TIMEOUT) == 0, f"a feature of {self.library.name} does not work"

    def restart_worker(self) -> None:
        self.worker.terminate()
        self.worker.wait(TIMEOUT)
        self.start_worker()
        self.check()

    def produce(self, pause: float, jobs: int = 10**9, backlog: int = 0, flaky: bool = False) -> None:
        command = [*self.library.program, "produce"]
        self.producer = self.start(command, pause=pause, count=jobs, backlog=backlog, flaky=flaky)

    def require_producer(self) -> None:
        """Fails with the end of the log if the producer has exited with an error."""
        if self.producer and self.producer.poll():
            said = [line for line in (self.directory / "log").read_text().splitlines() if not line[:1].isspace()]
            raise AssertionError(f"the producer of {self.library.name} has failed: {said[-1:]}")

    def lines(self, name: str) -> list[str]:
        if self.worker.poll() is not None:
            self.start_worker()
        return (self.directory / name).read_text().split("\n")[:-1]

    def acknowledged(self) -> list[int]:
        return list(map(int, self.lines("acknowledged")))

    def runs(self) -> list[tuple[int, float]]:
        return [(int(number), float(at)) for number, at in map(str.split, self.lines("runs"))]

    def missing(self) -> list[int]:
        return sorted(set(self.acknowledged()) - {number for number, _ in self.runs()})

    def outcome(self, faults: Sequence[tuple[float, float]], end: float) -> Outcome:
        acknowledged, runs, missing = self.acknowledged(), self.runs(), self.missing()
        in_flight: list[int] = []
        if self.library.stranded:
            with master(self.store.settings()) as client:
                in_flight = [number for number in missing if client.exists(self.library.stranded.format(number))]
        for fault in faults:
            first, last = (max((number for number, at in runs if at <= edge), default=0) for edge in fault)
            near = [number for number in missing if first - FETCH_DISTANCE <= number <= last + FETCH_DISTANCE]
            # A node can lose one reply when it goes, and execute one fetch that was given up when it returns.
            in_flight += [number for number in near if number not in in_flight][: 2 * self.library.fetches]
        times = sorted(at for _, at in runs)
        return Outcome(
            acknowledged=len(acknowledged),
            in_flight=in_flight,
            lost=[number for number in missing if number not in in_flight],
            repeated=len(runs) - len({number for number, _ in runs}),
            longest_gap=max((later - at for at, later in pairwise(times) if later <= end), default=0),
            duration=times[-1] - times[0],
        )


class Ledger(threading.Thread):
    """Pushes numbers that nobody pops. So one that is missing was lost by the store, and by no library's protocol."""

    def __init__(self, store: Store) -> None:
        super().__init__(daemon=True)
        self.client = master(store.settings())
        self.client.delete("ledger")
        self.acknowledged: set[bytes] = set()
        self.is_over = threading.Event()

    def run(self) -> None:
        for number in count():
            try:
                self.client.rpush("ledger", number)
                self.acknowledged.add(b"%d" % number)
            except redis.RedisError:
                pass
            if self.is_over.wait(0.02):
                return

    def lost(self) -> int:
        self.is_over.set()
        self.join()
        with self.client:
            return len(self.acknowledged - set(self.client.lrange("ledger", 0, -1)))


def wait_for_all(applications: Sequence[Application], what: str, holds: Callable[[Application], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while late := [application.library.name for application in applications if not holds(application)]:
        for application in applications:
            application.require_producer()
        assert time.monotonic() < deadline, f"timed out waiting for {what} of {late}"
        time.sleep(0.1)


def advance(applications: Sequence[Application], jobs: int) -> None:
    """Waits until so many more jobs of each have been acknowledged, and then until another has run."""

    def wait_for_more(name: str, lines: int) -> None:
        goals = {application: len(application.lines(name)) + lines for application in applications}
        wait_for_all(applications, name, lambda application: len(application.lines(name)) >= goals[application])

    for done in range(0, jobs, 500):
        wait_for_more("acknowledged", min(500, jobs - done))
    wait_for_more("runs", 1)


def settle(applications: Sequence[Application]) -> None:
    """Waits until every acknowledged job has run, or none has for a while."""
    progress, since = 0, time.monotonic()
    while any(application.missing() for application in applications) and time.monotonic() < since + QUIET:
        time.sleep(0.2)
        if (runs := sum(len(application.lines("runs")) for application in applications)) > progress:
            progress, since = runs, time.monotonic()


def inflict(store: Store, fault: str, applications: Sequence[Application]) -> tuple[float, float]:
    """Takes the leader away until the applications work without it, if they can. Returns when that began and ended."""
    wait_until("all nodes", store.is_whole)
    while (victim := store.leader()) is None:
        wait_until("a leader", store.leader)
    if fault == "cut":
        store.cut_off(victim)
    else:
        store.signal(victim, signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    began = time.time()
    try:
        others = [node for node in NODES if node != victim]
        wait_until("another leader", lambda: store.leader(others) in others)
        time.sleep(0 if fault == "kill" else HOLD)
        if fault != "cut" or store.clients_leave_when_cut_off:
            advance([one for one in applications if fault != "freeze" or not one.library.waits_for_frozen], 10)
    finally:
        store.join()
        if fault == "freeze":
            store.signal(victim, signal.SIGCONT)
    if fault == "kill":
        store.restart(victim)
    wait_until("all nodes", store.is_whole)
    return began, time.time() + 1


def run(
    store: Store,
    applications: Sequence[Application],
    faults: Sequence[str],
    jobs: int,
    pause: float,
    backlog: int = BACKLOG,
) -> tuple[list[Outcome], int]:
    """Has at least `jobs` of each acknowledged around the faults. Also returns the writes that the store has lost."""
    ledger, times = Ledger(store), []
    ledger.start()
    try:
        for application in applications:
            application.produce(pause, backlog=backlog)
        for fault in faults:
            advance(applications, jobs // (len(faults) + 1))
            times.append(inflict(store, fault, applications))
        advance(applications, jobs // (len(faults) + 1))
    finally:
        ledger.is_over.set()
    end = time.time()
    for application in applications:
        assert application.producer and application.producer.poll() is None, "a producer has exited"
        application.producer.kill()
    settle(applications)
    if unfinished := [one for one in applications if one.library.recovers_at_start and one.missing()]:
        for application in unfinished:
            application.restart_worker()
        settle(unfinished)
    return [application.outcome(times, end) for application in applications], ledger.lost()
