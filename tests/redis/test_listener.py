"""What Generation adds to Redis or does differently: access, TLS, slots, cursors, figures and limits."""

import socket
import ssl
import unittest
from typing import Any, ClassVar

from harness import KEY_BY_KEY, NIL, Cluster, Command, Wire, encode, needs_controller, wait_until


class Base(unittest.TestCase):
    cluster: ClassVar[Cluster]
    options: ClassVar[tuple[str, ...]]
    env: ClassVar[dict[str, str] | None] = None

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster(*cls.options, env=cls.env)
        cls.addClassCleanup(cls.cluster.stop)

    def setUp(self) -> None:
        self.wire = self.cluster.connect()
        self.assertEqual(self.wire("FLUSHALL"), "OK")


class Commands(Base):
    options = ("--nodes", "3", "--shards", "4", "--durability", "memory")
    env = KEY_BY_KEY

    def test_database_0_is_the_native_key_space(self) -> None:
        self.cluster.run("kv", "put", "shared", "native")
        commands: list[Command] = [["GET", "shared"], ["SELECT", 1], ["SET", "shared", "one"], ["FLUSHDB"], ["DBSIZE"]]
        self.assertEqual(self.wire.pipeline(commands), [b"native", "OK", "OK", "OK", 0])
        self.assertEqual(self.cluster.run("kv", "get", "shared"), "native")

    def test_what_needs_atomicity_across_slots_is_refused(self) -> None:
        blocks: list[list[Command]] = [
            [["RENAME", "a", "b"]],
            [["MSETNX", "a", 1, "b", 1]],
            [["EVAL", "return 1", 2, "a", "b"]],
            [["WATCH", "a", "b"]],
            [["MULTI"], ["DECR", "a"], ["INCR", "b"], ["EXEC"]],
            [["MULTI"], ["SET", "a", 1, "NX"], ["SET", "b", 1], ["EXEC"]],
            [["WATCH", "a"], ["MULTI"], ["SET", "b", 1], ["EXEC"]],
        ]
        for commands in blocks:
            self.assertRegex(self.wire.pipeline(commands)[-1], r"^CROSSSLOT .*\{tag\}")
        self.assertEqual(self.wire("DBSIZE"), 0)

    def test_unsupported_commands_name_the_page(self) -> None:
        for command in ("MODULE LIST", "NOSUCH", "CLIENT PAUSE 1", "CONFIG SET a b"):
            self.assertRegex(self.wire(*command.split()), "^ERR .*docs/redis.md")
        self.assertRegex(self.wire("SET", "", "x"), "^ERR the empty key")

    def test_a_cursor_works_on_any_connection_and_node(self) -> None:
        keys = {b"key:%d" % n for n in range(3_000)}
        self.assertEqual(self.wire("MSET", *(word for key in keys for word in (key, "x"))), "OK")
        cursor, found, calls = b"0", [], 0
        while calls == 0 or cursor != b"0":
            cursor, page = self.cluster.connect(calls % 3 + 1)("SCAN", cursor, "COUNT", 200)
            found += page
            calls += 1
        self.assertEqual(set(found), keys)
        self.assertGreater(calls, 5)
        self.assertEqual(len(self.wire("KEYS", "key:*7")), 300)
        self.assertIn(b"db0:keys=3000,expires=0", self.wire("INFO", "keyspace"))
        self.assertEqual(self.wire("DEL", *keys, "absent"), len(keys))

    def test_a_write_that_changes_nothing_is_answered(self) -> None:
        script = ["EVAL", "return redis.call('del', KEYS[1])", 1, "lock"]
        cases: list[tuple[Any, object]] = [(["LPOP", "jobs"], NIL), (["HDEL", "user", "name"], 0), (script, 0)]
        for node in self.cluster.nodes:
            wire = self.cluster.connect(node)
            for command, expected in cases:
                self.assertEqual(wire(*command), expected)

    def test_keys_expire(self) -> None:
        self.wire("EVAL", "redis.call('set', KEYS[1], 1, 'px', 50)", 1, "a")
        self.wire("SET", "b", 1, "PX", 50)
        wait_until("expiry", lambda: self.wire.pipeline([["TTL", "a"], ["GET", "b"]]) == [-2, NIL])

    @needs_controller
    def test_the_policy_applies_to_commands_blocks_and_scripts(self) -> None:
        self.cluster.run("access", "role", "set", "app", "--grant", "read,write:{t}app", "--grant", "read:{t}shared")
        token = self.cluster.run("access", "token", "create", "app", "--role", "app")
        wait_until("the token", lambda: Wire(self.cluster.dial())("AUTH", token) == "OK")
        wire, write = (
            self.cluster.connect(token=token),
            "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])",
        )
        denied: list[list[Command]] = [
            [["GET", "secret"]],
            [["SET", "{t}shared", 1]],
            [["MSET", "{t}app", 1, "{t}shared", 1]],
            [["MULTI"], ["INCR", "{t}app"], ["DEL", "{t}shared"], ["EXEC"]],
            [["EVAL", "return redis.call('get', KEYS[1])", 1, "secret"]],
            [["EVAL", write, 2, "{t}app", "{t}shared"]],
            [["KEYS", "*"]],
            [["FLUSHDB"]],
            [["FLUSHALL"]],
        ]
        for commands in denied:
            self.assertRegex(wire.pipeline(commands)[-1], "^NOPERM ")
        self.assertEqual(self.wire("DBSIZE"), 0)
        # Commands that are merged into one request are still judged one by one.
        replies = wire.pipeline([["INCR", "{t}app"], ["INCR", "{t}shared"], ["INCR", "{t}app"]])
        replies += wire.pipeline([["EVAL", write, 2, "{t}app", other] for other in ("{t}app", "{t}shared", "{t}app")])
        self.assertEqual([str(reply)[:6] for reply in replies], ["1", "NOPERM", "2", "4", "NOPERM", "6"])
        self.assertEqual(wire("KEYS", "{t}app*"), [b"{t}app"])
        self.assertIn(b"redis_version:", wire("INFO"))
        self.cluster.run("access", "token", "revoke", "app")
        self.assertEqual(wire.rest(), b"")

    def test_data_needs_a_token(self) -> None:
        wire, token = Wire(self.cluster.dial()), self.cluster.token
        commands: list[Command] = [["GET", "a"], ["HELLO", 3], ["AUTH", "wrong"], ["EVAL", "return 1", 0]]
        commands += [["AUTH", "anyone", token], ["EXISTS", "a"], ["RESET"], ["GET", "a"]]
        codes = [str(reply).split()[0] for reply in wire.pipeline(commands)]
        self.assertEqual(codes, ["NOAUTH", "NOAUTH", "WRONGPASS", "NOAUTH", "OK", "0", "RESET", "NOAUTH"])
        self.assertEqual(wire("HELLO", 3, "AUTH", "default", token)[0], "%")


class Limits(Base):
    options = ("--cores", "2", "--shards", "4", "--durability", "memory")

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.cluster.restart(1, io_timeout="5s", max_output="1MiB", cross_slot=False)

    def test_a_setting_refuses_commands_across_slots(self) -> None:
        self.assertRegex(self.wire("MSET", "a", 1, "b", 2), "^CROSSSLOT ")
        self.assertRegex(self.wire.pipeline([["MULTI"], ["GET", "a"], ["GET", "b"], ["EXEC"]])[-1], "^CROSSSLOT ")
        self.assertEqual(self.wire("MSET", "{t}a", 1, "{t}b", 2), "OK")

    def test_scripts_are_known_on_every_core(self) -> None:
        digest = self.wire("SCRIPT", "LOAD", "return 7")
        self.assertEqual({self.cluster.connect()("EVALSHA", digest, 0) for _ in range(20)}, {7})
        self.assertRegex(self.wire("EVAL", "while true do end", 0), "^ERR .* stopped .*limits.script_time")
        self.assertEqual(self.wire("SCRIPT", "FLUSH"), "OK")
        self.assertRegex(self.cluster.connect()("EVALSHA", digest, 0), "^NOSCRIPT ")

    def test_a_deep_pipeline_keeps_its_order(self) -> None:
        commands: list[Command] = [["INCR", f"key:{n % 7}"] if n % 1_000 else ["ECHO", n] for n in range(30_000)]
        counts, expected = [0] * 7, list[object]()
        for n in range(len(commands)):
            counts[n % 7] += n % 1_000 > 0
            expected.append(counts[n % 7] if n % 1_000 else b"%d" % n)
        self.assertEqual(self.wire.pipeline(commands), expected)

    def test_replies_beyond_the_output_limit_wait(self) -> None:
        values = [bytes([n]) * 600_000 for n in range(5)]
        self.wire.pipeline([["SET", n, value] for n, value in enumerate(values)])
        self.assertTrue(self.wire.pipeline([["GET", n % 5] for n in range(100)]) == values * 20)
        self.assertEqual(self.wire("SET", "big", b"x" * (8 << 20 | 1)), "OK")
        self.assertRegex(self.wire("SETRANGE", "big", 512 << 20, "x"), "^ERR string exceeds")
        self.assertRegex(self.wire("KEYS", "*" * 2_000), "^ERR a pattern")

    def test_bad_input_closes_the_connection_after_earlier_replies(self) -> None:
        for sent in (b"*1\r\n*1\r\n", b"*9999999999\r\n", b"*1\r\n$9999999999\r\n", b'GET "a\r\n'):
            wire = self.cluster.connect()
            wire.socket.sendall(b"SET a 'b c'\r\nGET a\r\n" + sent)
            self.assertRegex(wire.rest(), rb"^\+OK\r\n\$3\r\nb c\r\n-ERR Protocol error: [^\n]*\n$")
        anonymous = Wire(self.cluster.dial())
        anonymous.socket.sendall(b"*1\r\n$20000\r\n")
        self.assertRegex(anonymous.rest(), b"^-ERR Protocol error")
        self.wire.socket.sendall(b"POST / HTTP/1.1\r\nDEL a\r\n")
        self.assertEqual((self.wire.rest(), self.cluster.connect()("EXISTS", "a")), (b"", 1))

    def test_commands_before_the_end_of_input_are_answered(self) -> None:
        self.wire.socket.sendall(encode(["INCR", "a"]) * 2_000 + b"*2\r\n$4\r\nINCR")
        self.wire.socket.shutdown(socket.SHUT_WR)
        self.assertTrue(self.wire.rest().endswith(b":1999\r\n:2000\r\n"))

    def test_stalled_clients_are_closed_and_idle_ones_are_not(self) -> None:
        before = self.cluster.counter("redis_connections_timed_out")
        self.wire("SET", "big", b"x" * 1_000_000)
        anonymous, writer, reader = Wire(self.cluster.dial()), self.cluster.connect(), self.cluster.connect()
        writer.socket.sendall(b"*2\r\n$3\r\nGET")
        reader.send([["GET", "big"]] * 100)
        self.assertEqual((anonymous.rest(), writer.rest()), (b"", b""))
        wait_until("three timeouts", lambda: self.cluster.counter("redis_connections_timed_out") == before + 3)
        wait_until("their release", lambda: b"connected_clients:1\r\n" in self.wire("INFO", "clients"))


class Tls(unittest.TestCase):
    def test_certificates_and_tokens(self) -> None:
        cluster = Cluster("--shards", "2")
        self.addCleanup(cluster.stop)
        certs, port = cluster.data / "certs", cluster.port(1)
        cluster.run("certs", "client", "web", "--ca", str(certs), "--out", str(certs))
        connected = cluster.connect()
        cluster.restart(1, tls=True, max_connections=4)
        self.assertEqual((connected.rest(), cluster.port(1)), (b"", port))

        def connect(is_known: bool, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> Wire:
            context = ssl.create_default_context(cafile=certs / "ca.pem")
            context.maximum_version = version
            if is_known:
                context.load_cert_chain(certs / "client-web.pem", certs / "client-web.key")
            return Wire(context.wrap_socket(cluster.dial(), server_hostname="127.0.0.1"))

        plain = Wire(cluster.dial())
        plain.send([["PING"]])
        self.assertNotIn(b"NOAUTH", plain.rest())
        known, unknown, old = connect(True), connect(False), connect(True, ssl.TLSVersion.TLSv1_2)
        value = bytes(range(256)) * 8_000
        self.assertEqual(known("SET", "a", value), "OK")
        self.assertIn(b"user=client/web", known("CLIENT", "INFO"))
        self.assertRegex(unknown("GET", "a"), "^NOAUTH ")
        self.assertTrue(unknown.pipeline([["AUTH", cluster.token], ["GET", "a"]]) == ["OK", value])
        self.assertEqual(old.pipeline([["RESET"], ["STRLEN", "a"], ["QUIT"]]), ["RESET", len(value), "OK"])
        self.assertEqual(old.rest(), b"")
        last = connect(True)
        self.assertEqual(last("PING"), "PONG")
        # An address that holds nothing gets the last place.
        anonymous = connect(False)
        self.assertRaises(OSError, connect, True)
        self.assertRegex(anonymous("GET", "a"), "^NOAUTH ")
        self.assertEqual(last("PING"), "PONG")
