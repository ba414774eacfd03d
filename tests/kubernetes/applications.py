"""Applications inside the cluster, which reach a release through its Services and repeat no request."""

import http.client
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from commands import Failure, require, wait_until

REQUEST_TIMEOUT_S = 60
PAUSE_S = 0.05


class Application(Protocol):
    """Writes and reads entries."""

    def put(self, key: str, value: str) -> None: ...

    def get(self, key: str) -> str | None: ...


class Redis:
    """Opens a connection for each command, to the URL that `generation setup` has written."""

    def __init__(self, client: Path) -> None:
        self.url = urllib.parse.urlparse((client / "redis-url").read_text().strip())
        self.tls = ssl.create_default_context(cafile=client / "ca.pem")

    def call(self, *words: str) -> str | None:
        """Returns a reply that is a string or nil. An error is a failure."""
        address = (self.url.hostname, self.url.port)
        with (
            socket.create_connection(address, REQUEST_TIMEOUT_S) as plain,
            self.tls.wrap_socket(plain, server_hostname=self.url.hostname) as connection,
            connection.makefile("rb") as replies,
        ):
            for command in [("AUTH", urllib.parse.unquote(self.url.password or "")), words]:
                parts = "".join(f"${len(word)}\r\n{word}\r\n" for word in command)
                connection.sendall(f"*{len(command)}\r\n{parts}".encode())
                line = replies.readline().decode().strip()
                require(line.startswith(("+", "$")), f"{command[0]}: {line or 'the connection was closed'}")
            if line == "$-1":
                return None
            return line[1:] if line[0] == "+" else replies.readline().decode().strip()

    def put(self, key: str, value: str) -> None:
        self.call("SET", key, value)

    def get(self, key: str) -> str | None:
        return self.call("GET", key)


class Http:
    """Keeps its connection for as long as the node permits."""

    def __init__(self, client: Path, host: str) -> None:
        tls = ssl.create_default_context(cafile=client / "ca.pem")
        tls.load_cert_chain(client / "client.pem", client / "client.key")
        # The nodes' certificates lack the name of this Service.
        tls.check_hostname = False
        self.connection = http.client.HTTPSConnection(host, 7400, timeout=REQUEST_TIMEOUT_S, context=tls)

    def request(self, method: str, key: str, body: str | None = None) -> str | None:
        """Returns the body, or nothing if there is no such entry."""
        try:
            self.connection.request(method, f"/v1/kv/{key}?timeout=30s", body)
            response = self.connection.getresponse()
            text = response.read().decode()
        except OSError, http.client.HTTPException:
            self.connection.close()
            raise
        require(response.status < 300 or response.status == 404, f"{method}: {response.status} {text}")
        return None if response.status == 404 else text

    def put(self, key: str, value: str) -> None:
        self.request("PUT", key, value)

    def get(self, key: str) -> str | None:
        return self.request("GET", key)


ERRORS = (Failure, OSError, http.client.HTTPException)


def wait_for_service(application: Application) -> None:
    """Waits until the Service has a name and leads to a pod. That pod must serve."""

    def is_reached() -> bool:
        try:
            application.get("any")
        except OSError:
            return False
        return True

    wait_until("the Service to lead to a pod", is_reached, PAUSE_S)


@contextmanager
def under_load(application: Application) -> Iterator[None]:
    """Writes new entries meanwhile. No request may fail, and afterwards a sample of the entries must be there."""
    prefix, is_over = time.monotonic_ns(), threading.Event()
    written: list[str] = []
    errors: list[str] = []

    def write() -> None:
        key = f"{prefix}-{len(written)}"
        try:
            application.put(key, key)
            written.append(key)
        except ERRORS as error:
            errors.append(f"{time.strftime('%T')} {error!r}")

    def keep_writing() -> None:
        while not is_over.wait(PAUSE_S):
            write()

    wait_for_service(application)
    for _ in range(50):
        write()
    thread = threading.Thread(target=keep_writing)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    require(not errors, f"{len(errors)} writes failed and {len(written)} succeeded:\n" + "\n".join(errors[:10]))
    lost = [key for key in written[:: 1 + len(written) // 200] if application.get(key) != key]
    require(not lost, f"acknowledged writes are lost: {lost}")
