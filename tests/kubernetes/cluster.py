"""Starts a Kubernetes of one machine, inside the namespaces that `run` has made. Its processes end with those."""

import errno
import json
import os
import secrets
import shutil
import subprocess
from pathlib import Path
from typing import Any

import images
from commands import LOGS, REPOSITORY, WORK, attempt, require, run, wait_until

MACHINE = "machine"
ZONE = "zone-a"
ADDRESS = "10.200.0.1"
DNS = "10.200.0.53"
PODS = "10.201.0.0/16"
SERVICES = "10.202.0.0/16"
VOLUMES = 48

# A seccomp profile that denies io_uring, as the default one does from containerd 2 on. Debian has an earlier version.
WITHOUT_IO_URING = "without-io_uring.json"

KUBECONFIG, CERTIFICATE, KEY = (str(WORK / name) for name in ["kubeconfig", "api.pem", "api.key"])

components: dict[str, subprocess.Popen[bytes]] = {}


def write(name: str, content: str | dict[str, Any]) -> str:
    """Writes a file of text or JSON, and returns its path."""
    path = WORK / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return str(path)


def start(program: str, **flags: str) -> None:
    """Starts a component. The underscores in the names of its flags stand for hyphens."""
    words = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
    with (LOGS / f"kubernetes-{program}.log").open("w") as log:
        components[program] = subprocess.Popen([program, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def wait_for(*words: str) -> None:
    """Waits until a command succeeds, while all components run."""

    def succeeds() -> bool:
        for program, process in components.items():
            require(process.poll() is None, f"{program} has ended; see {LOGS}/kubernetes-{program}.log")
        return attempt(*words).returncode == 0

    wait_until(" ".join(words), succeeds, 0.5)


def make_network() -> None:
    """Gives the machine its addresses. It routes between the pods, each of which has a link of its own."""
    run("hostname", MACHINE)
    lines = ["link set lo up", f"address add {ADDRESS} dev lo", f"address add {DNS} dev lo"]
    run("ip", "-batch", "-", input="\n".join([*lines, f"route add {SERVICES} dev lo src {ADDRESS}"]))
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    Path("/etc/resolv.conf").write_text(f"nameserver {DNS}\n")


def start_api() -> None:
    """Starts etcd and the API server. All clients share an administrator's token."""
    subject = ["-subj", "/CN=api", "-addext", f"subjectAltName=IP:{ADDRESS}"]
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", KEY]
    run("openssl", "req", "-x509", *subject, *key, "-out", CERTIFICATE)
    token = secrets.token_hex()
    server = {"server": f"https://{ADDRESS}:6443", "certificate-authority": CERTIFICATE}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    os.chmod(write("kubeconfig", kubeconfig), 0o600)
    etcd = "http://127.0.0.1:2379"
    start("etcd", data_dir="/var/lib/etcd", listen_client_urls=etcd, advertise_client_urls=etcd)
    start(
        "kube-apiserver",
        etcd_servers=etcd,
        advertise_address=ADDRESS,
        tls_cert_file=CERTIFICATE,
        tls_private_key_file=KEY,
        token_auth_file=write("tokens.csv", f"{token},admin,admin,system:masters\n"),
        authorization_mode="RBAC",
        service_account_issuer="test",
        service_account_key_file=CERTIFICATE,
        service_account_signing_key_file=KEY,
        service_cluster_ip_range=SERVICES,
        kubelet_preferred_address_types="InternalIP",
        # It copies a machine's zone to its pods, as Kubernetes 1.35 does by default.
        feature_gates="PodTopologyLabelsAdmission=true",
    )


def start_runtime(binary: Path) -> None:
    """Starts containerd, and gives it the images."""
    plugins = Path(shutil.which("cnitool") or "cnitool").resolve().parents[1] / "lib/cni"
    addresses = {"type": "host-local", "subnet": PODS, "routes": [{"dst": "0.0.0.0/0"}]}
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
    write("cni/pods.conflist", network)
    # The first would write to /opt, and the others would load kernel modules or probe the machine's devices.
    unused = ["internal.v1.opt", *(f"snapshotter.v1.{name}" for name in ["aufs", "btrfs", "devmapper", "zfs"])]
    config = f"""
        version = 2
        disabled_plugins = {json.dumps([f"io.containerd.{name}" for name in unused])}
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{images.SANDBOX}"
        disable_apparmor = true
        restrict_oom_score_adj = true
        cni = {{ bin_dir = "{plugins}", conf_dir = "{WORK}/cni" }}
    """
    start("containerd", config=write("containerd.toml", config))
    wait_for("ctr", "version")
    images.load_all(binary)


def add_seccomp_profiles() -> None:
    """Puts the project's profile where the manual says, and one without io_uring beside it."""
    profiles = Path("/var/lib/kubelet/seccomp")
    profiles.mkdir(parents=True)
    shutil.copy(REPOSITORY / "tools/packaging/docker/seccomp.json", profiles / "generation.json")
    profile = json.loads((profiles / "generation.json").read_text())
    (rule,) = (rule for rule in profile["syscalls"] if "io_uring_setup" in rule["names"])
    rule.update(action="SCMP_ACT_ERRNO", errnoRet=errno.EPERM)
    (profiles / WITHOUT_IO_URING).write_text(json.dumps(profile))


def start_machine(dns_ttl_s: int) -> None:
    """Starts the kubelet, kube-proxy and DNS. None of them asks for more of the real machine than the caller has."""
    oom_score = int(Path("/proc/self/oom_score_adj").read_text())
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [DNS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "failCgroupV1": False,
        "failSwapOn": False,
        "protectKernelDefaults": True,
        "oomScoreAdj": oom_score,
        "makeIPTablesUtilChains": False,
        "localStorageCapacityIsolation": False,
        "evictionHard": {"memory.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        # How soon a changed secret reaches the pods.
        "syncFrequency": "10s",
    }
    labels = f"topology.kubernetes.io/zone={ZONE}"
    start("kubelet", kubeconfig=KUBECONFIG, config=write("kubelet.json", kubelet), node_ip=ADDRESS, node_labels=labels)
    proxy = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": KUBECONFIG},
        "mode": "nftables",
        "oomScoreAdj": oom_score,
        "conntrack": {"maxPerCore": 0},
    }
    start("kube-proxy", config=write("proxy.json", proxy))
    zone = ["kubernetes cluster.local {", f"kubeconfig {KUBECONFIG} test", f"ttl {dns_ttl_s}", "}"]
    corefile = [". {", f"bind {DNS}", "errors", *zone, f"cache {dns_ttl_s}", "}"]
    start("coredns", conf=write("Corefile", "\n".join(corefile)))


def add_volumes() -> None:
    """Adds a default storage class with local volumes, whose sizes nothing enforces."""
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    items: list[dict[str, Any]] = [storage_class]
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [MACHINE]}
    for number in range(VOLUMES):
        path = Path(f"/var/lib/volumes/{number}")
        path.mkdir(parents=True)
        spec = {
            "storageClassName": "local",
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Ti"},
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        }
        items.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"v{number}"}, "spec": spec})
    run("kubectl", "create", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


def start_all(binary: Path, dns_ttl_s: int) -> None:
    """Returns when pods can be scheduled, and Services have names."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith(("HELM_", "XDG_"))]:
        del os.environ[name]
    os.environ.update(HOME=str(WORK), KUBECONFIG=KUBECONFIG)
    make_network()
    start_api()
    start_runtime(binary)
    wait_for("kubectl", "get", "--raw=/readyz")
    alone = {"kubeconfig": KUBECONFIG, "leader_elect": "false", "secure_port": "0"}
    start("kube-controller-manager", **alone, flex_volume_plugin_dir="/var/lib/kubelet/volume-plugins")
    start("kube-scheduler", **alone)
    add_seccomp_profiles()
    start_machine(dns_ttl_s)
    add_volumes()
    wait_for("kubectl", "wait", "--for=condition=Ready", f"node/{MACHINE}")
    wait_for("kubectl", "get", "serviceaccount/default")
    wait_for("getent", "hosts", "kubernetes.default.svc.cluster.local")
