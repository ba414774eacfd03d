"""The benchmarks behind `benches/queues` and `benches/fanout`, which describe them."""

import resource
import sys
import time
from collections.abc import Callable

from harness import encode, wait_until

import trial
from stores import NODES, Generation, Store, Valkey

STORES: tuple[Callable[[], Store], ...] = (lambda: Generation("--as-redis"), Valkey)
FAULTS = ["kill", trial.CUT] * 2
# Under faults every worker keeps up with its producer, which does not wait for jobs that the store may have lost.
FAULT_JOBS, PAUSE = 500, 0.025
SUBSCRIBERS = 1_000


def job_rate(store: Store, library: trial.Library, jobs: int) -> float:
    with trial.Application(library, store) as application:
        application.check()
        application.produce(0, jobs)
        assert application.producer and application.producer.wait() == 0
        trial.settle([application])
        assert not application.missing()
        return jobs / application.outcome([], time.time()).duration


def queues(jobs: int = 5_000, *names: str) -> None:
    print(f"faults: {', '.join(FAULTS)}")
    print("| library | store | jobs a second | acknowledged | lost | in flight | run again | gap, s | writes lost |")
    for library in (library for library in trial.LIBRARIES if not names or library.name in names):
        for kind in STORES:
            with kind() as store:
                rate = job_rate(store, library, jobs)
            with kind() as store, trial.Application(library, store) as application:
                application.check()
                (outcome,), writes = trial.run(store, [application], FAULTS, FAULT_JOBS, PAUSE, backlog=0)
            counts = [outcome.acknowledged, len(outcome.lost), len(outcome.in_flight), outcome.repeated]
            row = [library.name, store.name, f"{rate:.0f}", *counts, f"{outcome.longest_gap:.1f}", writes]
            print("|", " | ".join(map(str, row)), "|", flush=True)


def rates(jobs: int = 5_000, *names: str) -> None:
    """The first column of `queues` alone."""
    for library in (library for library in trial.LIBRARIES if not names or library.name in names):
        for kind in STORES:
            with kind() as store:
                print(f"| {library.name} | {store.name} | {job_rate(store, library, jobs):.0f} |", flush=True)


def fan_out(store: Store, messages: int, depth: int) -> float:
    """The servers' CPU time for one message, in microseconds."""
    subscribers = [store.connect(store.address(NODES[n % 3])) for n in range(SUBSCRIBERS)]
    for wire in subscribers:
        assert wire("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
    publisher, payload = store.connect(store.address(store.leader() or 1)), b"x" * 100
    expected, before = encode(["message", "news", payload]) * depth, store.cpu_seconds()
    for _ in range(messages // depth):
        publisher.pipeline([["PUBLISH", "news", payload]] * depth)
        assert all(wire.reader.read(len(expected)) == expected for wire in subscribers)
    return float((store.cpu_seconds() - before) * 1e6 / (messages // depth * depth))


def fanout(messages: int = 2_000) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    print("| messages at once | Generation, µs | Valkey, µs | ratio |")
    for depth in (1, 16):
        micros = []
        for kind in STORES:
            with kind() as store:
                wait_until("all nodes", store.is_whole)
                micros.append(fan_out(store, messages * depth, depth))
        print(f"| {depth} | {micros[0]:.0f} | {micros[1]:.0f} | {micros[1] / micros[0]:.2f} |", flush=True)


if __name__ == "__main__":
    count = [int(word) for word in sys.argv[2:3]]
    if sys.argv[1] == "queues":
        queues(*count, *sys.argv[3:])  # type: ignore[arg-type]
    elif sys.argv[1] == "rates":
        rates(*count, *sys.argv[3:])  # type: ignore[arg-type]
    else:
        fanout(*count)
