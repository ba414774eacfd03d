"""Stands in for a container engine: runs one Compose service or one pod with its own mounts, as its definition says.

    container.py compose CONFIG.json SERVICE [ARGUMENT...]
    container.py pod MANIFESTS.yaml KIND ORDINAL [ARGUMENT...]
    container.py stop MANIFESTS.yaml KIND ORDINAL [SCRIPT]

It must be started in a mount namespace of its own. Volumes are directories below the current one, and arguments replace the command.
`stop` runs the pod's preStop hook, or another shell script in its place.
"""

import base64
import errno
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml
from confine import confine

DOCKER = Path(__file__).resolve().parents[2] / "tools/packaging/docker"


def instruction(name: str) -> str:
    """The last instruction of that name in the Dockerfile."""
    return str(re.findall(rf"^{name} (.*)$", (DOCKER / "Dockerfile").read_text(), re.MULTILINE)[-1])


USER = int(instruction("USER").split(":")[0])


@dataclass
class Container:
    """What to run. A mount is its source, its target, and whether it is read-only."""

    entrypoint: list[str] | None
    command: list[str] | None
    environment: dict[str, str] = field(default_factory=dict)
    mounts: list[tuple[Path, str, bool]] = field(default_factory=list)
    pre_stop: list[str] = field(default_factory=list)
    has_own_profile: bool = False


def volume(name: str) -> Path:
    """A persistent volume, which the image's user owns."""
    path = Path("volumes", name)
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, USER, USER)
    return path


def seccomp_profile(is_own: bool) -> dict[str, Any]:
    """The project's profile, or else a stand-in for a runtime's default one: the same, with io_uring denied."""
    profile: dict[str, Any] = json.loads((DOCKER / "seccomp.json").read_text())
    if not is_own:
        (rule,) = (rule for rule in profile["syscalls"] if "io_uring_setup" in rule["names"])
        rule["errnoRet"] = errno.EPERM
    return profile


def of_service(config: str, name: str) -> Container:
    """A service in the output of `docker compose config --format json`."""
    service = json.loads(Path(config).read_text())["services"][name]
    container = Container(service.get("entrypoint"), service.get("command"), service.get("environment", {}))
    container.has_own_profile = any(option.startswith("seccomp") for option in service["security_opt"])
    for mount in service["volumes"]:
        source = volume(mount["source"]) / mount.get("volume", {}).get("subpath", "")
        container.mounts.append((source, mount["target"], mount.get("read_only", False)))
    return container


def of_pod(manifests: str, kind: str, ordinal: str) -> Container:
    """A pod of the StatefulSet or the Job, on a machine whose zone is named after the ordinal."""
    objects = [document for document in yaml.safe_load_all(Path(manifests).read_text()) if document]

    def data(kind: str, name: str) -> dict[str, str]:
        found = next(it["data"] for it in objects if (it["kind"], it["metadata"]["name"]) == (kind, name))
        return {key: base64.b64decode(text).decode() if kind == "Secret" else text for key, text in found.items()}

    pod: dict[str, Any] = next(it for it in objects if it["kind"] == kind)["spec"]["template"]["spec"]
    (spec,) = pod["containers"]
    container = Container(spec.get("command"), spec.get("args"))
    container.pre_stop = spec.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", [])
    container.has_own_profile = pod["securityContext"]["seccompProfile"]["type"] != "RuntimeDefault"

    def expand(text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda name: container.environment[name[1]], text)

    labels = {"apps.kubernetes.io/pod-index": ordinal, "topology.kubernetes.io/zone": f"zone-{ordinal}"}
    for variable in spec["env"]:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            value = labels[source["fieldRef"]["fieldPath"].split("'")[1]]
        elif "secretKeyRef" in source:
            value = data("Secret", source["secretKeyRef"]["name"])[source["secretKeyRef"]["key"]]
        else:
            value = expand(variable["value"])
        container.environment[variable["name"]] = value
    declared = {it["name"]: it for it in pod["volumes"]}
    for mount in spec["volumeMounts"]:
        path, source = volume(f"{kind}-{ordinal}-{mount['name']}"), declared.get(mount["name"], {})
        files, mode = {}, 0o644
        if "configMap" in source:
            files = data("ConfigMap", source["configMap"]["name"])
        elif "secret" in source:
            files, mode = data("Secret", source["secret"]["secretName"]), source["secret"]["defaultMode"]
        for name, text in files.items():
            if (path / name).exists():
                continue
            (path / name).write_text(text)
            (path / name).chmod(mode)
            os.chown(path / name, 0, pod["securityContext"]["fsGroup"])
        path /= expand(mount.get("subPathExpr", ""))
        container.mounts.append((path, mount["mountPath"], mount.get("readOnly", False)))
    return container


def main() -> None:
    """Becomes the container's process."""
    if sys.argv[1] == "compose":
        container, arguments = of_service(*sys.argv[2:4]), sys.argv[4:]
    else:
        container, arguments = of_pod(*sys.argv[2:5]), sys.argv[5:]
    for source, target, is_read_only in container.mounts:
        if source.is_dir():
            Path(target).mkdir(parents=True, exist_ok=True)
        else:
            Path(target).touch()
        subprocess.run(["mount", "--bind", "-o", "ro" if is_read_only else "rw", source, target], check=True)
    command = container.entrypoint or json.loads(instruction("ENTRYPOINT"))
    command += arguments or container.command or json.loads(instruction("CMD"))
    if sys.argv[1] == "stop":
        command = ["sh", "-c", *arguments] if arguments else container.pre_stop
    os.chdir(instruction("WORKDIR"))
    confine(str(USER), seccomp_profile(container.has_own_profile))
    os.execvpe(command[0], command, {"PATH": "/usr/local/bin:/usr/bin:/bin", **container.environment})


if __name__ == "__main__":
    main()
