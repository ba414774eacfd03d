"""Makes images without a registry or a build engine, from this machine's programs."""

import hashlib
import io
import json
import platform
import re
import shutil
import tarfile
from pathlib import Path
from typing import Any

from commands import REPOSITORY, WORK, run

NAME = "localhost/generation"
SANDBOX = "localhost/sandbox:1"

# The programs of the base image that the chart's scripts and the manual use.
PROGRAMS = ["cat", "date", "getent", "grep", "sh", "sleep"]


def instruction(name: str) -> str:
    """The argument of the Dockerfile's last instruction of that name."""
    dockerfile = (REPOSITORY / "tools/packaging/docker/Dockerfile").read_text()
    return str(re.findall(rf"^{name} (.*)$", dockerfile, re.MULTILINE)[-1])


def install(root: Path, program: str, path: str) -> None:
    """Copies a program to a path below the root, with its libraries."""
    files = [(program, path)]
    for name, library in re.findall(r"(?:(\S+) => )?(/\S+) \(0x", run("ldd", program)):
        # The image has no ld.so.cache, so a library must be in a default directory. Only the loader has no name.
        files.append((library, f"/usr/lib/{name}" if name else library))
    for source, target in files:
        copy = root / target.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, copy)


def load(name: str, root: Path, config: dict[str, Any]) -> None:
    """Gives containerd an image whose one layer is the directory."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as files:
        files.add(root, ".")
    description = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getbuffer()).hexdigest()}"]},
    }
    manifest = [{"RepoTags": [name], "Config": "config.json", "Layers": ["layer.tar"]}]
    parts = {
        "manifest.json": json.dumps(manifest).encode(),
        "config.json": json.dumps(description).encode(),
        "layer.tar": layer.getvalue(),
    }
    path = WORK / "image.tar"
    with tarfile.open(path, "w") as archive:
        for part, content in parts.items():
            entry = tarfile.TarInfo(part)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    run("ctr", "--namespace", "k8s.io", "images", "import", path)
    path.unlink()
    shutil.rmtree(root)


def load_all(binary: Path) -> None:
    """Loads the image of a pod's sandbox, and the Dockerfile's last stage around the binary."""
    root = WORK / "root"
    install(root, "/bin/sleep", "/bin/sleep")
    load(SANDBOX, root, {"Entrypoint": ["/bin/sleep", "infinity"]})

    install(root, str(binary), "/usr/local/bin/generation")
    for program in PROGRAMS:
        install(root, shutil.which(program, path="/usr/bin:/bin") or program, f"/bin/{program}")
    for directory in ["/etc/generation", instruction("WORKDIR")]:
        (root / directory.lstrip("/")).mkdir(parents=True)
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    config = {
        "Env": ["PATH=/usr/local/bin:/bin"],
        "User": instruction("USER"),
        "WorkingDir": instruction("WORKDIR"),
        "Entrypoint": json.loads(instruction("ENTRYPOINT")),
        "Cmd": json.loads(instruction("CMD")),
    }
    load(name_of(binary), root, config)


def name_of(binary: Path | str) -> str:
    """The name of a binary's image, with its version as the tag."""
    return f"{NAME}:{run(binary, '--version').split()[1]}"


def tag_for(chart: Path) -> None:
    """Gives the image the tag that another version's chart asks for."""
    version = (chart / "Chart.yaml").read_text().split("appVersion:")[1].split('"')[1]
    if (name := name_of("generation")) != f"{NAME}:{version}":
        run("ctr", "--namespace", "k8s.io", "images", "tag", "--force", name, f"{NAME}:{version}")
