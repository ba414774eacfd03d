"""Clients in PHP and Go, and valkey-glide, while a node is killed. Only `tests/run --long` has their tools."""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from harness import TIMEOUT, wait_until
from test_discovery import NODES, Base


class Languages(Base):
    def test_they_survive_the_loss_of_a_node(self) -> None:
        program = str(self.cluster.directory / "counter")
        go = os.environ | {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "CGO_ENABLED": "0"}
        subprocess.run(["go", "build", "-o", program, "counter.go"], env=go, check=True)
        self.settle()
        lost = self.cluster.leaders()[self.home]
        order = sorted(NODES, key=lambda node: node != lost)
        ports = {name: [self.cluster.port(n, name) for n in order] for name in ("redis", "sentinel", "redis_cluster")}
        settings = json.dumps({**ports, "password": self.cluster.token})
        commands = [["php", "counter.php"], [program], [sys.executable, "counter.py"]]
        clients = [subprocess.Popen([*c, settings], stdin=subprocess.PIPE, stdout=subprocess.PIPE) for c in commands]
        with ThreadPoolExecutor() as pool:
            try:
                for step in (b"before\n", b"during\n", b"after\n"):
                    for client in clients:
                        assert client.stdin
                        client.stdin.write(step)
                        client.stdin.flush()
                    if step == b"during\n":
                        self.cluster.signal(lost, signal.SIGKILL)
                        wait_until("new leaders", lambda: set(self.cluster.leaders()) == set(order[1:]))
                    for client in clients:
                        assert client.stdout
                        self.assertEqual(pool.submit(client.stdout.readline).result(TIMEOUT), step, client.args)
            finally:
                for client in clients:
                    client.kill()
                    client.communicate()
