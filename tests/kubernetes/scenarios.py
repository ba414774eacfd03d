"""The lives of releases. Each has a namespace of its own, and several run at once."""

import json
import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import cluster
import images
import manual
from applications import ERRORS, Application, under_load, wait_for_service
from commands import LOGS, REPOSITORY, WORK, attempt, require, run, wait_until
from release import BACKENDS, CHART, VALUES, Release

CACHE, AS_REDIS = "cache", "Redis server"
RELEASE_0_7, RELEASE_0_8 = "6de0db51", "1348096a"

# A stop hook that gives up does so after five attempts, a second apart, and its node ends five seconds later.
HOLD_S = 20

HELM_UPGRADE = f"helm upgrade prod {CHART} --namespace data --reuse-values --wait"


def store(release: Release) -> None:
    """A store is used from a laptop, is upgraded and grows. No member's pod is taken away."""
    release.install(values=BACKENDS["epoll"])
    release.require_backend("epoll")
    release.ok("it is installed, and uses epoll")

    release.wait_for_jobs()
    release.administer(manual.tutorial("Look at the cluster", "Write and read", "Update safely", "Watch a key expire"))
    release.ok("the tutorial's commands run through a forwarded port")

    with under_load(release.http()):
        release.upgrade(BACKENDS["io_uring"])
        release.require_backend("io_uring")
        require("held by" in release.generation("status"), "the format is not held")
        release.type(manual.block("**Grow a store.**"))
    require(members(release) == [1, 2, 3, 4], "node 4 has not joined")
    release.ok("no HTTP request fails while it is upgraded to io_uring, and grows")

    pods = release.pod_ids()
    refusal = release.refusal(f"{HELM_UPGRADE} --set nodes=3")
    require("generation cluster decommission 4" in refusal, refusal)
    require(release.pod_ids() == pods, "a pod has stopped")
    release.ok("a lower `nodes` fails before a pod stops")

    release.type("helm rollback prod 2 --namespace data --wait")
    require(members(release) == [1, 2, 3], "node 4 is still a member")
    release.wait_for_pods(3)
    require(release.generation("kv", "get", "greeting").strip() == "hello again", "an entry is lost")
    release.ok("a rollback of the growth decommissions the node")


def as_redis(release: Release) -> None:
    """An application starts with its store, which is upgraded. A pod's stop waits while another pod is down."""
    setup, install = release.installation(AS_REDIS, BACKENDS["io_uring"])
    release.type(setup)
    with ThreadPoolExecutor() as pool:
        installed = pool.submit(release.type, install)
        reached = pool.submit(wait_for_service, release.redis())
        installed.result()
        reached.result()
    release.require_backend("io_uring")
    release.ok("the first pod that the Service leads to accepts the password, and uses io_uring")

    with under_load(release.redis()):
        release.upgrade(BACKENDS["epoll"])
    release.require_backend("epoll")
    release.ok("no Redis connection or command fails while it is upgraded to epoll")

    take_down(release, "prod-1")
    pod = release.pods()["prod-3"]
    rule = f"ip saddr {pod['status']['podIP']} ip daddr {cluster.DNS} reject"
    run("nft", f"table ip no-dns {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
    release.kubectl("delete", "pod", "prod-3", "--wait=false")
    time.sleep(HOLD_S)
    release.redis().put("key", "value")
    require(release.pods()["prod-3"]["metadata"]["uid"] == pod["metadata"]["uid"], "pod 3 has stopped")
    release.ok("a pod that the majority needs keeps running, also without DNS")

    release.type(manual.span("To stop it at once, run"))
    wait_until("a new pod 3", lambda: release.pod_ids().get("prod-3"))
    release.ok("the manual's command stops it")


def cache(release: Release) -> None:
    """A cache follows `kubectl scale`, and is upgraded with two pods."""
    release.install(CACHE, BACKENDS["io_uring"])
    release.require_backend("io_uring")
    release.wait_for_jobs()
    release.ok("it is installed, and uses io_uring")

    with under_load(release.redis()):
        release.type(manual.block("**Scale a cache.**"))
        release.wait_for_pods(5)
        wait_until("shards on the new nodes", lambda: {4, 5} & holders(release))
        release.kubectl("scale", "statefulset/prod", "--replicas=2")
        release.wait_for_pods(2)
    release.ok("no command fails and no entry is lost while it is scaled to five pods, and to two")

    with under_load(release.redis()):
        release.upgrade(f"nodes=2,{BACKENDS['epoll']}")
    release.require_backend("epoll")
    release.ok("the same holds while its two pods are upgraded to epoll")


def one_node(release: Release) -> None:
    """A store of one node has every listener, and is upgraded. Its job ends when it is told to."""
    listeners = "redis.enabled=true,redis.cluster=true,redis.sentinel=true,redis.role=true"
    release.install(values=listeners, nodes=1)
    release.generation("kv", "put", "greeting", "hello")
    for port in [6379, 7000, 16379, 26379]:
        socket.create_connection((release.pods()["prod-1"]["status"]["podIP"], port)).close()
    keys = release.kubectl("exec", "prod-1", "--", "grep", "-rl", "PRIVATE KEY", "/etc/generation")
    require(keys.split() == ["/etc/generation/node.key"], f"the pod has the keys {keys}")
    require(nodes(release)[0]["zone"] == cluster.ZONE, "the node does not know its zone")
    release.ok("its pod has the Redis ports, its zone, and no key but its own")

    for name, size in [("prod", "2Gi"), ("other", "6Gi")]:
        manifests = release.type(f"helm template {name} {CHART} --namespace data --dry-run=server --set memory=1.5Gi")
        require(f'storage: "{size}"' in manifests, f"the volume of {name} does not have {size}")
    release.ok("a new release's volume follows the memory, and an existing one keeps its size")

    release.upgrade("podAnnotations.restart=yes")
    wait_until("the new pod's name", lambda: serves(release.http(), ["greeting"]))
    require(release.http().get("greeting") == "hello", "the entry is lost")
    release.ok("its only pod stops for an upgrade")

    # The second pod has no certificate, so the job waits for it.
    release.type(f"{HELM_UPGRADE.removesuffix(' --wait')} --set nodes=2")
    running = ["get", "pods", "--selector=job-name", "--field-selector=status.phase=Running", "--output=name"]
    wait_until("the job", lambda: release.kubectl(*running))
    job = release.kubectl(*running).split()[0]
    wait_until("the job's end", lambda: ends_on_sigterm(release, job))
    release.ok("the job ends on SIGTERM")


def released_chart(release: Release) -> None:
    """A store that the chart of 0.8.0 has installed is upgraded one pod at a time with its values, and rolled back."""
    install_with_chart(release, RELEASE_0_8)
    release.upgrade("podAnnotations.restart=yes")
    release.ok("`helm upgrade` takes over its values")

    release.type(manual.span("**Roll back** with"))
    release.wait_for_pods(3)
    require(release.redis().get("greeting") == "hello", "the entry is lost")
    release.ok("`helm rollback` returns to it")


def full_stop(release: Release) -> None:
    """A store that the chart of 0.7.0 has installed is stopped completely, and starts with its values and volumes."""
    install_with_chart(release, RELEASE_0_7)
    pods = release.pod_ids()
    refusal = release.refusal(f"{HELM_UPGRADE} --set maxFormat=10")
    require("before 0.8.0" in refusal, refusal)
    require(release.pod_ids() == pods, "a pod has stopped")
    release.ok("a rolling upgrade from its format fails before a pod stops")

    # That chart has no value `cpu`.
    release.type(manual.block("**Upgrade from a release before 0.8.0.**").rstrip() + " --set cpu=20m")
    release.wait_for_jobs()
    wait_until("the entry", lambda: serves(release.redis(), ["greeting"]))
    require(release.redis().get("greeting") == "hello", "the entry is lost")
    release.ok("it is installed again with its values and its entries")


def install_with_chart(release: Release, commit: str) -> None:
    """Installs a store for Redis clients with the chart of that commit and the present image, and writes an entry."""
    tools, values = release.directory / "tools", VALUES
    tools.unlink()
    run("sh", "-c", f"git archive {commit} tools/packaging/helm | tar -xC {release.directory}", cwd=REPOSITORY)
    images.tag_for(release.directory / CHART)
    if commit == RELEASE_0_7:
        # That chart requests a CPU for each core.
        run("sed", "-i", "s/cpu: {{[^}]*}}/cpu: 20m/", release.directory / CHART / "templates/statefulset.yaml")
        values = VALUES.replace(",cpu=20m", "")
    setup, install = release.installation(AS_REDIS)
    release.type(setup + install.replace("REGISTRY/generation", values))
    release.wait_for_jobs()
    wait_for_service(release.redis())
    release.redis().put("greeting", "hello")
    run("rm", "-r", tools)
    tools.symlink_to(REPOSITORY / "tools")


def maintenance(release: Release) -> None:
    """A store gets new certificates, a new disk and a pod that it has had before. Then it is uninstalled."""
    release.install()
    release.wait_for_jobs()
    output = release.administer(f"{TUTORIAL_PROGRAM}\n{TUTORIAL_PROGRAM}", "client")
    require("run 2" in output, output)
    release.ok("the tutorial's Rust program runs through a forwarded port")

    pods = release.pod_ids()
    with under_load(release.http()):
        release.type(manual.block("**Renew the certificates.**"))
        for pod in pods:
            wait_until(f"the new certificate of {pod}", lambda pod=pod: shows_certificate(release, pod))  # type: ignore[misc]
        require(release.pod_ids() == pods, "a pod has restarted")
        release.type(manual.block("**Replace a disk.**"))
        release.wait_for_pods(3)
    release.ok("no request fails while its certificates are renewed, and a disk is replaced")

    release.type(manual.block("**Grow a store.**"))
    release.administer(manual.block("**Shrink a store.**"))
    release.type(manual.block("**Grow a store.**"))
    require(members(release) == [1, 2, 3, 5], "pod 4 has not joined as node 5")
    release.ok("it grows again after a shrink")

    wait_until("a first eviction", lambda: evict(release, "prod-4") == "")
    require("disruption budget" in evict(release, "prod-3"), "a second pod was evicted")
    wait_until("the reservation", lambda: "can-stop 5 --release" in release.generation("status"), 0.2)
    release.wait_for_pods(4)
    release.ok("one pod is evicted at a time, and reserves its stop by its node's id")

    for pod in release.pod_ids():
        release.kubectl("delete", "pod", pod, "--wait=false")
    for pod in release.pods():
        kill(release, pod)
    release.wait_for_pods(4)
    require(release.generation("kv", "get", "runs").strip() == "2", "an entry is lost")
    release.ok("all pods come back at once, with new addresses")

    take_down(release, "prod-1")
    release.kubectl("delete", "pod", "prod-2", "--wait=false")
    release.kubectl("delete", "pod", "prod-1")
    release.wait_for_pods(4)
    release.ok("a pod stops once another is back")

    release.type("helm uninstall prod --namespace data")
    release.wait_for_pods(0)
    release.ok("its pods stop when it is uninstalled")


def cache_without_volumes(release: Release) -> None:
    """A cache without volumes is grown and rolled back by Helm, and then loses a pod."""
    release.install(CACHE, "storage.ephemeral=true")
    release.wait_for_jobs()
    with under_load(release.redis()):
        release.type(manual.block("**Scale a cache.**").rsplit("kubectl scale", 1)[0])
        release.type(f"{HELM_UPGRADE} --wait-for-jobs --set nodes=5")
        release.type(f"{manual.span('**Roll back** with')} --wait-for-jobs")
        release.wait_for_pods(3)
    release.ok("no command fails and no entry is lost while Helm grows it, and rolls that back")

    take_down(release, "prod-3")
    wait_until("all shards", lambda: serves(release.redis(), [f"key-{number}" for number in range(50)], True))
    release.ok("it outlives the loss of a further pod")

    release.kubectl("scale", "statefulset/prod", "--replicas=0")
    release.wait_for_pods(0)
    release.ok("it is scaled to zero")


def nodes(release: Release) -> list[dict[str, object]]:
    """The nodes of `cluster status`."""
    return list(json.loads(release.generation("cluster", "status", "--json"))["nodes"])


def members(release: Release) -> list[object]:
    """The ids of the nodes that have not been removed."""
    return [node["id"] for node in nodes(release) if node["state"] != "gone"]


def holders(release: Release) -> set[object]:
    """The ids of the nodes that have replicas."""
    return {node["id"] for node in nodes(release) if node["replicas"]}


def container(release: Release, pod: str) -> dict[str, str]:
    """The status of a pod's container."""
    return dict(release.pods()[pod]["status"]["containerStatuses"][0])


def kill(release: Release, pod: str) -> None:
    """Kills a pod's node, unless it has ended."""
    task = container(release, pod)["containerID"].split("//")[1]
    attempt("ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=KILL", task)


def take_down(release: Release, pod: str) -> None:
    """Kills a pod's node, and leaves the pod without an image from which to start another."""
    release.kubectl("set", "image", f"pod/{pod}", "generation=localhost/missing")
    kill(release, pod)
    wait_until(f"{pod} to be down", lambda: "running" not in container(release, pod)["state"])


def serves(application: Application, keys: list[str], writes: bool = False) -> bool:
    """Whether all the keys can be read, or written."""
    try:
        for key in keys:
            application.put(key, key) if writes else application.get(key)
    except ERRORS:
        return False
    return True


def ends_on_sigterm(release: Release, pod: str) -> bool:
    """Signals the first process of a pod. Returns whether a signal has ended one."""
    attempt("kubectl", "--namespace", release.namespace, "exec", pod, "--", "sh", "-c", "kill 1")
    codes = release.kubectl("get", pod, "--output=jsonpath={..terminated.exitCode}")
    return "143" in codes.split()


def shows_certificate(release: Release, pod: str) -> bool:
    """Whether a pod shows the certificate that its node's directory has."""
    address = release.pods()[pod]["status"]["podIP"]
    certificate = (release.directory / f"prod/node-{pod.removeprefix('prod-')}/node.pem").read_text()
    return certificate.strip() in attempt("openssl", "s_client", "-connect", f"{address}:7400").stdout


def evict(release: Release, pod: str) -> str:
    """Evicts a pod as a drain does. Returns the refusal, if there is one."""
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    path = f"/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction"
    return attempt("kubectl", "create", f"--raw={path}", "--filename=-", input=eviction).stderr


TUTORIAL_PROGRAM = LOGS / "tutorial/debug/hello"


def build_tutorial_program() -> None:
    """Builds it as the tutorial says, from the crates that Cargo has fetched."""
    variables = {"CARGO_NET_OFFLINE": "true", "CARGO_TARGET_DIR": str(LOGS / "tutorial"), "checkout": str(REPOSITORY)}
    options = {"cwd": WORK, "env": os.environ | variables | {"CARGO_PROFILE_DEV_DEBUG": "false"}, "timeout": None}
    run("bash", "-ec", manual.block("## Use it from Rust", "tutorial.md"), **options)
    (WORK / "hello/src/main.rs").write_text(manual.block("## Use it from Rust", "tutorial.md", "rust"))
    run("cp", REPOSITORY / "Cargo.lock", WORK / "hello")
    run("cargo", "build", "--manifest-path=hello/Cargo.toml", **options)


Scenario = Callable[[Release], None]
SHORT: list[Scenario] = [store, as_redis, cache, one_node]
LONG: list[Scenario] = [maintenance, released_chart, full_stop, cache_without_volumes]
