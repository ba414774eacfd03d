"""Runs a command as a service manager or a container runtime would: as another user, under a seccomp filter."""

import argparse
import ctypes
import json
import os
import pwd
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

ALLOW = 0x7FFF0000
ERRNO = 0x00050000
MASKED_EQ = 7


class Comparison(ctypes.Structure):
    """libseccomp's `struct scmp_arg_cmp`."""

    _fields_ = [("index", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64)]


def systemd_calls(group: str) -> list[str]:
    """The system calls of a set such as `@system-service`."""
    listed = subprocess.check_output(["systemd-analyze", "syscall-filter", group], text=True)
    names = [line.strip() for line in listed.splitlines()[1:] if line.strip() and "#" not in line]
    return [call for name in names for call in (systemd_calls(name) if name[0] == "@" else [name])]


def confine(user: str, profile: dict[str, Any]) -> None:
    """Makes this process `user`, a name or a number, and loads a profile in Docker's format that allows or refuses calls."""
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(ERRNO | profile["defaultErrnoRet"]))
    for rule in profile["syscalls"]:
        masks = [Comparison(arg["index"], MASKED_EQ, arg["value"], arg["valueTwo"]) for arg in rule.get("args", [])]
        action = ERRNO | rule["errnoRet"] if "errnoRet" in rule else ALLOW
        for name in rule["names"]:
            number = library.seccomp_syscall_resolve_name(name.encode())
            # Runtimes too skip the calls that this architecture lacks.
            if number >= 0:
                library.seccomp_rule_add_array(context, action, number, len(masks), (Comparison * len(masks))(*masks))
    uid, gid = (int(user), int(user)) if user.isdigit() else pwd.getpwnam(user)[2:4]
    os.setgroups([])
    os.setgid(gid)
    os.setuid(uid)
    if library.seccomp_load(context) != 0:
        sys.exit("cannot load the seccomp filter")


def main() -> None:
    """Runs the command, and exits with its code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--user", required=True)
    parser.add_argument("--profile", type=Path, help="a seccomp profile")
    parser.add_argument("--systemd", help="a set of system calls, instead of a profile")
    parser.add_argument("--notified", type=Path, help="where to write the first sd_notify message that is no report of progress")
    parser.add_argument("command", nargs="+")
    args = parser.parse_args()
    if args.systemd:
        profile = {"defaultErrnoRet": 1, "syscalls": [{"names": systemd_calls(args.systemd)}]}
    else:
        profile = json.loads(args.profile.read_text())
    if args.notified:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        os.environ["NOTIFY_SOCKET"] = f"{args.notified.absolute()}.socket"
        listener.bind(os.environ["NOTIFY_SOCKET"])
        os.chmod(os.environ["NOTIFY_SOCKET"], 0o666)
        if child := os.fork():
            while (message := listener.recv(4096)).startswith(b"STATUS="):
                pass
            args.notified.write_bytes(message)
            sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    confine(args.user, profile)
    os.execvp(args.command[0], args.command)


if __name__ == "__main__":
    main()
