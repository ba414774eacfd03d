"""Three nodes with one shard and an unsharded database, whose files are in memory. Needs valkey-cli on the PATH."""

import hashlib
import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

RELEASE = Path(__file__).parents[1] / "target/release/generation"
GENERATION = str(Path(os.environ.get("GENERATION_BIN", RELEASE)).resolve())
TOKEN = "gen_" + os.urandom(32).hex()
TIMEOUT = 180
NODE = """
listen = "127.0.0.1:{port}"
advertise = "127.0.0.1:{front}"
data_dir = "data-{id}"
shards = 1
pin = false
tls = {{ certificate = "certs/node-{id}.pem", key = "certs/node-{id}.key" }}
cluster = {{ id = "00000000000000000000000000000001", nodes = [{members}] }}
redis = {{ listen = "127.0.0.1:0", tls = false }}
access = {{ bootstrap_token_sha256 = "{digest}" }}
databases = [{{ number = 0, unsharded = true, policy = "no-evict" }}]
"""


def bound() -> socket.socket:
    new = socket.socket(type=socket.SOCK_DGRAM)
    new.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    new.bind(("127.0.0.1", 0))
    new.setblocking(False)
    return new


def ask(port: str, *words: str) -> list[str]:
    command = ["valkey-cli", "-p", port, "-a", TOKEN, "--no-auth-warning", *words]
    return subprocess.check_output(command, text=True).split()


class Nodes:
    """They end with `stack`. `processes` has them by their Redis ports."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.work = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, ports: Sequence[int], fronts: Sequence[int], program: Sequence[str] = (GENERATION,)) -> str:
        """Starts nodes that listen on `ports` and are reached at `fronts`. Returns the leader's Redis port."""
        members = ", ".join(f'{{ id = {id}, addr = "127.0.0.1:{at}", cores = 1 }}' for id, at in enumerate(fronts, 1))
        common = {"members": members, "digest": hashlib.sha256(TOKEN.encode()).hexdigest()}
        self.run("certs", "ca", "--cluster", "bench")
        started = []
        for id, (port, front) in enumerate(zip(ports, fronts, strict=True), 1):
            self.run("certs", "node", str(id))
            (self.work / f"{id}.toml").write_text(NODE.format(id=id, port=port, front=front, **common))
            command = [*program, "serve", "--json", "--log", "error", "--config", f"{id}.toml"]
            started.append(self.stack.enter_context(subprocess.Popen(command, cwd=self.work, stdout=subprocess.PIPE)))
            self.stack.callback(started[-1].kill)
        for node in started:
            assert node.stdout
            self.processes[json.loads(node.stdout.readline())["nodes"][0]["redis"].split(":")[1]] = node
        deadline = time.monotonic() + TIMEOUT
        while not (leader := self.leader()) or ask(leader, "HSET", "probe", "field", "1")[0] not in ("0", "1"):
            assert time.monotonic() < deadline, "the nodes take no write"
            time.sleep(0.5)
        return leader

    def leader(self) -> str | None:
        """The leader's Redis port, if all nodes name the same."""
        named = {"".join(ask(port, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "db0")[1:2]) for port in self.processes}
        return named.pop() if len(named) == 1 and named <= self.processes.keys() else None

    def run(self, *arguments: str) -> None:
        subprocess.run([GENERATION, *arguments], cwd=self.work, check=True, capture_output=True)
