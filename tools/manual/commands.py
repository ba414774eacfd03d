"""The reference of the Redis commands, from the table that a node serves as COMMAND DOCS."""

import socket
from typing import IO, Any

from markup import prose, table

INTRODUCTION = """# Redis commands

These are all commands that a node knows. [Redis clients](../redis.md#commands) has further subcommands, the limits,
and the differences from Redis. `[a]` is optional, `<a | b>` is a choice, and `a...` may be repeated."""


def read_reply(stream: IO[bytes]) -> Any:
    """Reads one RESP3 value."""
    line = stream.readline().decode().rstrip()
    match line[:1]:
        case "+" | ":":
            return line[1:]
        case "$":
            return stream.read(int(line[1:]) + 2)[:-2].decode()
        case "*" | "~":
            return [read_reply(stream) for _ in range(int(line[1:]))]
        case "%":
            return {read_reply(stream): read_reply(stream) for _ in range(int(line[1:]))}
    raise ValueError(f"unexpected reply: {line!r}")


def syntax(argument: dict[str, Any]) -> str:
    kind, token, flags = argument["type"], argument.get("token"), argument.get("flags", [])
    parts = [syntax(part) for part in argument.get("arguments", [])]
    text = (" | " if kind == "oneof" else " ").join(parts) or ("" if kind == "pure-token" else argument["name"])
    repeats = "..." if "multiple" in flags else ""
    if token:
        if kind == "oneof":
            text = f"<{text}>"
        if repeats and "multiple_token" not in flags:
            text, repeats = (f"<{text}>..." if kind == "block" else f"{text}..."), ""
        text = f"{token} {text}".strip()
    if "optional" in flags:
        return f"[{text}]{repeats}"
    is_grouped = (kind == "oneof" and not token) or (repeats and " " in text)
    return f"<{text}>{repeats}" if is_grouped else text + repeats


def page(port: int, token: str) -> str:
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as stream:
        connection.sendall(f"HELLO 3 AUTH default {token}\r\nCOMMAND DOCS\r\n".encode())
        read_reply(stream)
        described = read_reply(stream)
    groups: dict[str, list[list[str]]] = {}
    for name, command in sorted(described.items()):
        usage = " ".join([name.upper(), *map(syntax, command.get("arguments", []))])
        groups.setdefault(command["group"], []).append([f"`{usage}`", prose(command["summary"])])
    sections = [f"## {group}\n\n{table(['command', 'effect'], rows)}" for group, rows in sorted(groups.items())]
    return "\n\n".join([INTRODUCTION, *sections])
