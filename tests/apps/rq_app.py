"""RQ, with a worker that does not fork."""

import sys
import time
from datetime import timedelta

from rq import Queue, Retry, SimpleWorker, Worker
from rq.registry import FailedJobRegistry

from connections import is_flaky, master, produce, trial

connection = master(trial())
queue = Queue(connection=connection)


def enqueue(number: int) -> None:
    function, retry = ("record_again", Retry(max=1)) if is_flaky(number) else ("record", None)
    queue.enqueue(f"connections.{function}", number, job_id=f"job-{number}", retry=retry)


if sys.argv[1] == "work":
    # It blocks for 15 s less than its time to live.
    SimpleWorker([queue], connection=connection, worker_ttl=17).work(with_scheduler=False, logging_level="WARNING")
elif sys.argv[1] == "produce":
    produce(enqueue)
else:
    first = queue.enqueue("math.sqrt", 9)
    second = queue.enqueue("math.sqrt", 16, depends_on=first)
    failing = queue.enqueue("math.sqrt", -1)
    later = queue.enqueue_in(timedelta(hours=1), "math.sqrt", 1)
    while not (second.is_finished and failing.is_failed):
        time.sleep(0.05)
    assert [first.return_value(), second.return_value()] == [3, 4]
    assert failing in FailedJobRegistry(queue=queue) and later in queue.scheduled_job_registry
    assert Worker.all(queue=queue)
