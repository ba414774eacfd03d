"""The client of benches/cache-restarts. It reads from a cache at a fixed rate, and stores what it misses.

The logic is the same for every cache. Keys follow Zipf's law, and each node has a connection and a thread of its own.
A read that gets no answer is repeated until its deadline, and has then failed. The client stores every key, prints
`reading`, and goes on for --seconds, and for at least three seconds after the SIGUSR1 that ends the caller's event.
"""

import argparse
import binascii
import itertools
import json
import queue
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from connections import FAILURES, Refused, Resp, Settings, Stream

SLOTS = 16_384
ZIPF_THETA = 0.99
TICK_S, DEADLINE_S, REFRESH_S, AFTER_EVENT_S = 0.02, 0.25, 0.1, 3.0
LOAD_BATCH, LOAD_LIMIT_S = 50, 60.0


class Node(Protocol):
    """A connection to one node. Each request may raise one of `FAILURES`."""

    def get(self, keys: list[str]) -> Iterator[bool | None]:
        """Yields whether each key was found, or None if its read was refused."""

    def put(self, keys: list[str], value: str) -> None: ...
    def close(self) -> None: ...


class ClusterNode(Resp):
    def get(self, keys: list[str]) -> Iterator[bool | None]:
        self.request([("GET", key) for key in keys])
        for _ in keys:
            reply = self.reply()
            yield None if isinstance(reply, Refused) else reply is not None

    def put(self, keys: list[str], value: str) -> None:
        self.pipeline([("SET", key, value) for key in keys])


class MemcachedNode(Stream):
    def get(self, keys: list[str]) -> Iterator[bool | None]:
        self.send("".join(f"mg {key} v\r\n" for key in keys).encode())
        for _ in keys:
            code, *fields = self.line().split()
            if code == b"VA":
                self.line(int(fields[0]))
            yield {b"VA": True, b"EN": False}.get(code)

    def put(self, keys: list[str], value: str) -> None:
        self.send("".join(f"ms {key} {len(value)}\r\n{value}\r\n" for key in keys).encode())
        if {self.line() for _ in keys} != {b"HD"}:
            raise Refused("not stored")


class SlotMap:
    """The host of each slot. For memcached it stays as it begins."""

    def __init__(self, hosts: list[str]) -> None:
        self.hosts = [hosts[slot % len(hosts)] for slot in range(SLOTS)]

    def host(self, key: str) -> str:
        return self.hosts[binascii.crc_hqx(key.encode(), 0) % SLOTS]

    def follow(self, nodes: list[Resp]) -> None:
        """Keeps asking the nodes of a Redis Cluster for the map, in turn."""
        for node in itertools.cycle(nodes):
            try:
                for first, last, (host, *_), *_ in node.call("CLUSTER", "SLOTS"):
                    self.hosts[first : last + 1] = [host] * (last + 1 - first)
            except FAILURES:
                node.close()
            time.sleep(REFRESH_S)


@dataclass
class Read:
    key: str
    due_s: float
    # It stays `failed` unless an answer comes before the deadline.
    outcome: str = "failed"

    def is_late(self) -> bool:
        return time.monotonic() > self.due_s + DEADLINE_S


class Client:
    def __init__(self, hosts: list[str], connect: Callable[[str], Node], slots: SlotMap, value: str) -> None:
        self.nodes, self.slots, self.value = {host: connect(host) for host in hosts}, slots, value
        self.queues = {host: queue.SimpleQueue[list[Read]]() for host in hosts}
        self.unanswered = queue.SimpleQueue[Read]()

    def load(self, keys: list[str]) -> None:
        end_s = time.monotonic() + LOAD_LIMIT_S
        for start in range(0, len(keys), LOAD_BATCH):
            while not self.store(keys[start : start + LOAD_BATCH]):
                if time.monotonic() > end_s:
                    sys.exit(f"the cache did not take all keys within {LOAD_LIMIT_S:.0f} s")
                time.sleep(REFRESH_S)

    def store(self, keys: list[str]) -> bool:
        hosts = {key: self.slots.host(key) for key in keys}
        for host in set(hosts.values()):
            try:
                self.nodes[host].put([key for key in keys if hosts[key] == host], self.value)
            except FAILURES:
                self.nodes[host].close()
                return False
        return True

    def submit(self, reads: list[Read]) -> None:
        """Passes these reads and the unanswered ones to the threads of their nodes."""
        batches: dict[str, list[Read]] = {}
        for read in [*(self.unanswered.get() for _ in range(self.unanswered.qsize())), *reads]:
            batches.setdefault(self.slots.host(read.key), []).append(read)
        for host, batch in batches.items():
            self.queues[host].put(batch)

    def work(self, host: str) -> None:
        node, batches = self.nodes[host], self.queues[host]
        while True:
            waiting = batches.get() + [read for _ in range(batches.qsize()) for read in batches.get()]
            if not (reads := [read for read in waiting if not read.is_late()]):
                continue
            try:
                for read, found in zip(reads, node.get([read.key for read in reads]), strict=True):
                    if found is not None and not read.is_late():
                        read.outcome = "hit" if found else "missed"
                if missed := {read.key for read in reads if read.outcome == "missed"}:
                    node.put(list(missed), self.value)
            except FAILURES:
                node.close()
            for read in reads:
                if read.outcome == "failed":
                    self.unanswered.put(read)


def hit_percent(reads: list[Read]) -> float:
    return 100 * sum(read.outcome == "hit" for read in reads) / len(reads)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("protocol", choices=["cluster", "memcached"])
    parser.add_argument("port", type=int)
    parser.add_argument("hosts", nargs="+")
    parser.add_argument("--password-file", type=Path)
    parser.add_argument("--keys", type=int, required=True)
    parser.add_argument("--rate", type=int, required=True, help="reads a second")
    parser.add_argument("--value-size", type=int, required=True, metavar="BYTES")
    parser.add_argument("--seconds", type=int, required=True)
    parser.add_argument("--json", type=Path, required=True)
    args = parser.parse_args()
    settings = Settings(DEADLINE_S, args.password_file.read_text().strip() if args.password_file else "")

    def connect(host: str) -> Node:
        return (ClusterNode if args.protocol == "cluster" else MemcachedNode)(host, args.port, settings)

    slots = SlotMap(args.hosts)
    if args.protocol == "cluster":
        nodes = [Resp(host, args.port, settings) for host in args.hosts]
        threading.Thread(target=slots.follow, args=[nodes], daemon=True).start()
    client = Client(args.hosts, connect, slots, "v" * args.value_size)
    keys = [f"k{rank:015}" for rank in range(args.keys)]
    client.load(keys)
    for host in args.hosts:
        threading.Thread(target=client.work, args=[host], daemon=True).start()

    event_ends_s: list[float] = []
    signal.signal(signal.SIGUSR1, lambda *_: event_ends_s.append(time.monotonic()))
    weights = list(itertools.accumulate((rank + 1) ** -ZIPF_THETA for rank in range(args.keys)))
    # Every cache gets the same sequence of keys.
    generator, per_tick = random.Random(1), round(args.rate * TICK_S)
    reads: list[Read] = []
    print("reading", flush=True)
    due_s = start_s = time.monotonic()
    while not event_ends_s or due_s < max(start_s + args.seconds, event_ends_s[0] + AFTER_EVENT_S):
        time.sleep(max(due_s - time.monotonic(), 0))
        reads += (Read(key, due_s) for key in generator.choices(keys, cum_weights=weights, k=per_tick))
        client.submit(reads[-per_tick:])
        due_s += TICK_S
    while not reads[-1].is_late():
        time.sleep(TICK_S)
        client.submit([])

    outcomes = Counter(read.outcome for read in reads)
    seconds = (reads[start : start + args.rate] for start in range(0, len(reads) - args.rate + 1, per_tick))
    result = {
        "event_s": event_ends_s[0] - start_s,
        "measured_s": due_s - start_s,
        "hit_percent": hit_percent(reads),
        "worst_hit_percent": min(map(hit_percent, seconds)),
        "missed": outcomes["missed"],
        "failed": outcomes["failed"],
    }
    args.json.write_text(json.dumps(result))


if __name__ == "__main__":
    main()
