"""A release of the chart, and the laptop on which its operator types the manual's commands."""

import ctypes
import json
import os
import re
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import cluster
import images
import manual
from applications import Http, Redis
from commands import REPOSITORY, WORK, attempt, require, run, wait_until

CHART = "tools/packaging/helm/generation"

# They let many pods share a small machine.
VALUES = f"{images.NAME},shareMachines=true,cores=1,cpu=20m,memory=512Mi,job.resources.requests.cpu=20m"

SYS_IO_URING_SETUP = 425
HAS_IO_URING = ctypes.CDLL(None).syscall(SYS_IO_URING_SETUP, 1, ctypes.create_string_buffer(120)) >= 0

# The values for each I/O backend.
BACKENDS = {
    "epoll": f"seccompProfile.localhostProfile={cluster.WITHOUT_IO_URING}",
    "io_uring": "seccompProfile.type=Localhost,seccompProfile.localhostProfile=",
}


class Release:
    """The manual's release `prod`, in a namespace that takes the place of `data`."""

    def __init__(self, namespace: str, number: int) -> None:
        self.namespace = namespace
        self.directory = WORK / namespace
        self.passed = 0
        self.started = time.monotonic()
        self.directory.mkdir()
        (self.directory / "tools").symlink_to(REPOSITORY / "tools")
        self.make_laptop(number)

    def make_laptop(self, number: int) -> None:
        """Makes a network namespace that reaches the API server, but neither the pods nor the cluster's DNS."""
        link, gateway = f"laptop{number}", f"10.203.{number}.1"
        machine = [
            f"netns add {self.namespace}",
            f"link add {link} up type veth peer name eth0 netns {self.namespace}",
            f"address add {gateway}/24 dev {link}",
        ]
        laptop = [
            "link set lo up",
            "link set eth0 up",
            f"address add 10.203.{number}.2/24 dev eth0",
            f"route add default via {gateway}",
            f"route add unreachable {cluster.DNS}",
        ]
        run("ip", "-batch", "-", input="\n".join(machine))
        run("ip", "-netns", self.namespace, "-batch", "-", input="\n".join(laptop))
        with open(f"/proc/sys/net/ipv4/conf/{link}/forwarding", "w") as setting:
            setting.write("0")

    def ok(self, what: str) -> None:
        """Reports a check that has passed."""
        self.passed += 1
        print(f"ok      {self.namespace}: {what} ({time.monotonic() - self.started:.0f} s)", flush=True)

    def on_laptop(self, script: str) -> list[str]:
        """The command that runs a script of the manual."""
        script = re.sub(r"(?<=--namespace )data\b|(?<=create namespace )data\b|\bdata(?=\.svc)", self.namespace, script)
        script = script.replace("REGISTRY/generation", VALUES)
        return ["nsenter", f"--net=/run/netns/{self.namespace}", "bash", "-euxo", "pipefail", "-c", script]

    def type(self, script: str) -> str:
        """Runs a script that must succeed."""
        return run(*self.on_laptop(script), cwd=self.directory)

    def refusal(self, script: str) -> str:
        """Runs a script that must fail, and returns its errors."""
        done = attempt(*self.on_laptop(script), cwd=self.directory)
        require(done.returncode != 0, f"it was not refused: {script}")
        return done.stdout + done.stderr

    def administer(self, script: str, config: str = "admin") -> str:
        """Runs a script whose `generation` commands go through a newly forwarded port, which ends with its pod."""
        with self.forwarded_port():
            preamble = manual.block("In another shell").replace("prod/admin/", f"prod/{config}/")
            return self.type(preamble + script)

    @contextmanager
    def forwarded_port(self) -> Iterator[None]:
        """Runs the manual's `kubectl port-forward` meanwhile."""
        command = self.on_laptop(manual.block("### From outside"))
        with (self.directory / "port-forward.log").open("w+") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
            try:
                path = self.directory / "port-forward.log"
                wait_until("the port", lambda: process.poll() is not None or "Forwarding" in path.read_text(), 0.1)
                require(process.poll() is None, path.read_text())
                yield
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def installation(self, kind: str = "", values: str = "", nodes: int = 3) -> tuple[str, str]:
        """The manual's `generation setup`, and its other commands. `kind` names a row of the table of installations."""
        setup, *rest = manual.block("### Install").splitlines()
        for_setup, for_helm = manual.additions(kind) if kind else ("", "")
        (self.directory / "FILE").write_text(secrets.token_urlsafe())
        if nodes != 3:
            setup, values = setup.replace("{1,2,3}", f"{{1..{nodes}}}"), f"nodes={nodes},{values}".rstrip(",")
        return f"{setup} {for_setup}\n", "\n".join(rest) + f" {for_helm}" + (f" --set {values}" if values else "")

    def install(self, kind: str = "", values: str = "", nodes: int = 3) -> None:
        """Installs it as the manual says."""
        self.type("".join(self.installation(kind, values, nodes)))

    def upgrade(self, values: str) -> None:
        """Upgrades it as the manual says, with further values that replace every pod."""
        before = self.pod_ids()
        self.administer(f"{manual.block('**Upgrade.**').rstrip()} --set {values}")
        self.wait_for_pods(len(before))
        require(not set(before.values()) & set(self.pod_ids().values()), "the upgrade has left a pod")

    def kubectl(self, *words: str, **options: Any) -> str:
        """Runs kubectl in its namespace."""
        return run("kubectl", "--namespace", self.namespace, *words, **options)

    def generation(self, *words: str) -> str:
        """Runs the command line inside the cluster, as an administrator."""
        return run("generation", *words, "--timeout=1m", "--config=prod/admin/client.toml", cwd=self.directory)

    def pods(self) -> dict[str, Any]:
        """The nodes' pods by name."""
        listed = json.loads(self.kubectl("get", "pods", "--selector=app.kubernetes.io/component=node", "--output=json"))
        return {pod["metadata"]["name"]: pod for pod in listed["items"]}

    def pod_ids(self) -> dict[str, str]:
        """The unique ids of the pods that are not being deleted."""
        metadata = [pod["metadata"] for pod in self.pods().values()]
        return {it["name"]: it["uid"] for it in metadata if "deletionTimestamp" not in it}

    def wait_for_pods(self, count: int) -> None:
        """Waits until there are so many pods, and all are ready."""

        def is_ready(pod: dict[str, Any]) -> bool:
            conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
            return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

        wait_until(f"{count} ready pods", lambda: [is_ready(pod) for pod in self.pods().values()] == [True] * count, 2)

    def wait_for_jobs(self) -> None:
        """Waits until the job has succeeded."""
        self.kubectl("wait", "--for=condition=Complete", "--timeout=5m", "jobs", "--all")

    def require_backend(self, backend: str) -> None:
        """Checks the nodes' I/O backend."""
        backend = backend if HAS_IO_URING else "epoll"
        status = self.generation("status")
        require(set(re.findall(r"cores? on (\w+)", status)) == {backend}, f"expected {backend}:\n{status}")

    def redis(self) -> Redis:
        """An application of the Service `prod-redis`."""
        return Redis(self.directory / "prod/client")

    def http(self) -> Http:
        """An application of the Service `prod-http`."""
        return Http(self.directory / "prod/client", f"prod-http.{self.namespace}.svc.cluster.local")

    def describe(self) -> str:
        """Its state and its logs, for a failure."""
        kubectl = ["kubectl", "--namespace", self.namespace]
        commands = [
            [*kubectl, "get", "pods,jobs,persistentvolumeclaims", "--output=wide"],
            [*kubectl, "events"],
            ["generation", "cluster", "status", "--config", str(self.directory / "prod/admin/client.toml")],
        ]
        for pod in attempt(*kubectl, "get", "pods", "--output=name").stdout.split():
            commands.append([*kubectl, "logs", "--prefix", "--tail=200", pod])
        return "\n".join(done.stdout + done.stderr for done in (attempt(*command) for command in commands))
