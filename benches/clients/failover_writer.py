"""The client of benches/lost-writes. It writes through a failover, and counts the acknowledged writes that are gone.

The logic is the same for every store. Each write has a new key, goes to the leader that a majority of the nodes names,
and is never repeated. After a second of writes it prints `writing to HOST`, and the caller makes that leader fail.
"""

import argparse
import base64
import itertools
import json
import ssl
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from connections import FAILURES, Gateway, Refused, Resp, Settings

WRITERS = 8
TIMEOUT_S = 1.0
POLL_S = 0.05
# The time for which the first leader and the next one take writes, and the longest wait for either.
STEADY_S, LIMIT_S = 1.0, 60.0


class Node(Protocol):
    """The connections of one thread to one node. Each request may raise one of `FAILURES`."""

    def leader(self) -> str | None: ...
    def put(self, key: str, value: str) -> None: ...
    def existing(self, keys: list[str]) -> set[str]: ...
    def close(self) -> None: ...


class RespNode:
    """Generation or Valkey, with a Sentinel on the same host."""

    def __init__(self, host: str, settings: Settings) -> None:
        self.server, self.sentinel = Resp(host, 6379, settings), Resp(host, 26379, settings)

    def leader(self) -> str | None:
        address = self.sentinel.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "db0")
        return str(address[0]) if address else None

    def put(self, key: str, value: str) -> None:
        self.server.call("SET", key, value)

    def existing(self, keys: list[str]) -> set[str]:
        return set(itertools.compress(keys, self.server.pipeline([("EXISTS", key) for key in keys])))

    def close(self) -> None:
        self.server.close()
        self.sentinel.close()


class WaitingNode(RespNode):
    """A Valkey whose writes count as acknowledged only when a replica has them."""

    def put(self, key: str, value: str) -> None:
        if self.server.pipeline([("SET", key, value), ("WAIT", "1", "0")])[1] < 1:
            raise Refused("no replica has the write")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class EtcdNode:
    def __init__(self, host: str, settings: Settings) -> None:
        self.gateway = Gateway(host, 2379, settings)
        self.hosts: dict[str, str] = {}

    def leader(self) -> str | None:
        if not self.hosts:
            members = self.gateway.call("/v3/cluster/member/list")["members"]
            self.hosts = {member["ID"]: member["peerURLs"][0].split(":")[1].lstrip("/") for member in members}
        return self.hosts.get(self.gateway.call("/v3/maintenance/status").get("leader"))

    def put(self, key: str, value: str) -> None:
        self.gateway.call("/v3/kv/put", key=encoded(key), value=encoded(value))

    def existing(self, keys: list[str]) -> set[str]:
        found = self.gateway.call("/v3/kv/range", key=encoded("\0"), range_end=encoded("\0"), keys_only=True)
        return set(keys) & {base64.b64decode(entry["key"]).decode() for entry in found.get("kvs", [])}

    def close(self) -> None:
        self.gateway.close()


PROTOCOLS: dict[str, Callable[[str, Settings], Node]] = {"resp": RespNode, "resp-wait": WaitingNode, "etcd": EtcdNode}


@dataclass(frozen=True)
class Acknowledged:
    key: str
    host: str
    at_s: float


class Client:
    def __init__(self, hosts: list[str], connect: Callable[[str], Node]) -> None:
        self.connect = connect
        self.named: dict[str, str | None] = dict.fromkeys(hosts)
        self.acknowledged: list[Acknowledged] = []
        self.done = threading.Event()

    def leader(self) -> str | None:
        host, votes = Counter(list(self.named.values())).most_common(1)[0]
        return host if 2 * votes > len(self.named) else None

    def watch(self, host: str) -> None:
        """Keeps asking one node for the leader."""
        node = self.connect(host)
        while not self.done.wait(POLL_S):
            try:
                self.named[host] = node.leader()
            except FAILURES:
                self.named[host] = None
                node.close()

    def write(self, writer: int, interval_s: float, value: str) -> None:
        """Sends one write at a time. The writers take their turns at equal distances within the interval."""
        nodes = {host: self.connect(host) for host in self.named}
        for number in itertools.count():
            if self.done.wait(interval_s - (time.monotonic() + interval_s * writer / WRITERS) % interval_s):
                return
            if host := self.leader():
                key = f"{writer}:{number}"
                try:
                    nodes[host].put(key, value)
                    self.acknowledged.append(Acknowledged(key, host, time.monotonic()))
                except FAILURES:
                    nodes[host].close()

    def wait_for_leader(self, other_than: str | None) -> str:
        """Returns a leader once it has acknowledged writes for `STEADY_S`."""
        end_s = time.monotonic() + LIMIT_S
        while time.monotonic() < end_s:
            time.sleep(POLL_S)
            if (host := self.leader()) and host != other_than:
                times_s = [write.at_s for write in self.acknowledged if write.host == host]
                if times_s and times_s[-1] - times_s[0] >= STEADY_S:
                    return host
        sys.exit(f"no new leader took writes within {LIMIT_S:.0f} s: the nodes name {self.named}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("protocol", choices=PROTOCOLS)
    parser.add_argument("hosts", nargs="+")
    parser.add_argument("--ca", required=True)
    parser.add_argument("--password-file", type=Path, required=True, help="etcd needs none")
    parser.add_argument("--rate", type=int, required=True, help="most writes a second")
    parser.add_argument("--value-size", type=int, required=True, metavar="BYTES")
    parser.add_argument("--json", type=Path, required=True)
    args = parser.parse_args()
    password = "" if args.protocol == "etcd" else args.password_file.read_text().strip()
    settings = Settings(TIMEOUT_S, password, ssl.create_default_context(cafile=args.ca))
    connect = PROTOCOLS[args.protocol]

    client = Client(args.hosts, lambda host: connect(host, settings))
    threads = [threading.Thread(target=client.watch, args=[host], daemon=True) for host in args.hosts]
    for writer in range(WRITERS):
        arguments = (writer, WRITERS / args.rate, "v" * args.value_size)
        threads.append(threading.Thread(target=client.write, args=arguments, daemon=True))
    for thread in threads:
        thread.start()
    first = client.wait_for_leader(other_than=None)
    print(f"writing to {first}", flush=True)
    second = client.wait_for_leader(other_than=first)
    client.done.set()
    for thread in threads:
        thread.join()

    keys = [write.key for write in client.acknowledged]
    kept = connect(second, replace(settings, timeout_s=LIMIT_S)).existing(keys)
    times_s = sorted(write.at_s for write in client.acknowledged if write.key in kept)
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(times_s))
    args.json.write_text(json.dumps({"acknowledged": len(keys), "lost": len(keys) - len(kept), "longest_gap_s": gap_s}))


if __name__ == "__main__":
    main()
