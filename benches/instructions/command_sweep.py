"""Compares the instructions of every Redis command with Valkey's. `counts.py commands` runs it."""

import hashlib
import os
import re
import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

from callgrind import prepare, take_instructions
from harness import VALKEY, Error, Wire, wait_until
from nodes import GENERATION, PEER, TOKEN, Workspace, read_ready

DEPTH = 64
MAX_RATIO = 3
EXPLANATIONS = Path(__file__).resolve().parents[2] / "docs/design/command-costs.md"
# These end or take over their connection, or need another kind of server.
UNMEASURED = {"QUIT", "MONITOR", "CLUSTER", "ASKING", "READONLY", "READWRITE", "SENTINEL"}
SCRIPT = "return redis.call('get', KEYS[1])"
LIBRARY = f"""#!lua name=sweep
redis.register_function{{function_name='read', callback=function(KEYS) {SCRIPT} end, flags={{'no-writes'}}}}"""
NODE = f"""
listen = "127.0.0.1:0"
data_dir = "data"
durability = "memory"
shards = 1
cores = 1
pin = false
memory = {{ policy = "lru" }}
tls = {{ certificate = "certs/node-1.pem", key = "certs/node-1.key" }}
redis = {{ listen = "127.0.0.1:0", tls = false }}
access = {{ bootstrap_token_sha256 = "{hashlib.sha256(TOKEN.encode()).hexdigest()}" }}
"""


def ten(pattern: str) -> str:
    return " ".join(pattern.format(number) for number in range(10))


# The commands that create a key of each kind.
KINDS = {
    "new": "DEL @",
    "string": "SET @ " + "v" * 100,
    "expiring": "SET @ value EX 600",
    "number": "SET @ 100",
    "sketch": "PFADD @ " + ten("m{}"),
    "hash": "HSET @ " + ten("m{0} {0}"),
    "fields": "HSETEX @ EX 600 FIELDS 10 " + ten("m{0} {0}"),
    "set": "SADD @ " + ten("m{}"),
    "list": "RPUSH @ " + ten("m{}"),
    "zset": "ZADD @ " + ten("{0} m{0}"),
    "places": "GEOADD @ " + ten("13.{0} 52.{0} m{0}"),
    "stream": ten("XADD @ 1-{} job value;")
    + "XGROUP CREATE @ group 0; XREADGROUP GROUP group worker COUNT 2 STREAMS @ >",
}


class Server:
    """A server under callgrind, with a hundred keys beside those of the samples."""

    def __init__(self, pid: int, directory: Path, addresses: dict[str, str]) -> None:
        self.pid, self.directory, self.addresses = pid, directory, addresses
        port = int(addresses["redis"].split(":")[1])
        self.wire = wire = Wire(socket.create_connection(("127.0.0.1", port)))
        self.words: dict[str, str | bytes] = {"$token": TOKEN, "$script": SCRIPT, "$library": LIBRARY}
        self.send(["AUTH $token", "FUNCTION LOAD $library", KINDS["hash"].replace("@", "other:0")])
        self.send([f"SET other:{number} value" for number in range(1, 100)])
        self.words |= {"$digest": wire("SCRIPT", "LOAD", SCRIPT), "$dump": wire("DUMP", "other:0")}
        self.commands = {name.decode().upper() for name in wire("COMMAND", "LIST") if b"|" not in name}

    def send(self, lines: list[str]) -> None:
        commands = [command.split() for line in lines for command in line.split(";")]
        replies = self.wire.pipeline([[self.words.get(word, word) for word in words] for words in commands])
        for command, reply in zip(commands, replies, strict=True):
            assert not isinstance(reply, Error), f"{command}: {reply}"

    def cost(self, sample: str) -> float:
        """The instructions of a sample, in the cheaper of two pipelines. Each repetition has keys of its own."""
        tags = [f"{{{number}}}" for number in range(2 * DEPTH)]
        keys = {tag + name: kind for tag in tags for name, kind in re.findall(r"@(([a-z]+)2?)", sample)}
        self.send([KINDS[kind].replace("@", key) for key, kind in keys.items()])
        take_instructions(self.pid, self.directory)
        counts = []
        for half in tags[:DEPTH], tags[DEPTH:]:
            self.send([sample.replace("@", tag) for tag in half])
            counts.append(take_instructions(self.pid, self.directory))
        self.send([f"DEL {key}" for key in keys])
        return min(counts) / DEPTH


def start_node(stack: ExitStack, config: str = NODE) -> Server:
    place = Workspace()
    place.run("certs", "ca", "--cluster", "bench")
    place.run("certs", "node", "1")
    (place.directory / "node.toml").write_text(config)
    stack.callback(shutil.rmtree, place.directory)
    node = place.serve(stack, prepare(GENERATION, place.directory), "node.toml")
    return Server(node.pid, place.directory, read_ready(node)["nodes"][0])


def start_valkey(stack: ExitStack) -> Server:
    place = Workspace()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    log = place.directory / "valkey.log"
    options = ["--bind", "127.0.0.1", "--port", str(port), "--requirepass", TOKEN, "--logfile", str(log)]
    stack.callback(shutil.rmtree, place.directory)
    *callgrind, program = prepare(str(VALKEY), place.directory)
    env = os.environ | {"under": " ".join(callgrind), "VALKEY_SERVER": program}
    command = [PEER, "valkey", *options]
    valkey = stack.enter_context(subprocess.Popen(command, cwd=place.directory, env=env, stdout=subprocess.PIPE))
    stack.callback(valkey.kill)
    wait_until("Valkey", lambda: log.exists() and "Ready to accept" in log.read_text())
    return Server(valkey.pid, place.directory, {"redis": f"127.0.0.1:{port}"})


def sweep(names: list[str]) -> list[bool]:
    """Prints a row for each of these commands, or for all. Returns whether each is cheap enough or explained."""
    lines = Path(__file__).with_name("command_samples.txt").read_text().splitlines()
    samples = {re.split("[ ;]", line)[0]: line for line in lines if line and not line.startswith("#")}
    if unknown := set(names) - samples.keys():
        raise SystemExit(f"no line of command_samples.txt begins with {', '.join(sorted(unknown))}")
    explained = set(re.findall(r"`([A-Z_]+)`", EXPLANATIONS.read_text().partition("## Expensive commands")[2]))
    verdicts = []
    with ExitStack() as stack:
        node, valkey = start_node(stack), start_valkey(stack)
        sampled = {command.split()[0] for sample in samples.values() for command in sample.split(";")}
        missing = node.commands - sampled - UNMEASURED
        assert not missing, f"add {sorted(missing)} to command_samples.txt"
        print(f"{'instructions':22}{'Generation':>12}{'Valkey':>12}{'ratio':>8}")
        for name in names or samples:
            own = node.cost(samples[name])
            if name not in valkey.commands:
                print(f"{name:22}{own:12,.0f}")
                continue
            other = valkey.cost(samples[name])
            is_over = own > MAX_RATIO * other
            remark = "" if not is_over else "  explained" if name in explained else "  too many"
            print(f"{name:22}{own:12,.0f}{other:12,.0f}{own / other:8.1f}{remark}", flush=True)
            verdicts.append(not is_over or name in explained)
    return verdicts
