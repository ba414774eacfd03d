"""Counts requests that have many elements or keys, or that meet long strings or many patterns.

`counts.py bulk` runs it, on one node in memory.
"""

import json
import socket
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from callgrind import take_instructions
from command_sweep import NODE, Server, start_node
from harness import Wire
from lone_requests import judge
from nodes import TOKEN

DEPTH = 64
PATTERNS = 1_000
LONG_BYTES = 1_000_000
BATCH = 100


class Row(NamedTuple):
    name: str
    # What the count is divided by, and how many of that one call of `work` does.
    unit: str
    units: int
    work: Callable[[Server], None]
    ceiling: int


def fill(name: str, element: str, ceiling: int) -> Row:
    """One command adds a thousand elements to a new key, which is then deleted."""
    elements = " ".join(element.format(number * 7_919 % 1_000) for number in range(1_000))
    lines = [f"{name} filled {elements}", "DEL filled"] * 4
    return Row(f"{name} of 1,000", "an element", 4_000, lambda node: node.send(lines), ceiling)


def pipeline(name: str, line: str, ceiling: int) -> Row:
    """The line is repeated, with `@` replaced by a number that differs each time."""
    lines = [line.replace("@", str(number * 15_013)) for number in range(DEPTH)]
    return Row(name, "a command", DEPTH * len(line.split(";")), lambda node: node.send(lines), ceiling)


def post_batches(operation: dict[str, str], node: Server) -> None:
    operations = [operation | {"key": f"batched:{number}"} for number in range(BATCH)]
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    body = json.dumps({"operations": operations}).encode()
    request = urllib.request.Request(f"{node.addresses['http']}/v1/batch", body, headers)
    for _ in range(4):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            results = json.load(response)["results"]
        assert len(results) == BATCH and not any("error" in result for result in results), results


def batch(operation: dict[str, str], ceiling: int) -> Row:
    return Row(f"HTTP {operation['op']} of {BATCH}", "a key", 4 * BATCH, partial(post_batches, operation), ceiling)


ROWS = [
    fill("HSET", "m{} value", 2_900),
    fill("SADD", "m{}", 2_400),
    fill("ZADD", "{0} m{0}", 4_200),
    pipeline("HSET and HGET", "HSET hash:@ field value; HGET hash:@ field", 13_400),
    pipeline("INCR", "INCR number:@", 5_700),
    pipeline("APPEND to 1 MB", "APPEND long 0123456789", 18_300),
    pipeline("SETBIT in 1 MB", "SETBIT long @ 1", 7_500),
    pipeline("SETRANGE in 1 MB", "SETRANGE long @ 0123456789", 20_800),
    pipeline("MSET of 10", "MSET " + " ".join(f"{number}:@ value" for number in range(10)), 52_800),
    pipeline("MGET of 10", "MGET " + " ".join(f"{number}:@" for number in range(10)), 28_300),
    pipeline("PUBLISH, patterns", "PUBLISH other.@ message", 3_300),
    batch({"op": "put", "value": "v" * 100}, 11_600),
    batch({"op": "get"}, 10_800),
]


def count(node: Server, row: Row) -> float:
    """The instructions of one unit, in the cheapest of three runs. The first also creates the keys."""
    counts = []
    for _ in range(3):
        take_instructions(node.pid, node.directory)
        row.work(node)
        counts.append(take_instructions(node.pid, node.directory))
    return min(counts) / row.units


def count_bulk() -> list[bool]:
    """Prints the rows, and returns whether each is within its ceiling."""
    with ExitStack() as stack:
        node = start_node(stack, NODE + 'http = { listen = "127.0.0.1:0", tls = false }\n')
        node.send([f"SET long {'v' * LONG_BYTES}"])
        subscriber = Wire(socket.create_connection(node.wire.socket.getpeername()))
        subscriber.pipeline([["AUTH", TOKEN], *(["PSUBSCRIBE", f"room.{number}.*"] for number in range(PATTERNS))])
        print(f"{'instructions':32}{'measured':>12}{'ceiling':>12}")
        return [judge(row.name, row.unit, count(node, row), row.ceiling) for row in ROWS]
