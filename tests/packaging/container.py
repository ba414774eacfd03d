"""Stands in for a container engine: runs one Compose service with its own mounts, as its definition says.

    container.py CONFIG.json SERVICE [ARGUMENT...]

CONFIG.json is the output of `docker compose config --format json`. It must be started in a mount namespace of its own. Volumes are
directories below the current one, and arguments replace the command.
"""

import errno
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from confine import confine

DOCKER = Path(__file__).resolve().parents[2] / "tools/packaging/docker"


def instruction(name: str) -> str:
    """The last instruction of that name in the Dockerfile."""
    return str(re.findall(rf"^{name} (.*)$", (DOCKER / "Dockerfile").read_text(), re.MULTILINE)[-1])


USER = int(instruction("USER").split(":")[0])


def volume(name: str) -> Path:
    """A persistent volume, which the image's user owns."""
    path = Path("volumes", name)
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, USER, USER)
    return path


def seccomp_profile() -> dict[str, Any]:
    """A stand-in for Docker's default profile: the project's, with io_uring denied."""
    profile: dict[str, Any] = json.loads((DOCKER / "seccomp.json").read_text())
    (rule,) = (rule for rule in profile["syscalls"] if "io_uring_setup" in rule["names"])
    rule["errnoRet"] = errno.EPERM
    return profile


def main() -> None:
    """Becomes the container's process."""
    config, name, *arguments = sys.argv[1:]
    service = json.loads(Path(config).read_text())["services"][name]
    for mount in service["volumes"]:
        source = volume(mount["source"]) / mount.get("volume", {}).get("subpath", "")
        Path(mount["target"]).mkdir(parents=True, exist_ok=True)
        mode = "ro" if mount.get("read_only") else "rw"
        subprocess.run(["mount", "--bind", "-o", mode, source, mount["target"]], check=True)
    command = service.get("entrypoint") or json.loads(instruction("ENTRYPOINT"))
    command += arguments or service.get("command") or json.loads(instruction("CMD"))
    os.chdir(instruction("WORKDIR"))
    confine(str(USER), seccomp_profile())
    os.execvpe(command[0], command, {"PATH": "/usr/local/bin:/usr/bin:/bin", **service.get("environment", {})})


if __name__ == "__main__":
    main()
