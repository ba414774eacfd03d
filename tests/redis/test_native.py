"""The comparisons with Valkey, with Generation's commands sent by the Rust client over QUIC.

The client names no key, so each command begins at a random node. Every other one runs under a session.
"""

import itertools
import socket
import subprocess
import unittest
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from nodes import GENERATION

import test_differential as strings
import test_differential_collections as collections
from harness import SLICED, Cluster, Command, Error, Status, Valkey, Wire, encode


class Native(Wire):
    """Keeps the database and the block, which a native client sends with each request."""

    def __init__(self, cluster: Cluster, protocol: int) -> None:
        ours, theirs = socket.socketpair()
        super().__init__(ours)
        command = [str(Path(GENERATION).with_name("native-relay")), str(cluster.data / "client.toml"), str(protocol)]
        with theirs:
            self.process = subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno())
        self.database = 0
        self.sessions = itertools.cycle((0, 1))

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def request(self, commands: Sequence[Command], session: int) -> Any:
        body = b"".join(map(encode, commands))
        self.socket.sendall(b"%d %d %d\n%s" % (self.database, session, len(body), body))
        reply = self.read()
        needs_no_session = session and isinstance(reply, Error) and "exactly once only" in reply
        return self.request(commands, 0) if needs_no_session else reply

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        replies: list[Any] = []
        block: list[Command] = []
        for command in commands:
            if command[0] == "SELECT":
                self.database = int(command[1])
                replies.append(Status("OK"))
            elif command[0] == "MULTI" or (block and command[0] != "EXEC"):
                replies.append(Status("QUEUED" if block else "OK"))
                block.append(command)
            else:
                replies.append(self.request([*block, command], next(self.sessions)))
                block = []
        return replies


class Strings(strings.Generator):
    def batch(self) -> list[Command]:
        single = [self.data(self.together + strings.SPREAD) for _ in range(8)]
        return [*single, self.script(), ["MULTI"], *(self.data(self.together) for _ in range(2)), ["EXEC"]]


class Differential(unittest.TestCase):
    def check(self, count: int, *options: str, is_sliced: bool = False) -> int:
        """Returns how many commands on collections have succeeded at least once."""
        cluster = Cluster("--shards", "4", "--durability", "memory", *options, env=SLICED if is_sliced else None)
        self.addCleanup(cluster.stop)
        valkey = Valkey()
        self.addCleanup(valkey.stop)
        succeeded: set[Any] = set()
        for protocol in (2, 3):
            ours, theirs = Native(cluster, protocol), valkey.connect()
            self.addCleanup(ours.stop)
            theirs("HELLO", protocol)
            seed = strings.SEED * 1_000 + count + protocol
            strings.Differential().compare(ours, theirs, Strings(seed, False), count // 3)
            succeeded |= set(+collections.Differential().compare(ours, theirs, collections.Generator(seed), count))
        return len(succeeded)

    def test_standalone(self) -> None:
        self.assertGreater(self.check(6_000, "--cores", "2"), 140)

    def test_replicated_with_long_units(self) -> None:
        self.check(600, "--nodes", "3", is_sliced=True)
