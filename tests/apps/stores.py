"""Three nodes, numbered from 1, of Generation or of Valkey with Sentinel. Both take the same faults."""

import abc
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

from harness import Cluster, Wire, wait_until
from nodes import PEER

NODES = (1, 2, 3)
MASTER = "db1"

# `run` has made a network namespace, whose routing rules may be changed.
HAS_NAMESPACE = os.environ.get("APPS_NAMESPACE") == "1"

Address = tuple[str, int]


class Store(abc.ABC):
    name: str
    password: str
    sentinels: list[Address]
    # Whether the clients of a leader that is cut off find the new one before the cut ends.
    clients_leave_when_cut_off = True

    def __init__(self) -> None:
        self.rules: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.join()
        self.stop()

    def settings(self) -> dict[str, Any]:
        """What an application needs to connect."""
        return {"sentinels": self.sentinels, "master": MASTER, "password": self.password, "database": 1}

    def connect(self, address: Address) -> Wire:
        wire = Wire(socket.create_connection(address))
        assert wire("AUTH", self.password) == "OK"
        return wire

    def leader(self, witnesses: Iterable[int] = NODES) -> int | None:
        """The node that all these name as the master."""
        named = set()
        for node in witnesses:
            try:
                reply = self.connect(self.sentinels[node - 1])("SENTINEL", "get-master-addr-by-name", MASTER)
            except OSError, EOFError, AssertionError:
                return None
            named.add((reply[0].decode(), int(reply[1])) if isinstance(reply, list) else None)
        return next((node for node in NODES if named == {self.address(node)}), None)

    def signal(self, node: int, number: signal.Signals) -> None:
        for pid in self.processes(node):
            os.kill(pid, number)

    def cut_off(self, node: int) -> None:
        """Drops what a node and the others send each other. Clients still reach it."""
        assert HAS_NAMESPACE
        self.rules = self.links(node)
        for rule in self.rules:
            subprocess.run(["ip", "rule", "add", "pref", "10", *rule.split(), "blackhole"], check=True)

    def join(self) -> None:
        while self.rules:
            subprocess.run(["ip", "rule", "del", "pref", "10", *self.rules.pop().split(), "blackhole"], check=True)

    def cpu_seconds(self) -> float:
        """Of all its processes so far."""
        threads = [path for n in NODES for pid in self.processes(n) for path in Path(f"/proc/{pid}/task").iterdir()]
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9

    @abc.abstractmethod
    def address(self, node: int) -> Address: ...

    @abc.abstractmethod
    def processes(self, node: int) -> list[int]: ...

    @abc.abstractmethod
    def links(self, node: int) -> list[str]:
        """Selectors of `ip rule` for what it and the other nodes send each other."""

    @abc.abstractmethod
    def restart(self, node: int) -> None: ...

    @abc.abstractmethod
    def is_whole(self) -> bool:
        """Whether it would survive the loss of any node."""

    @abc.abstractmethod
    def stop(self) -> None: ...


class Generation(Store):
    name = "Generation"

    def __init__(self, *options: str) -> None:
        super().__init__()
        self.cluster = Cluster("--nodes", "3", *options)
        try:
            self.cluster.run("database", "set", "1", "--unsharded", "--policy", "no-evict")
            self.password, self.sentinels = self.cluster.token, [self.address(node) for node in NODES]
            wait_until("three nodes", self.is_whole)
        except BaseException:
            self.stop()
            raise

    def address(self, node: int) -> Address:
        return "127.0.0.1", self.cluster.port(node)

    def processes(self, node: int) -> list[int]:
        return [self.cluster.nodes[node]["pid"]]

    def links(self, node: int) -> list[str]:
        port = self.cluster.port(node, "addr")
        return [f"ipproto udp {end} {port}" for end in ("sport", "dport")]

    def restart(self, node: int) -> None:
        self.cluster.restart_node(node)

    def is_whole(self) -> bool:
        peers = (self.connect(address)("SENTINEL", "sentinels", MASTER) for address in self.sentinels)
        return self.leader() is not None and all(isinstance(known, list) and len(known) == 2 for known in peers)

    def stop(self) -> None:
        self.cluster.stop()


class Valkey(Store):
    """A primary and two replicas that sync every write. Their Sentinels give up a primary after a second.

    A primary refuses writes once it has heard no replica for two seconds. Replicas report once a second, and their lag
    is counted in whole seconds, so a shorter limit would refuse some writes without a fault.
    """

    name = "Valkey"
    password = "trial"
    # They get NOREPLICAS, after which not every library asks a Sentinel again.
    clients_leave_when_cut_off = False

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="valkey."))
        with socket.create_server(("127.0.0.11", 0)) as one, socket.create_server(("127.0.0.11", 0)) as other:
            self.port: int = one.getsockname()[1]
            self.sentinels = [(self.address(node)[0], other.getsockname()[1]) for node in NODES]
        self.running: dict[int, list[subprocess.Popen[bytes]]] = {}
        try:
            for node in NODES:
                self.configure(node)
                self.restart(node)
            wait_until("three nodes", self.is_whole)
        except BaseException:
            self.stop()
            raise

    def configure(self, node: int) -> None:
        host, primary = self.address(node)[0], "{} {}".format(*self.address(1))
        common = [f"bind {host}", f"bind-source-addr {host}", f"requirepass {self.password}"]
        server = [f"port {self.port}", f"primaryauth {self.password}", "appendonly yes", "appendfsync always"]
        server += ["min-replicas-to-write 1", "min-replicas-max-lag 2"]
        server += ["repl-diskless-sync-delay 0", *([f"replicaof {primary}"] if node > 1 else [])]
        sentinel = [f"port {self.sentinels[0][1]}", f"sentinel monitor {MASTER} {primary} 2"]
        for key, value in (("auth-pass", self.password), ("down-after-milliseconds", 1000), ("failover-timeout", 3000)):
            sentinel.append(f"sentinel {key} {MASTER} {value}")
        (self.directory / str(node)).mkdir()
        for name, lines in (("server", server), ("sentinel", sentinel)):
            (self.directory / str(node) / f"{name}.conf").write_text("\n".join([*common, *lines, ""]))

    def address(self, node: int) -> Address:
        return f"127.0.0.1{node}", self.port

    def processes(self, node: int) -> list[int]:
        return [process.pid for process in self.running[node]]

    def links(self, node: int) -> list[str]:
        pairs = [(self.address(node)[0], self.address(other)[0]) for other in NODES if other != node]
        return [f"from {one} to {other}" for pair in pairs for one, other in (pair, pair[::-1])]

    def restart(self, node: int) -> None:
        for process in self.running.get(node, []):
            process.wait()
        self.running[node] = [
            subprocess.Popen([PEER, *options], cwd=self.directory / str(node), stdout=subprocess.DEVNULL)
            for options in (["valkey", "./server.conf"], ["sentinel", "./sentinel.conf"])
        ]

    def is_whole(self) -> bool:
        if (leader := self.leader()) is None:
            return False
        try:
            if self.connect(self.address(leader))("INFO", "replication").count(b"state=online") != 2:
                return False
            questions = [["SENTINEL", kind, MASTER] for kind in ("sentinels", "replicas")]
            known = [reply for address in self.sentinels for reply in self.connect(address).pipeline(questions)]
        except OSError, EOFError:
            return False
        flags = [[peer[peer.index(b"flags") + 1].removesuffix(b",master_down") for peer in peers] for peers in known]
        return flags == [[b"sentinel"] * 2, [b"slave"] * 2] * 3

    def stop(self) -> None:
        for process in (process for processes in self.running.values() for process in processes):
            process.kill()
            process.wait()
        shutil.rmtree(self.directory)
