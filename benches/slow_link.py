#!/usr/bin/env python3
"""Measures how many scripts of ten calls one shard commits a second, without and with a delay between its nodes.

    benches/slow_link.py [ROUND_TRIP_MS [SCRIPTS]]     10 ms and 50,000 scripts by default

Three nodes sync to files in memory, and reach each other through a relay in this process. 256 clients of the leader
each send one script at a time. The programs are $GENERATION_BIN, or else the release build, and valkey-benchmark and
valkey-cli on the PATH.
"""

import select
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from nodes import TOKEN, StaticCluster, ask, bound

SCRIPT = "for i = 1, 10 do redis.call('hset', KEYS[1], 'field' .. i, ARGV[1]) end"

Address = tuple[str, int]


class Relay(threading.Thread):
    """Gives each node a second address, and holds every datagram to and from that for `delay` seconds."""

    def __init__(self, ports: list[int], delay: float) -> None:
        super().__init__(daemon=True)
        self.delay, self.is_over = delay, False
        self.fronts = {bound(): ("127.0.0.1", port) for port in ports}
        # For each front and sender: the socket that speaks for it, and the way back.
        self.proxies: dict[tuple[socket.socket, Address], socket.socket] = {}
        self.ways_back: dict[socket.socket, tuple[socket.socket, Address]] = {}

    def way(self, received_by: socket.socket, sender: Address) -> tuple[socket.socket, Address]:
        if received_by in self.ways_back:
            return self.ways_back[received_by]
        if (received_by, sender) not in self.proxies:
            self.proxies[received_by, sender] = proxy = bound()
            self.ways_back[proxy] = received_by, sender
        return self.proxies[received_by, sender], self.fronts[received_by]

    def run(self) -> None:
        held: deque[tuple[float, bytes, socket.socket, Address]] = deque()
        while not self.is_over:
            timeout = max(held[0][0] - time.monotonic(), 0) if held else 0.1
            for ready in select.select([*self.fronts, *self.ways_back], [], [], timeout)[0]:
                try:
                    while True:
                        datagram, sender = ready.recvfrom(65_536)
                        held.append((time.monotonic() + self.delay, datagram, *self.way(ready, sender)))
                except BlockingIOError:
                    pass
            while held and held[0][0] <= time.monotonic():
                _, datagram, through, to = held.popleft()
                through.sendto(datagram, to)


def measure(round_trip_ms: float, scripts: int) -> list[str]:
    """The rate, and the median and the 99th percentile of a script's wait."""
    with ExitStack() as stack:
        with bound() as one, bound() as two, bound() as three:
            ports = [free.getsockname()[1] for free in (one, two, three)]
            relay = Relay(ports, round_trip_ms / 2_000)
        relay.start()
        stack.callback(setattr, relay, "is_over", True)
        leader = StaticCluster(stack).start(ports, [front.getsockname()[1] for front in relay.fronts])
        load = ["-p", leader, "-a", TOKEN, "--csv", "-c", "256", "-n", str(scripts), "-r", "10000"]
        call = ["EVALSHA", ask(leader, "SCRIPT", "LOAD", SCRIPT)[0], "1", "job:__rand_int__", "__rand_int__"]
        row = subprocess.check_output(["valkey-benchmark", *load, *call], text=True).splitlines()[-1].split('","')
        return [row[1], row[4], row[6]]


def main() -> None:
    round_trip_ms = float(sys.argv[1]) if len(sys.argv) > 1 else 10
    scripts = int(sys.argv[2]) if len(sys.argv) > 2 else 50_000
    print(f"{'round trip, ms':>16}{'scripts a second':>18}{'p50, ms':>10}{'p99, ms':>10}")
    for delay in (0, round_trip_ms):
        print("{:>16}{:>18}{:>10}{:>10}".format(delay, *measure(delay, scripts)), flush=True)


if __name__ == "__main__":
    main()
