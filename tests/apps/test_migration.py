"""BullMQ moves from Valkey to Generation and back, by the commands of docs/migration.md."""

import json
import os
import re
import shutil
import signal
import subprocess
import unittest
from pathlib import Path
from typing import Any

from harness import TIMEOUT, VALKEY, Cluster, Valkey, wait_until
from nodes import GENERATION

HERE = Path(__file__).parent
PAGE = HERE.parents[1] / "docs/migration.md"

# The jobs that run in each place, and those that each move finds waiting.
JOBS = 20


@unittest.skipUnless(shutil.which(VALKEY), "no Valkey")
class Migration(unittest.TestCase):
    def setUp(self) -> None:
        self.old = Valkey(has_port=True)
        self.addCleanup(self.old.stop)
        self.new = Cluster()
        self.addCleanup(self.new.stop)
        self.files = {name: self.new.directory / name for name in ("runs", "acknowledged")}
        for file in self.files.values():
            file.touch()

    def start(self, role: str, place: dict[str, Any], **more: float) -> subprocess.Popen[bytes]:
        settings = {**place, **{name: str(file) for name, file in self.files.items()}, **more}
        environment = {**os.environ, "TRIAL": json.dumps(settings)}
        process = self.enterContext(subprocess.Popen(["node", "bullmq_app.js", role], cwd=HERE, env=environment))
        self.addCleanup(process.kill)
        return process

    def numbers(self, name: str) -> set[int]:
        return {int(line.split()[0]) for line in self.files[name].read_text().split("\n")[:-1]}

    def await_more(self, name: str) -> None:
        wanted = len(self.numbers(name)) + JOBS
        wait_until(f"more jobs in {name}", lambda: len(self.numbers(name)) >= wanted)

    def stop(self, worker: subprocess.Popen[bytes], producer: subprocess.Popen[bytes]) -> None:
        """Stops the application so that jobs are left waiting."""
        worker.kill()
        worker.wait()
        self.await_more("acknowledged")
        producer.kill()
        producer.wait()
        self.assertTrue(self.numbers("acknowledged") - self.numbers("runs"))

    def start_shell(self) -> subprocess.Popen[str]:
        """One shell for all steps. It ends at a command that fails."""
        variables = {"OLD": f"redis://127.0.0.1:{self.old.port}"}
        path = f"{Path(GENERATION).parent}:{os.environ['PATH']}"
        shell = subprocess.Popen(
            ["timeout", str(3 * TIMEOUT), "bash", "-e"],
            cwd=self.new.directory,
            env={**os.environ, **variables, "PATH": path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.enterContext(shell)
        self.addCleanup(lambda: os.killpg(shell.pid, signal.SIGKILL) if shell.poll() is None else None)
        return shell

    def run_step(self, shell: subprocess.Popen[str], step: str) -> None:
        assert shell.stdin and shell.stdout
        print(step, "echo step done", sep="", file=shell.stdin, flush=True)
        self.assertIn("step done\n", shell.stdout, step)

    def test_every_job_runs_through_the_move_and_the_way_back(self) -> None:
        follow, switch, back = re.findall(r"```sh not-run\n(.*?)```", PAGE.read_text(), re.DOTALL)
        self.new.run("database", "set", "1", "--unsharded", "--policy", "no-evict")
        self.new.run("access", "role", "set", "app", "--grant", "read,write,watch")
        token = self.new.run("access", "token", "create", "app", "--role", "app")
        old = {"address": ["127.0.0.1", self.old.port], "database": 0}
        new = {"sentinels": [["127.0.0.1", self.new.port(1)]], "master": "db1", "password": token, "database": 1}
        shell = self.start_shell()

        # A slow machine would never catch up with a producer that does not end.
        worker, producer = self.start("work", old), self.start("produce", old, pause=0.01, count=5 * JOBS)
        self.await_more("runs")
        self.run_step(shell, follow)
        producer.wait(TIMEOUT)
        producer = self.start("produce", old, pause=0.05, first=5 * JOBS, count=10**6)
        wait_until("later jobs", lambda: max(self.numbers("runs")) >= 6 * JOBS)
        self.stop(worker, producer)
        self.run_step(shell, switch)

        application = self.start("work", new), self.start("produce", new, pause=0.01, first=10**6, count=10**7)
        wait_until("jobs that were enqueued here", lambda: max(self.numbers("runs")) >= 10**6 + JOBS)
        self.stop(*application)
        self.run_step(shell, back)

        self.start("work", old)
        wait_until("every job", lambda: self.numbers("acknowledged") <= self.numbers("runs"))
