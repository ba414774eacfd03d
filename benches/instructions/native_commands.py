"""Counts an HSET of the Rust client beside one over RESP with TLS, on one node that syncs its journal."""

import json
import subprocess
from contextlib import ExitStack

from callgrind import prepare, take_instructions
from nodes import GENERATION, NODE, StaticCluster, bound, read_ready

MAX_RATIO = 1.3
CLIENT = """
cluster = "bench"
seeds = ["127.0.0.1:{port}"]
ca = "certs/ca.pem"
certificate = "certs/client-app.pem"
key = "certs/client-app.key"
"""
TLS = "--ca certs/ca.pem --cert certs/client-app.pem --key certs/client-app.key"


def measure(nodes: StaticCluster, pid: int, options: str) -> float:
    """Returns the node's instructions for one command. The difference of two runs leaves out the handshakes."""
    totals = []
    for seconds in (1, 1, 5):
        command = [f"{GENERATION}-bench", "run", "--command", "HSET hash:__key__ field __data__", *options.split()]
        command += f"--keys 128 --closed --window --park --warmup 0 --seconds {seconds} --json run.json".split()
        report = nodes.directory / "run.json"
        report.unlink(missing_ok=True)
        # A run on a busy machine is invalid for its times, which do not matter here.
        ended = subprocess.run(command, cwd=nodes.directory, capture_output=True, check=False)
        assert report.exists(), ended.stderr
        (run,) = json.loads(report.read_text())["runs"]
        assert run["completed"] and not any(run["failures"].values()), run["failures"]
        totals.append((take_instructions(pid, nodes.directory), int(run["completed"])))
    return (totals[2][0] - totals[1][0]) / (totals[2][1] - totals[1][1])


def compare() -> list[bool]:
    """Prints the rows, and returns whether each is within the ratio."""
    with ExitStack() as stack:
        nodes = StaticCluster(stack)
        with bound() as free:
            port = free.getsockname()[1]
        for line in ("ca --cluster bench", "node 1 --host 127.0.0.1", "client app"):
            nodes.run("certs", *line.split())
        member = f'{{ id = 1, addr = "127.0.0.1:{port}", cores = 1 }}'
        config = NODE.format(id=1, port=port, members=member, digest="0" * 64).replace(", tls = false", "")
        (nodes.directory / "1.toml").write_text(config)
        (nodes.directory / "client.toml").write_text(CLIENT.format(port=port))
        node = nodes.serve(stack, prepare(GENERATION, nodes.directory), "1.toml")
        targets = (f"rediss://{read_ready(node)['nodes'][0]['redis']} {TLS}", "generation-client --config client.toml")
        print(f"{'instructions':18}{'RESP, TLS':>10}{'native':>10}{'ratio':>7}")
        verdicts = []
        for depth in (1, 32):
            options = f"--database 1 --connections 1 --depth {depth} --target"
            resp, native = (measure(nodes, node.pid, f"{options} {target}") for target in targets)
            print(f"{f'HSET 1x{depth}':18}{resp:10,.0f}{native:10,.0f}{native / resp:7.2f}", flush=True)
            verdicts.append(native <= MAX_RATIO * resp)
    return verdicts
