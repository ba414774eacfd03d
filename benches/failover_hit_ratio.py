#!/usr/bin/env python3
"""Measures what a failover costs a cache.

    benches/failover_hit_ratio.py web07.trace.xz --format u32be

It replays a trace on three real nodes, once undisturbed and once with the leader killed in the middle. A miss stores
the key. The binary is $GENERATION_BIN, or else the release build. The exit code is 1 if the failover costs more than
one point of hit ratio. Traces may be compressed with gzip, xz or (given the `zstd` program) Zstandard.
"""

import argparse
import http.client
import json
import signal
import sys
import time
from pathlib import Path
from typing import Any

sys.path.extend(str(Path(__file__).resolve().parent / path) for path in ("traces", "../tests/lib"))
import trace_files
from nodes import DevCluster

TIMEOUT_S = 120


class Cluster(DevCluster):
    """A `generation dev`, reached over HTTP."""

    def __init__(self, *options: str) -> None:
        super().__init__(*options)
        self.headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        self.connect(1)

    def connect(self, node: int) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", self.port(node, "http"))

    def call(self, path: str, body: object = None) -> Any:
        self.connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, self.headers)
        return json.load(self.connection.getresponse())

    def batch(self, operations: list[dict[str, str]]) -> list[dict[str, Any]]:
        """Repeats the operations until all have succeeded."""
        end = time.monotonic() + TIMEOUT_S
        while True:
            answer = self.call("/v1/batch", {"operations": operations})
            results: list[dict[str, Any]] = answer.get("results", [answer])
            if not any("error" in result for result in results):
                return results
            if time.monotonic() > end:
                sys.exit(f"the cluster does not serve: {str(answer)[:500]}")
            time.sleep(0.05)

    def kill_leader(self) -> None:
        """Kills the node that leads the most shards."""
        leaders = [shard["leader"] for shard in self.call("/v1/status")["shards"] if shard["leader"]]
        node = max(leaders, key=leaders.count)
        self.signal(node, signal.SIGKILL)
        self.connect(node % 3 + 1)


def replay(trace: list[int], capacity: int, args: argparse.Namespace, fails: bool) -> float:
    """The hit ratio, in per cent."""
    options = f"--nodes 3 --evict --durability memory --shards {args.shards} --max-records {capacity}"
    cluster, hits = Cluster(*options.split()), 0
    try:
        if args.policy != "lru":
            cluster.run("cluster", "config", "set", "memory.policy", args.policy, "--config", ".generation/client.toml")
        starts = range(0, len(trace), args.batch)
        for start in starts:
            if fails and start == starts[len(starts) // 2]:
                cluster.kill_leader()
            keys = [str(key) for key in trace[start : start + args.batch]]
            results = cluster.batch([{"op": "get", "key": key} for key in keys])
            missed = dict.fromkeys(key for key, result in zip(keys, results, strict=True) if not result["found"])
            hits += len(keys) - len(missed)
            if missed:
                cluster.batch([{"op": "put", "key": key, "value": "v"} for key in missed])
        return 100 * hits / len(trace)
    finally:
        cluster.stop()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument(
        "--format",
        choices=trace_files.FORMATS,
        default="lines",
        help="a number a line; big-endian 32-bit keys; lines of first block, count and two more; "
        "lines of time, key and size",
    )
    parser.add_argument(
        "--cache", type=float, default=10, help="entries, in per cent of the distinct keys (default: 10)"
    )
    parser.add_argument("--limit", type=int, help="replay only so many accesses")
    parser.add_argument("--shards", type=int, default=1, help="default: 1, so that every key changes its leader")
    parser.add_argument("--policy", choices=["lru", "s3-fifo"], default="lru")
    parser.add_argument("--batch", type=int, default=100, help="accesses in one request (default: 100)")
    args = parser.parse_args()
    try:
        trace = trace_files.load(args.trace, args.format)[: args.limit]
    except trace_files.READ_ERRORS as error:
        parser.error(f"cannot read {args.trace}: {error}")
    if not trace:
        parser.error(f"{args.trace} has no accesses in the format `{args.format}`")
    capacity = max(int(len(set(trace)) * args.cache / 100), args.batch, args.shards)
    steady, failed = (replay(trace, capacity, args, fails) for fails in (False, True))
    print(
        f"{args.trace.name}: {len(trace)} accesses, {capacity} entries, {args.policy}: "
        f"{steady:.2f} % with one leader, {failed:.2f} % with a failover ({failed - steady:+.2f})"
    )
    return int(steady - failed > 1)


if __name__ == "__main__":
    sys.exit(main())
