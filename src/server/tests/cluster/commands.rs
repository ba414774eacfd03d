//! What the commands say and promise: progress, exit codes, removed nodes, lost keys, and the end of a locked command.

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use generation_testkit::{Process, scratch_directory, skip};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::processes::{Cluster, wait_until};
use crate::site::{Site, free_ports};

/// A directory in which `generation setup` has written the cluster `prod`.
pub(crate) fn set_up(hosts: &[String]) -> Site {
    let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
    site.run(&format!(
        "setup --cluster prod --no-redis --memory 64MiB --set data_dir=data --set cores=1 --set pin=false --set shards=3 \
         --set journal.segment=4MiB --set limits.max_value=16KiB {}",
        hosts.join(" ")
    ));
    site
}

pub(crate) fn hosts<const N: usize>() -> [String; N] {
    free_ports().map(|port| format!("127.0.0.1:{port}"))
}

pub(crate) fn serve(site: &Site, id: u64) -> Process {
    let mut command = site.command(&format!("serve --config prod/node-{id}/node.toml"));
    site.launch(&mut command, &format!("{id}.log"))
}

/// Runs a command until it succeeds, as after a change of files that the nodes notice by themselves.
pub(crate) fn eventually(site: &Site, line: &str) {
    wait_until(line, || site.output(line).status.success());
}

#[test]
fn a_removed_first_seed_leads_to_the_members_and_exit_codes_say_what_may_have_changed() {
    let hosts = hosts::<4>();
    let site = set_up(&hosts[..3]);
    let mut nodes: Vec<Process> = (1..=3).map(|id| serve(&site, id)).collect();
    let start = Instant::now();
    let init = site.output("cluster init --join-seeds --wait 2m --timeout 1m");
    assert!(init.status.success(), "{init:?}");
    let progress = String::from_utf8(init.stderr).unwrap();
    let lines = progress.matches("in progress: ").count() as u64;
    assert!(lines <= 1 + start.elapsed().as_secs() / 30, "{progress}");
    // Three shards do not divide it.
    assert!(site.read("1.log").contains("has a memory budget of 64MiB"));

    let only_first = site.read("prod/admin/client.toml").replace(&hosts[1], &hosts[0]);
    fs::write(
        site.path("prod/admin/first.toml"),
        only_first.replace(&hosts[2], &hosts[0]),
    )
    .unwrap();
    site.run(&format!("setup --cluster prod --add {}", hosts[3]));
    for holder in ["admin", "client"] {
        let config = site.read(&format!("prod/{holder}/client.toml"));
        assert!(hosts.iter().all(|host| config.contains(host)), "{config}");
    }
    nodes.push(serve(&site, 4));
    // The first node has joined when the second turns out to be missing.
    let [missing] = self::hosts();
    let partial = site.refusal(&format!("cluster join {} {missing} --timeout 1m", hosts[3]), 6);
    assert!(partial.contains("the change has begun"), "{partial}");
    site.run("cluster rebalance --wait 2m --timeout 1m");
    let waited = site.refusal("cluster decommission 1 --wait 1ms --timeout 1m --json", 6);
    assert!(waited.contains(r#""state":"in_doubt""#), "{waited}");
    site.run("cluster decommission 1 --wait 2m --timeout 1m");

    wait_until("node 1 to learn of its removal", || {
        site.read("1.log").contains("node 1 was removed from the cluster")
    });
    let first = "--config prod/admin/first.toml --timeout 1m";
    site.run(&format!("cluster config set replace_after 5m {first}"));
    let status: Value = serde_json::from_str(&site.run(&format!("status --json {first}"))).unwrap();
    let ids = status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["id"].as_u64());
    assert!(ids.eq([2, 3, 4].map(Some)), "{status}");
    assert!(
        site.run("cluster init --join-seeds --timeout 1m")
            .contains("has 3 nodes")
    );
    site.run("cluster can-stop 2 --wait 2m --config prod/client/client.toml");

    nodes.truncate(2);
    let unsent = site.refusal("cluster config set replace_after 9m --timeout 2s", 5);
    assert!(!unsent.contains("may have taken effect"), "{unsent}");
    nodes.truncate(1);
    let alone = site.refusal(&format!("status {first}"), 5);
    assert!(alone.contains("was removed from the cluster"), "{alone}");
}

/// The procedures of docs/security.md, on a running node.
#[test]
fn a_cluster_outlives_the_keys_of_its_administrator_and_of_its_ca() {
    let site = set_up(&hosts::<1>());
    let _node = serve(&site, 1);
    site.run("cluster init --join-seeds --wait 2m --timeout 1m");
    site.run("kv put greeting hello --timeout 1m");

    // Somebody else has the administrator's key.
    fs::create_dir(site.path("thief")).unwrap();
    for file in ["client.toml", "ca.pem", "admin.pem", "admin.key"] {
        fs::copy(
            site.path(&format!("prod/admin/{file}")),
            site.path(&format!("thief/{file}")),
        )
        .unwrap();
    }
    fs::remove_file(site.path("prod/admin/admin.key")).unwrap();
    site.run("certs renew prod/admin/admin.pem --new-key");
    site.run("access revoke --certificate thief/admin.pem --timeout 1m");
    wait_until("the revocation", || {
        !site.output("status --config thief/client.toml").status.success()
    });
    site.run("cluster config set replace_after 5m --timeout 1m");

    // Both keys are gone at once.
    for key in ["prod/ca/ca.key", "prod/admin/admin.key"] {
        fs::remove_file(site.path(key)).unwrap();
    }
    assert!(site.refusal("certs rotate-ca prod", 2).contains("--lost-key"));
    site.run("certs rotate-ca prod --lost-key");
    eventually(&site, "kv get greeting --config prod/client/client.toml");
    site.run("certs renew prod --new-key");
    eventually(&site, "cluster config set replace_after 6m");
    site.run("certs rotate-ca prod --finish");
    assert_eq!(site.read("prod/node-1/ca.pem").matches("BEGIN").count(), 1);
    eventually(&site, "cluster config set replace_after 7m");
    eventually(&site, "kv get greeting --config prod/client/client.toml");
    site.run("setup --cluster prod --add 127.0.0.1:9");
}

#[test]
fn setup_names_the_memory_that_a_node_may_take() {
    let site = Site::in_directory(scratch_directory(), "");
    let [host] = hosts();
    let steps = site.run(&format!(
        "setup --memory 64MiB --set cores=1 --set data_dir=data {host}"
    ));
    let (_, bound) = steps.split_once("A node takes at most ").unwrap();
    let (bound, _) = bound.split_once(" with 1 core.").unwrap();
    let checked = site.run("serve --config generation/node-1/node.toml --check-config");
    assert!(checked.contains(bound), "{steps}{checked}");
    assert!(site.run("setup --cluster any db1").contains("with 16 cores"));
}

#[test]
fn a_ca_with_a_name_constraint_on_uris_is_refused_with_the_reason() {
    let site = Site::in_directory(scratch_directory(), "");
    for options in [
        "-subj /CN=root -keyout root.key -out root.pem -addext nameConstraints=critical,permitted;URI:prod",
        "-subj /CN=node -keyout node.key -out node.pem -CA root.pem -CAkey root.key -addext basicConstraints=CA:FALSE \
         -addext subjectAltName=URI:generation://prod/node/1",
    ] {
        let line = format!("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc {options}");
        let mut openssl = Command::new("openssl");
        let Ok(made) = openssl
            .current_dir(site.path(""))
            .args(line.split_whitespace())
            .output()
        else {
            return skip("openssl is not installed");
        };
        assert!(made.status.success(), "{made:?}");
    }
    let config = "[tls]\nca = \"root.pem\"\ncertificate = \"node.pem\"\nkey = \"node.key\"\n";
    fs::write(site.path("node.toml"), config).unwrap();
    let message = site.refusal("serve --config node.toml --check-config", 2);
    assert!(message.contains("name constraints on URIs"), "{message}");
}

#[test]
fn a_command_that_ignores_sigterm_is_dead_before_its_lock_can_expire() {
    const TTL: Duration = Duration::from_secs(4);
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "1"]);
    // The loop is in a session of its own, which a signal to the command's group misses.
    let script = "trap '' TERM; setsid sh -c 'while echo >>ticks; do sleep 0.05; done' & wait";
    let mut command = cluster.command();
    command
        .env("GENERATION_CONFIG", cluster.config())
        .args("lock job --ttl 4s --kill-after 1h -- sh -c".split(' '))
        .arg(script)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let mut holder = command.spawn().unwrap();
    let ticks = cluster.directory().join("ticks");
    wait_until("the command", || ticks.exists());
    kill_process(cluster.pid(1), Signal::STOP).unwrap();
    let latest_expiry = SystemTime::now() + TTL;
    wait_until("the holder's end", || holder.try_wait().unwrap().is_some());
    kill_process(cluster.pid(1), Signal::CONT).unwrap();
    // This also waits for every process that shares its standard output.
    assert_eq!(holder.wait_with_output().unwrap().status.code(), Some(6));
    assert!(fs::metadata(ticks).unwrap().modified().unwrap() < latest_expiry);
}
