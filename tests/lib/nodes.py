"""The launcher of nodes for Python scripts. tests/lib/nodes.sh is the one for shell.

`DevCluster` runs `generation dev`, and `StaticCluster` runs `generation serve` for each node. The program is
$GENERATION_BIN, or else the release build. `PEER` is the script that launches Valkey and the other peers.
"""

import hashlib
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any

RELEASE = Path(__file__).parents[2] / "target/release/generation"
GENERATION = str(Path(os.environ.get("GENERATION_BIN", RELEASE)).resolve())
PEER = str(Path(__file__).resolve().with_name("peer"))
TOKEN = "gen_" + os.urandom(32).hex()
TIMEOUT = 180
NODE = """
listen = "127.0.0.1:{port}"
data_dir = "data-{id}"
shards = 1
pin = false
memory = {{ policy = "lru" }}
tls = {{ certificate = "certs/node-{id}.pem", key = "certs/node-{id}.key" }}
cluster = {{ id = "00000000000000000000000000000001", nodes = [{members}] }}
redis = {{ listen = "127.0.0.1:0", tls = false }}
access = {{ bootstrap_token_sha256 = "{digest}" }}
databases = [{{ number = 0, unsharded = true, policy = "no-evict" }}]
"""


def read_ready(process: subprocess.Popen[bytes]) -> Any:
    """Waits for the line that `dev --json` and `serve --json` print once they serve."""
    assert process.stdout
    line = process.stdout.readline()
    assert line, f"{process.args!r} ended with status {process.wait()} before it served"
    return json.loads(line)


class Workspace:
    """A temporary directory in which nodes and commands run."""

    def __init__(self, parent: str | None = None) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="generation.", dir=parent))

    def serve(self, stack: ExitStack, program: Sequence[str], config: str) -> subprocess.Popen[bytes]:
        """Starts a node with this configuration file. It ends with `stack`."""
        command = [*program, "serve", "--json", "--log", "error", "--config", config]
        node = stack.enter_context(subprocess.Popen(command, cwd=self.directory, stdout=subprocess.PIPE))
        stack.callback(node.kill)
        return node

    def run(self, *arguments: str) -> str:
        """Runs `generation`, and returns its output."""
        return subprocess.check_output([GENERATION, *arguments], cwd=self.directory, text=True).strip()


class DevCluster(Workspace):
    """A `generation dev`. Nodes are numbered from 1. Their warnings go to `log`, if there is one."""

    def __init__(self, *options: str, log: IO[str] | None = None, env: dict[str, str] | None = None) -> None:
        super().__init__()
        self.data = self.directory / ".generation"
        command = [GENERATION, "dev", "--json", "--port", "0", "--log", "warn" if log else "error", *options]
        env = {**os.environ, **(env or {})}
        self.process = subprocess.Popen(command, cwd=self.directory, env=env, stdout=subprocess.PIPE, stderr=log)
        try:
            ready = read_ready(self.process)
        except BaseException:
            self.stop()
            raise
        self.token: str = ready["token"]
        self.nodes: dict[int, dict[str, Any]] = {node["id"]: node for node in ready["nodes"]}

    def stop(self) -> None:
        self.process.terminate()
        self.process.communicate()
        diverged = list(self.data.rglob("quarantine/*"))
        shutil.rmtree(self.directory)
        assert not diverged, f"a replica has diverged: {diverged}"

    def port(self, node: int, listener: str = "redis") -> int:
        return int(self.nodes[node][listener].rpartition(":")[2])

    def signal(self, node: int, number: signal.Signals) -> None:
        os.kill(self.nodes[node]["pid"], number)

    def restart_node(self, node: int) -> None:
        self.nodes[node] = json.loads(self.run("dev", "restart-node", str(node), "--json"))


def bound() -> socket.socket:
    new = socket.socket(type=socket.SOCK_DGRAM)
    new.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    new.bind(("127.0.0.1", 0))
    new.setblocking(False)
    return new


def ask(port: str, *words: str) -> list[str]:
    command = ["valkey-cli", "-p", port, "-a", TOKEN, "--no-auth-warning", *words]
    return subprocess.check_output(command, text=True).split()


class StaticCluster(Workspace):
    """Nodes with one shard and an unsharded database, whose files are in memory. Needs valkey-cli on the PATH.

    They end with `stack`. `processes` has them by their Redis ports.
    """

    def __init__(self, stack: ExitStack) -> None:
        super().__init__("/dev/shm")
        stack.callback(shutil.rmtree, self.directory)
        self.stack = stack
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, ports: Sequence[int], program: Sequence[str]) -> str:
        """Starts a node on each of `ports` with `program`. Returns the leader's Redis port."""
        members = ", ".join(f'{{ id = {id}, addr = "127.0.0.1:{at}", cores = 1 }}' for id, at in enumerate(ports, 1))
        common = {"members": members, "digest": hashlib.sha256(TOKEN.encode()).hexdigest()}
        self.run("certs", "ca", "--cluster", "bench")
        started = []
        for id, port in enumerate(ports, 1):
            self.run("certs", "node", str(id))
            (self.directory / f"{id}.toml").write_text(NODE.format(id=id, port=port, **common))
            started.append(self.serve(self.stack, program, f"{id}.toml"))
        for node in started:
            self.processes[read_ready(node)["nodes"][0]["redis"].split(":")[1]] = node
        deadline = time.monotonic() + TIMEOUT
        while not (leader := self.leader()) or ask(leader, "HSET", "probe", "field", "1")[0] not in ("0", "1"):
            assert time.monotonic() < deadline, "the nodes take no write"
            time.sleep(0.5)
        return leader

    def leader(self) -> str | None:
        """The leader's Redis port, if all nodes name the same."""
        named = {"".join(ask(port, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "db0")[1:2]) for port in self.processes}
        return named.pop() if len(named) == 1 and named <= self.processes.keys() else None
