"""Real servers on loopback, and a client that shows replies as they are on the wire."""

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import IO, Any

from nodes import GENERATION, PEER, DevCluster

VALKEY = Path(os.environ["VALKEY_SERVER"])
TIMEOUT = 90

SETUP_OPTIONS = os.environ.get("TEST_SETUP_OPTIONS", "").split()
SETUP_COMMANDS = os.environ.get("TEST_SETUP_COMMANDS", "").split(";")

needs_controller = unittest.skipIf(
    "--nodes 1 " in " ".join(SETUP_OPTIONS), "the access policy of a standalone node is a file"
)

# With this environment, scripts and blocks pause after each command, so nearly all span log entries.
SLICED = {"GENERATION_LIMITS_SCRIPT_SLICE": "1us"}

# With this environment, a database that does not evict takes writes across slots, key by key.
KEY_BY_KEY = {"GENERATION_REDIS_CROSS_SLOT": "true"}

Word = bytes | str | int | float
Command = Sequence[Word]


class Error(str):
    """An error reply."""


class Status(str):
    """A simple string."""


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while True:
        start = time.monotonic()
        if condition():
            return
        assert start < deadline, f"timed out waiting for {what}"
        # Many conditions start a process. Pausing for as long as that took leaves the CPU to the nodes.
        time.sleep(min(max(time.monotonic() - start, 0.02), 0.2))


def encode(command: Command) -> bytes:
    words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Wire:
    """Strings are bytes, integers ints and arrays lists. Any other type is a tuple of its marker and its content."""

    def __init__(self, stream: socket.socket) -> None:
        stream.settimeout(TIMEOUT)
        self.socket = stream
        self.reader = stream.makefile("rb")

    def __call__(self, *command: Word) -> Any:
        return self.pipeline([command])[0]

    def __del__(self) -> None:
        self.reader.close()
        self.socket.close()

    def send(self, commands: Iterable[Command]) -> None:
        self.socket.sendall(b"".join(map(encode, commands)))

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        self.send(commands)
        return [self.read() for _ in commands]

    def read(self) -> Any:
        line = self.reader.readline()
        if not line:
            raise EOFError
        marker, text = chr(line[0]), line[1:-2].decode()
        if marker in "+-":
            return Status(text) if marker == "+" else Error(text)
        if marker == ":":
            return int(text)
        if marker in "_,#(" or text == "-1":
            return (marker, text)
        if marker in "$=":
            content = self.reader.read(int(text) + 2)[:-2]
            return content if marker == "$" else (marker, content)
        items = [self.read() for _ in range(int(text) * (2 if marker == "%" else 1))]
        return items if marker == "*" else (marker, items)

    def rest(self) -> bytes:
        """What comes until the server closes the connection."""
        try:
            return self.reader.read()
        except ConnectionResetError:
            return b""


NIL = ("$", "-1")


class Cluster(DevCluster):
    """A `generation dev`, with connections to its Redis listeners.

    Under tests/end-to-end/setups, the chosen set-up replaces its nodes, its durability and its policy.
    """

    def __init__(self, *options: str, log: IO[str] | None = None, env: dict[str, str] | None = None) -> None:
        words = [word for word in options if not (SETUP_OPTIONS and word == "--evict")]
        for name in ("--nodes", "--durability"):
            if SETUP_OPTIONS and name in words:
                del words[words.index(name) : words.index(name) + 2]
        super().__init__(*words, *SETUP_OPTIONS, log=log, env=env)
        try:
            for line in filter(None, SETUP_COMMANDS):
                self.run(*line.split())
        except BaseException:
            self.stop()
            raise

    def existing(self, node: int) -> int:
        """The node, or the last one if the chosen set-up has fewer."""
        return min(node, len(self.nodes)) if SETUP_OPTIONS else node

    def url(self, node: int, database: int = 0) -> str:
        return f"redis://:{self.token}@{self.nodes[node]['redis']}/{database}"

    def dial(self, node: int = 1, listener: str = "redis") -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port(self.existing(node), listener)))

    def connect(self, node: int = 1, token: str | None = None, listener: str = "redis") -> Wire:
        wire = Wire(self.dial(node, listener))
        assert wire("AUTH", token or self.token) == "OK"
        return wire

    def restart(self, node: int, **settings: object) -> None:
        """Restarts a node, with these settings under `[redis]`."""
        for path in self.data.rglob("*.toml"):
            head, found, tail = path.read_text().partition("[redis]\n")
            if found and f"node-{node}.pem" in head:
                kept = [line for line in tail.split("\n\n")[0].splitlines() if line.split()[0] not in settings]
                lines = kept + [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
                path.write_text(head + found + "\n".join(lines) + "\n\n" + tail.partition("\n\n")[2])
        self.restart_node(node)

    def keep_leaders_spread(self) -> None:
        """Restarts the nodes with leaders that do not follow their clients, and waits until each node leads."""
        for node in list(self.nodes):
            path = self.data / f"node-{node}.toml"
            path.write_text(path.read_text().replace("[cluster]\n", "[cluster]\nleaders_follow_clients = false\n"))
            self.restart(node)
        wait_until("leaders on every node", lambda: set(self.leaders()) == set(self.nodes))

    def shards(self) -> list[Any]:
        """As `status` shows them. Empty if that fails."""
        command = [GENERATION, "status", "--json"]
        output = subprocess.run(command, cwd=self.directory, capture_output=True, check=False).stdout
        return list(json.loads(output)["shards"]) if output else []

    def leaders(self) -> list[int]:
        """By shard."""
        return [int(shard["leader"] or 0) for shard in self.shards()]

    def leadership(self, shard: int) -> tuple[int, int]:
        """The shard's leader and its term, once it has a leader."""
        found: list[Any] = []

        def is_led() -> bool:
            found[:] = self.shards()[shard:]
            return bool(found and found[0]["leader"])

        wait_until("a leader", is_led)
        return int(found[0]["leader"]), int(found[0]["term"])

    def leaderships(self) -> list[tuple[int, int]]:
        """Each shard's leader and its term, once all have a leader."""
        found: list[Any] = []

        def are_led() -> bool:
            found[:] = self.shards()
            return bool(found) and all(shard["leader"] for shard in found)

        wait_until("leaders", are_led)
        return [(int(shard["leader"]), int(shard["term"])) for shard in found]

    def leader(self, shard: int = 0) -> int:
        return self.leadership(shard)[0]

    def tenant(self, role: str, *grants: str) -> str:
        """A token with these grants, which every node knows."""
        self.run("access", "role", "set", role, *(word for grant in grants for word in ("--grant", grant)))
        token = self.run("access", "token", "create", f"{role}-{time.monotonic_ns()}", "--role", role)
        wait_until("the token", lambda: all(Wire(self.dial(node))("AUTH", token) == "OK" for node in self.nodes))
        return token

    def counter(self, name: str, node: int = 1) -> int:
        lines = self.run("stats", "--node", str(node)).splitlines()
        return next(int(line.split()[-1]) for line in lines if line.split()[0].endswith(f"node.{name}"))


class Valkey:
    def __init__(self, has_port: bool = False, program: str | None = None) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port: int = free.getsockname()[1] if has_port else 0
        # The path of a socket must be short.
        self.directory = Path(tempfile.mkdtemp(dir="/tmp"))
        self.path = self.directory / "socket"
        command = [PEER, "valkey", "--port", str(self.port), "--bind", "127.0.0.1", "--unixsocket", str(self.path)]
        env = os.environ | {"VALKEY_SERVER": program or str(VALKEY)}
        self.process = subprocess.Popen(command, cwd=self.directory, env=env, stdout=subprocess.DEVNULL)
        with socket.socket(socket.AF_UNIX) as probe:
            wait_until("Valkey", lambda: probe.connect_ex(str(self.path)) == 0)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()
        shutil.rmtree(self.directory)

    def connect(self) -> Wire:
        stream = socket.socket(socket.AF_UNIX)
        stream.connect(str(self.path))
        return Wire(stream)
