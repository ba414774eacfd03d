//! What a node says of its configuration, its certificates and its machine.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use generation_host::config::gossip_port;
use serde_json::{Value, json};

use super::{BINARY, HANG, Site, outcome, wait_until};

const SERVE: &str = "serve --config prod/node-1/node.toml";

/// Asserts that the check and a start fail alike.
fn both_refuse(site: &Site, variables: &[(&str, &str)], code: i32, wanted: &str) {
    let run = |words: &str| outcome(&site.command(words).envs(variables.iter().copied()).output().unwrap());
    let (found, checked) = run(&format!("{SERVE} --check-config"));
    assert!(
        found == code && checked.contains(wanted),
        "{wanted}: exit code {found}: {checked}"
    );
    let (found, started) = run(SERVE);
    assert_eq!((found, started.lines().last()), (code, checked.lines().last()));
}

/// `generation WORDS` after a shell script, in a mount namespace of its own. `None` where there are no such namespaces.
fn confined(site: &Site, script: &str, words: &str) -> Option<Command> {
    let is_possible = Command::new("unshare")
        .args(["-rm", "true"])
        .status()
        .is_ok_and(|status| status.success());
    if !is_possible {
        generation_testkit::skip("mount namespaces are not permitted");
        return None;
    }
    let mut command = Command::new("unshare");
    command.args(["-rm", "sh", "-ec", &format!("{script}\nexec \"$0\" {words}"), BINARY]);
    command.current_dir(site.path(""));
    Some(command)
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let site = Site::new(1, "");
    let mut command = site.command(&format!("{SERVE} --print-config --json --cores 3"));
    command
        .env("GENERATION_CORES", "2")
        .env("GENERATION_MEMORY_BUDGET", "32MiB");
    let printed: Value = serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
    assert_eq!(printed["cores"], json!({ "value": 3, "source": "--cores" }));
    assert_eq!(
        printed["memory.budget"],
        json!({ "value": "32MiB", "source": "GENERATION_MEMORY_BUDGET" })
    );
    assert_eq!(printed["listen"]["source"], "prod/node-1/node.toml:4");
    assert_eq!(printed["limits.drain"], json!({ "value": "1s", "source": null }));
    fs::write(
        site.path("prod/node-1/printed.toml"),
        site.ok(&format!("{SERVE} --print-config")),
    )
    .unwrap();
    site.ok("serve --config prod/node-1/printed.toml --check-config");
}

#[test]
fn the_check_agrees_with_a_start_and_changes_nothing() {
    let site = Site::new(1, "");
    site.ok(&format!("{SERVE} --check-config"));
    assert!(!site.path("prod/node-1/data").exists());

    let notifications = UnixDatagram::bind(site.path("notify")).unwrap();
    notifications.set_read_timeout(Some(HANG)).unwrap();
    let node = site.launch(site.command(SERVE).env("NOTIFY_SOCKET", site.path("notify")), "log");
    let mut message = [0; 64];
    let mut len = notifications.recv(&mut message).unwrap();
    // A slow start reports its progress first.
    while message.starts_with(b"STATUS=") {
        len = notifications.recv(&mut message).unwrap();
    }
    assert!(message[..len].starts_with(b"READY=1"));
    site.ok("cluster init --join-seeds --wait 1m");
    for key in 0..8 {
        site.ok(&format!("kv put {key} value --timeout 1m"));
    }
    assert!(
        site.ok(&format!("{SERVE} --check-config"))
            .contains("is serving from the data directory")
    );
    drop(node);
    wait_until("the directory is free", || {
        !site.ok(&format!("{SERVE} --check-config")).contains("is serving")
    });

    assert!(
        site.ok(&format!("{SERVE} --check-config --cores 2"))
            .contains("memory: at most")
    );
    for (name, value, wanted) in [
        ("GENERATION_DURABILITY", "memory", "GENERATION_DURABILITY: durability: "),
        ("GENERATION_CLUSTER_ID", &"1".repeat(32), "the journal belongs to"),
        ("GENERATION_SHARDS", "4", "of 2 shards"),
        ("GENERATION_DATA_DIR", "node.toml/data", "data_dir: "),
        ("GENERATION_TLS_KEY", "missing.key", "tls.key: "),
        ("GENERATION_GOSSIP_KEY_FILE", "ca.pem", "gossip.key_file: "),
        ("GENERATION_LIMITS_DRAIN", "1h", "limits.drain: "),
        ("GENERATION_LOG_FILTER", "==", "log.filter: "),
        (
            "GENERATION_MONITORING_OTLP_ENDPOINT",
            "collector",
            "monitoring.otlp_endpoint: ",
        ),
    ] {
        both_refuse(&site, &[(name, value)], 2, wanted);
    }
    let port = site.ports[0];
    for (port, wanted) in [(port, "node.toml:4: listen: "), (gossip_port(port), "gossip.listen: ")] {
        let _taken = UdpSocket::bind(("127.0.0.1", port)).unwrap();
        both_refuse(&site, &[], 2, wanted);
    }
    let taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    both_refuse(&site, &[], 2, "http.listen: ");
    drop(taken);

    let segment = site.path("prod/node-1/data/core-0/journal/segment-00000000");
    let file = fs::File::options().write(true).open(segment).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xa5; 4096], 4096).unwrap();
    both_refuse(&site, &[], 7, "generation repair");
}

#[test]
fn the_end_of_a_certificate_is_announced_until_it_is_renewed() {
    const WARNING: &str = "the node certificate expires in 19 days";
    let site = Site::new(1, "--days 20");
    site.ok("certs node 1 --days 3 --ca prod/ca --out prod/redis");
    let mut serve = site.command(SERVE);
    serve.env("GENERATION_REDIS_LISTEN", "127.0.0.1:0");
    serve
        .env("GENERATION_REDIS_CERTIFICATE", "../redis/node-1.pem")
        .env("GENERATION_REDIS_KEY", "../redis/node-1.key");
    let node = site.launch(&mut serve, "log");
    assert!(site.ok("status").contains("`redis.certificate` expires in"));
    wait_until("the log warns", || {
        site.read("log").contains("the node certificate expires in")
    });
    // Within the first second, 20 days are left.
    wait_until("the status warns", || site.ok("status").contains(WARNING));
    assert!(site.ok("status").contains("the client certificate expires in"));
    assert!(site.ok(&format!("{SERVE} --check-config")).contains(WARNING));
    site.ok("certs renew prod");
    wait_until("the warning is gone", || !site.ok("status").contains("certificate"));
    drop(node);
}

#[test]
fn a_short_resource_is_named_with_its_remedy() {
    let site = Site::new(1, "");
    let mut limited = Command::new("sh");
    limited.args(["-c", &format!("ulimit -n 20 && exec \"$0\" {SERVE}"), BINARY]);
    let (code, text) = outcome(&limited.current_dir(site.path("")).output().unwrap());
    assert!(code == 2 && text.contains("LimitNOFILE"), "{text}");

    let mut check = site.command(&format!("{SERVE} --check-config"));
    let (code, text) = outcome(&check.env("GENERATION_NETWORK_SOCKET_BUFFER", "1GiB").output().unwrap());
    assert!(code == 0 && text.contains("net.core.rmem_max=1073741824"), "{text}");

    for flag in ["--check-config", ""] {
        let mount = "mkdir -p small; mount -t tmpfs -o size=1m none small";
        let Some(mut command) = confined(&site, mount, &format!("{SERVE} --data-dir small {flag}")) else {
            return;
        };
        let (code, text) = outcome(&command.output().unwrap());
        assert!(
            code == 2 && text.contains("data_dir: ") && text.contains("the disk is full"),
            "{text}"
        );
    }
}

/// A node of four cores that may lock `limit_kib`. `options` are those of `setpriv`.
fn with_locked_memory(site: &Site, limit_kib: u32, options: &str, backend: &str) -> Command {
    // The limit does not bind a process that has the capability.
    let without = if rustix::process::geteuid().is_root() {
        format!("setpriv --bounding-set -ipc_lock --inh-caps -ipc_lock {options}")
    } else {
        String::new()
    };
    let script = format!("ulimit -l {limit_kib} && exec {without} \"$0\" {SERVE} --cores 4");
    let mut limited = Command::new("sh");
    limited.args(["-c", &script, BINARY]);
    limited.env("GENERATION_IO_BACKEND", backend).current_dir(site.path(""));
    limited
}

/// Some kernels count every ring against the limit, so that four cores cannot fit. Only that refusal may keep the node from io_uring.
#[test]
fn the_node_asks_no_more_locked_memory_for_several_cores_than_for_one() {
    if !crate::backends::has_io_uring() {
        return;
    }
    let site = Site::new(1, "");
    let log = site
        .launch(&mut with_locked_memory(&site, 512, "", "auto"), "log")
        .errors();
    let backend = log.lines().find_map(|line| line.split_once("I/O backend: ")).unwrap().1;
    let is_refused_by_kernel = backend.contains("(os error 12)") && backend.contains("ulimit -l");
    assert!(backend.starts_with("io_uring") || is_refused_by_kernel, "{backend}");
}

#[test]
fn the_locked_memory_that_the_manual_names_for_each_core_suffices() {
    if !crate::backends::has_io_uring() {
        return;
    }
    // The kernel adds up the locked memory of all processes with one real user id, which would include the nodes of other tests.
    let user = format!("--ruid={}", 1_000_000 + std::process::id());
    let probe = Command::new("setpriv").args([&user, "true"]).output();
    if !rustix::process::geteuid().is_root() || !probe.is_ok_and(|probe| probe.status.success()) {
        generation_testkit::skip("only root can give a node a user id of its own");
        return;
    }
    let site = Site::new(1, "");
    site.launch(&mut with_locked_memory(&site, 4 * 384, &user, "io_uring"), "log");
}

#[test]
fn a_file_system_without_fallocate_serves() {
    let site = Site::new(1, "--set limits.max_value=64KiB --set journal.segment=2MiB");
    let mount = "mkdir ram; mount -t ramfs none ram; if fallocate -l 4096 ram/probe; then exit 1; fi";
    let Some(mut command) = confined(&site, mount, &format!("{SERVE} --data-dir ram")) else {
        return;
    };
    // This file system reports no free space, so only the start is asserted.
    let node = site.launch(&mut command, "log");
    let segment = format!(
        "/proc/{}/cwd/ram/core-0/journal/segment-00000000",
        node.pid().as_raw_nonzero()
    );
    let metadata = fs::metadata(segment).unwrap();
    assert_eq!(metadata.len(), 2 << 20);
}

#[test]
fn the_limits_of_the_control_group_count() {
    // Plain files stand in for both versions of the hierarchy, at this process's place in it.
    const GROUP: &str = r#"
        mount -t tmpfs none /sys/fs/cgroup
        place() { d=/sys/fs/cgroup$2$(sed -nE "s/^[0-9]+:$1://p" /proc/self/cgroup); mkdir -p "$d"; }
        place '' ''; echo 8388608 >"$d/memory.max"; echo '100000 100000' >"$d/cpu.max"; : >"$d/cgroup.controllers"
        place memory /memory; echo 8388608 >"$d/memory.limit_in_bytes"
        place 'cpu(,cpuacct)?' /cpu; echo 100000 | tee "$d/cpu.cfs_quota_us" >"$d/cpu.cfs_period_us"
    "#;
    let site = Site::new(1, "");
    let Some(mut command) = confined(&site, GROUP, &format!("{SERVE} --check-config")) else {
        return;
    };
    let (code, text) = outcome(&command.output().unwrap());
    assert!(
        code == 2 && text.contains("memory.budget: ") && text.contains("has 8.0 MiB"),
        "{text}"
    );

    let config = site
        .read("prod/node-1/node.toml")
        .replace("cores = 1\n", "")
        .replace("pin = false\n", "");
    fs::write(site.path("prod/node-1/node.toml"), config).unwrap();
    let _node = site.launch(
        &mut confined(&site, GROUP, &format!("{SERVE} --memory 4MiB")).unwrap(),
        "log",
    );
    assert!(site.ok("status").contains(" 1 cores"));
    assert!(site.read("log").contains("this machine or container has 8.0 MiB"));
}
