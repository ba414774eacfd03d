"""What the Python applications share: their connection through Sentinel, and their roles in a trial."""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import redis

# Without it a client waits for as long as its node is frozen. It must be longer than a library's blocking pops.
SOCKET_TIMEOUT = 3

tried: set[int] = set()


def trial() -> Any:
    return json.loads(os.environ["TRIAL"])


def master(settings: dict[str, Any]) -> Any:
    options = {"password": settings["password"], "socket_timeout": SOCKET_TIMEOUT}
    sentinel = redis.Sentinel([tuple(address) for address in settings["sentinels"]], sentinel_kwargs=options, **options)
    return sentinel.master_for(settings["master"], db=settings["database"])


def append(name: str, line: object) -> None:
    with open(trial()[name], "a") as file:
        file.write(f"{line}\n")


def record(number: int) -> None:
    append("runs", f"{number} {time.time()}")


def backlog() -> int:
    acknowledged, runs = (Path(trial()[name]).read_text().count("\n") for name in ("acknowledged", "runs"))
    return acknowledged - runs


def record_again(number: int) -> None:
    """Fails at its first attempt."""
    if number not in tried:
        tried.add(number)
        raise RuntimeError("as intended")
    record(number)


def is_flaky(number: int) -> bool:
    return bool(trial().get("flaky")) and number % 2 == 1


def produce(enqueue: Callable[[int], object]) -> None:
    for number in range(trial()["count"]):
        try:
            enqueue(number)
        except Exception as error:  # noqa: BLE001 - libraries wrap what their connection raises
            print(f"job {number} was not acknowledged: {error!r}", flush=True)
            time.sleep(0.1)
        else:
            append("acknowledged", number)
        time.sleep(trial()["pause"])
        while trial()["backlog"] and backlog() > trial()["backlog"]:
            time.sleep(0.05)
