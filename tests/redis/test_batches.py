"""Commands that share a procedure keep their own rights, and run once while their slots part."""

import signal
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import Cluster, Wire, wait_until


class Batches(unittest.TestCase):
    def start(self) -> Cluster:
        cluster = Cluster("--nodes", "3", "--cores", "1", "--shards", "1", "--durability", "memory")
        self.addCleanup(cluster.stop)
        return cluster

    def test_no_command_has_the_rights_of_another_in_its_turn(self) -> None:
        cluster = self.start()
        cluster.run("access", "role", "set", "app", "--grant", "read,write:app")
        token = cluster.run("access", "token", "create", "app", "--role", "app")
        wait_until("the token", lambda: Wire(cluster.dial())("AUTH", token) == "OK")
        wires = [cluster.connect(token=own) for own in (None, token, None, token)]
        cluster.signal(1, signal.SIGSTOP)
        for number, wire in enumerate(wires):
            wire.send([("SADD", "other", number), ("SADD", "app", number)])
        cluster.signal(1, signal.SIGCONT)
        replies = [str(wire.read()).split()[0] for wire in wires for _ in range(2)]
        self.assertEqual(replies, ["1", "1", "NOPERM", "1"] * 2)
        self.assertEqual(sorted(wires[0]("SMEMBERS", "other")), [b"0", b"2"])

    def test_each_command_runs_once_through_a_split(self) -> None:
        cluster, count = self.start(), 0
        wires = [cluster.connect(node) for node in cluster.nodes]
        with ThreadPoolExecutor() as pool:
            split = pool.submit(cluster.run, "cluster", "split", "--to", "2", "--wait", "2m")
            is_over = False
            while not is_over:
                is_over, count = split.done(), count + 1
                for field, wire in enumerate(wires):
                    wire.send([("HINCRBY", key, field, 1) for key in range(8)])
                self.assertEqual([wire.read() for wire in wires for _ in range(8)], [count] * 24)
            split.result()
