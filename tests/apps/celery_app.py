"""Celery, with the store as its broker and its result backend."""

import sys

from celery import Celery, Task, chord

from connections import SOCKET_TIMEOUT, is_flaky, produce, record, trial

settings = trial()
password, database = settings["password"], settings["database"]
url = ";".join(f"sentinel://:{password}@{host}:{port}/{database}" for host, port in settings["sentinels"])
timeouts = {"socket_timeout": SOCKET_TIMEOUT, "socket_connect_timeout": SOCKET_TIMEOUT}
options = {"master_name": settings["master"], "sentinel_kwargs": {"password": password, **timeouts}}

app = Celery("celery_app", broker=url, backend=url)
app.conf.update(
    broker_transport_options={**options, **timeouts, "visibility_timeout": 5},
    result_backend_transport_options=options,
    redis_socket_timeout=SOCKET_TIMEOUT,
    result_backend_always_retry=True,
    task_acks_late=True,
    worker_prefetch_multiplier=1,
)


@app.task(name="job")  # type: ignore[untyped-decorator]
def job(number: int) -> None:
    record(number)


@app.task(name="flaky", bind=True)  # type: ignore[untyped-decorator]
def flaky(task: Task, number: int) -> None:
    if task.request.retries == 0:
        raise task.retry(countdown=0)
    record(number)


@app.task(name="total")  # type: ignore[untyped-decorator]
def total(numbers: list[int]) -> int:
    return sum(numbers)


if __name__ == "__main__" and sys.argv[1] == "produce":
    # A result that nobody asks for is still stored and published.
    produce(lambda number: app.send_task("flaky" if is_flaky(number) else "job", [number], ignore_result=False))
elif __name__ == "__main__":
    assert total.delay([1, 2]).get(timeout=60) == 3
    assert total.apply_async([[3, 4]], countdown=0.2).get(timeout=60) == 7
    assert chord(total.s([n, n]) for n in range(5))(total.s()).get(timeout=60) == 20
    assert len(app.control.ping(timeout=60, limit=1)) == 1
