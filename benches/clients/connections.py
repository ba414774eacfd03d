"""Blocking connections to Redis servers, memcached and etcd's HTTP gateway, for the clients that measure failures."""

import http.client
import json
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO


class Refused(Exception):
    """An error reply."""


# After any of these, the caller closes the connection.
FAILURES = (OSError, EOFError, http.client.HTTPException, Refused)


@dataclass(frozen=True)
class Settings:
    timeout_s: float
    password: str = ""
    tls: ssl.SSLContext | None = None


class Stream:
    """A TCP connection that opens when it is used, and again after it was closed."""

    def __init__(self, host: str, port: int, settings: Settings) -> None:
        self.address, self.settings = (host, port), settings
        self.socket: socket.socket | None = None
        self.reader: BinaryIO | None = None

    def open(self) -> None:
        stream = socket.create_connection(self.address, self.settings.timeout_s)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.settings.tls:
            stream = self.settings.tls.wrap_socket(stream, server_hostname=self.address[0])
        self.socket, self.reader = stream, stream.makefile("rb")

    def close(self) -> None:
        if self.socket and self.reader:
            self.reader.close()
            self.socket.close()
        self.socket = self.reader = None

    def send(self, data: bytes) -> None:
        if not self.socket:
            self.open()
        assert self.socket
        self.socket.sendall(data)

    def line(self, length: int | None = None) -> bytes:
        """The next line without its end. With a length, it may contain line ends."""
        assert self.reader
        line = self.reader.readline() if length is None else self.reader.read(length + 2)
        if not line.endswith(b"\r\n"):
            raise EOFError
        return line[:-2]


class Resp(Stream):
    def open(self) -> None:
        super().open()
        self.call("AUTH", self.settings.password)

    def request(self, commands: Sequence[Sequence[str]]) -> None:
        """Sends a pipeline. Its words are ASCII."""
        encoded = (
            f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words) for words in commands
        )
        self.send("".join(encoded).encode())

    def reply(self) -> Any:
        """Nil is None, and an error is returned as `Refused`."""
        line = self.line()
        marker, text = chr(line[0]), line[1:].decode()
        if marker in "+-":
            return text if marker == "+" else Refused(text)
        if marker == ":":
            return int(text)
        if text == "-1":
            return None
        return self.line(int(text)).decode() if marker == "$" else [self.reply() for _ in range(int(text))]

    def pipeline(self, commands: Sequence[Sequence[str]]) -> list[Any]:
        """Raises the first error reply."""
        self.request(commands)
        replies = [self.reply() for _ in commands]
        for reply in replies:
            if isinstance(reply, Refused):
                raise reply
        return replies

    def call(self, *words: str) -> Any:
        return self.pipeline([words])[0]


class Gateway(http.client.HTTPSConnection):
    def __init__(self, host: str, port: int, settings: Settings) -> None:
        super().__init__(host, port, timeout=settings.timeout_s, context=settings.tls)

    def call(self, path: str, **fields: object) -> Any:
        self.request("POST", path, json.dumps(fields).encode())
        response = self.getresponse()
        body = response.read()
        if response.status != 200:
            raise Refused(body)
        return json.loads(body)
