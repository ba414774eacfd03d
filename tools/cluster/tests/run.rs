//! The program as a process, on a cluster of its own, and the helpers of its library.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::{Mutex, PoisonError};

use generation_cluster_load::files::free_addresses;
use generation_cluster_load::observe::is_even;
use serde_json::{Value, json};

/// Twelve nodes in three zones, of which one joins and one leaves, with three replicas of each shard. One dies and comes back, then a
/// quarter of them, which takes some shards their majority until they are back.
const SCRIPT: &str = r#"
duration = "20s"

[cluster]
nodes = 11
shards = 16
zones = 3

[load]
rate = 100
connections = 1
keys = 500

[probe]
interval = "100ms"
timeout = "3s"

[[event]]
at = "1s"
add = 1

[[event]]
at = "2s"
kill = [2]

[[event]]
at = "6s"
start = "stopped"

[[event]]
at = "7s"
wait = "whole"

[[event]]
at = "8s"
kill_percent = 25

[[event]]
at = "11s"
start = "stopped"

[[event]]
at = "12s"
wait = "whole"

[[event]]
at = "13s"
reconnect = 10

[[event]]
at = "14s"
decommission = [5]
"#;

/// Three zones of one node: they are lost, hang, are drained and restarted, one after the other.
const ZONES: &str = r#"
duration = "30s"

[cluster]
nodes = 3
shards = 4
zones = 3

[load]
rate = 100
connections = 1
keys = 500

[probe]
interval = "100ms"
timeout = "3s"

[[event]]
at = "1s"
kill_zone = 2

[[event]]
at = "3s"
start = "stopped"

[[event]]
at = "3s"
wait = "whole"

[[event]]
at = "4s"
freeze = [1]
for = "2s"

[[event]]
at = "8s"
freeze_zone = 3
for = "2s"

[[event]]
at = "10s"
wait = "whole"

[[event]]
at = "11s"
drain = [1]

[[event]]
at = "11s"
resume = [1]

[[event]]
at = "12s"
rolling_restart = "100ms"

[[event]]
at = "20s"
read_hot = "500ms"
"#;

fn run(directory: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_generation-cluster-load"))
        .current_dir(directory)
        .args(arguments)
        .output()
        .unwrap()
}

/// Runs a script, and checks its exit code, its verdict and its account. Returns what was printed, the JSON and the page.
fn judge(script: &str, passes: bool) -> (String, Value, String) {
    /// One cluster at a time: what they are asked for has to be answered in time.
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    // Not in /tmp, which may be a file system that does not know O_DIRECT.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::write(directory.path().join("script.toml"), script).unwrap();
    let arguments = [
        "--script",
        "script.toml",
        "--data",
        "nodes",
        "--json",
        "report.json",
        "--html",
        "report.html",
    ];
    let output = run(directory.path(), &arguments);
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(i32::from(!passes)), "{text}\n{errors}");
    assert!(
        errors.contains("] starting ") && errors.contains("] stopping the nodes"),
        "{errors}"
    );
    let report: Value = serde_json::from_slice(&fs::read(directory.path().join("report.json")).unwrap()).unwrap();
    let page = fs::read_to_string(directory.path().join("report.html")).unwrap();
    assert_eq!(report["verdict"]["passed"], passes);
    for shown in [&*text, &page] {
        for warning in ["the machine is too small", "this tool started them"] {
            let is_warned = report["verdict"]["warnings"].to_string().contains(warning);
            assert_eq!(shown.contains(warning), is_warned, "{shown}");
        }
        let verdicts = ["PASSED", "FAILED", "Invalid run"].map(|word| shown.matches(word).count());
        assert_eq!(verdicts, [passes.into(), (!passes).into(), 0], "{shown}");
    }
    let count = |value: &Value| value.as_u64().unwrap();
    let failed = |part: &Value| part["failures"].as_object().unwrap().values().map(count).sum::<u64>();
    let load = &report["load"];
    if script.lines().any(|line| line == "rate = 0") {
        assert!(load.is_null(), "{load}");
    } else {
        assert_eq!(
            count(&load["sent"]) + count(&load["unsent"]),
            count(&load["completed"]) + failed(load)
        );
    }
    for shard in report["probes"].as_array().unwrap() {
        assert_eq!(count(&shard["sent"]), count(&shard["acknowledged"]) + failed(shard));
    }
    (text.into_owned(), report, page)
}

/// Runs a script to its end, which has to be a good one: nothing lost, service for every shard, and events that say what is `wanted`
/// of them. Returns what was printed and the page.
fn play(script: &str, shards: usize, wanted: &[&str]) -> (String, String) {
    let (text, report, page) = judge(script, true);
    assert_eq!(report["lost"], 0);
    let probes = report["probes"].as_array().unwrap();
    assert_eq!(probes.len(), shards);
    for shard in probes {
        assert!(shard["acknowledged"].as_u64().unwrap() > 30, "{shard}");
    }
    let events: Vec<&str> = report["events"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| event["text"].as_str().unwrap())
        .collect();
    assert_eq!(events.len(), wanted.len(), "{events:?}");
    for (event, wanted) in events.iter().zip(wanted) {
        assert!(event.starts_with(wanted), "{event}, not {wanted}");
    }
    (text, page)
}

#[test]
fn a_run_fails_when_its_load_is_refused_unless_its_script_allows_that() {
    let script = r#"
        duration = "4s"
        idle = "1s"
        cluster = { nodes = 1, shards = 1, replicas = 1, memory = "1MiB" }
        load = { rate = 50, reads = 0, keys = 1000000, value = 30000 }
        probe = { timeout = "10s" }
    "#;
    let (text, ..) = judge(script, false);
    assert!(text.starts_with("FAILED: failed<=1% is not met"), "{text}");
    let (text, report, _) = judge(&format!("{script}\nrequire = ['rate>0']"), true);
    assert!(
        report["load"]["failures"]
            .as_object()
            .is_some_and(|kinds| !kinds.is_empty()),
        "{text}"
    );
}

#[test]
fn probes_reuse_their_keys_and_lose_nothing() {
    let script = r#"
        duration = "8s"
        idle = "1s"
        require = ["probes.failed<=0"]
        cluster = { nodes = 1, shards = 1, replicas = 1, durability = "memory" }
        load = { rate = 20, threads = 2, distribution = "sequential" }
        probe = { interval = "5ms", timeout = "10s" }
    "#;
    play(script, 1, &[]);
}

#[test]
fn the_shards_of_splits_are_probed_even_if_the_run_ends_with_the_last() {
    let script = r#"
        duration = "2s"
        idle = "1s"
        require = []
        cluster = { nodes = 1, shards = 1, replicas = 1 }
        load = { rate = 10, connections = 1 }
        probe = { interval = "100ms", timeout = "10s" }
        event = [{ at = "1s", split = 2 }, { at = "1900ms", split = 4 }]
    "#;
    let (_, report, _) = judge(script, true);
    let probes = report["probes"].as_array().unwrap();
    assert_eq!((probes.len(), &report["lost"]), (4, &Value::from(0)));
    assert!(probes.iter().all(|shard| shard["acknowledged"] != 0), "{probes:?}");
}

#[test]
fn nothing_acknowledged_is_lost_while_nodes_die_and_restart() {
    let wanted = [
        "[12] joined",
        "killed [2]",
        "started [2], now serving",
        "every shard has",
        "killed [",
        "started [",
        "every shard has",
        "10 of 10 clients",
        "decommissioned [5]",
    ];
    let (text, page) = play(SCRIPT, 16, &wanted);
    for wanted in [
        "full map after",
        "write outage after a kill",
        "acknowledged writes lost",
    ] {
        assert!(text.contains(wanted), "{text}");
    }
    assert!(page.contains("<svg") && page.contains("Outages, all shards") && !page.contains("<script"));
}

/// No shard has a majority after the kill, and the freeze keeps the nodes down for a second even if the events are late.
#[test]
fn a_kill_is_reported_with_the_outage_of_each_shard() {
    let script = r#"
        duration = "4s"
        idle = "1s"
        require = []
        cluster = { nodes = 3, shards = 2 }
        load = { rate = 10, connections = 1 }
        probe = { interval = "100ms", timeout = "10s" }
        event = [{ at = "1s", kill = [2, 3] }, { at = "1s", freeze = [1], for = "1s" }, { at = "1s", start = "stopped" }]
    "#;
    let (text, report, _) = judge(script, true);
    assert_eq!(report["interrupted"]["times"], 2, "{text}");
    assert!(text.contains("over 2 interrupted shards"), "{text}");
}

/// The whole run is shorter than five intervals.
#[test]
fn a_kill_is_reported_although_no_outage_is_long_enough_for_the_probes() {
    let script = r#"
        duration = "2s"
        idle = "1s"
        require = []
        cluster = { nodes = 3, shards = 1 }
        load = { rate = 10, connections = 1 }
        probe = { interval = "1s", timeout = "2s" }
        event = [{ at = "1500ms", kill = [2] }]
    "#;
    let (text, report, _) = judge(script, true);
    assert!(report["interrupted"].is_null(), "{text}");
    let row = text.lines().find(|line| line.contains("write outage after a kill"));
    assert!(
        row.is_some_and(|row| row.ends_with("none of 5000 ms or more")),
        "{text}"
    );
    assert_eq!(report["left_stopped"], json!([2]));
    assert!(text.contains("\nwarning: the nodes [2] did not run"), "{text}");
}

/// The kill ends the run, so hardly a probe fails.
#[test]
fn a_run_fails_if_shards_serve_again_only_because_the_tool_starts_their_nodes() {
    let script = r#"
        duration = "1s"
        idle = "1s"
        require = []
        cluster = { nodes = 3, shards = 2 }
        load = { rate = 10, connections = 1 }
        probe = { interval = "100ms", timeout = "2s" }
        event = [{ at = "900ms", kill = [1, 2] }]
    "#;
    let (text, report, _) = judge(script, false);
    assert_eq!(report["unserved"], json!([0, 1]), "{text}");
    assert_eq!(report["lost"], 0);
    for wanted in [
        "the shards [0, 1] did not recover",
        "not by itself",
        "started the nodes [1, 2]",
    ] {
        assert!(text.contains(wanted), "{text}");
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_all_of_the_first_nodes_leave() {
    let script = r#"
        duration = "8s"
        cluster = { nodes = 3, shards = 3 }
        load = { rate = 100, connections = 1, keys = 500 }
        probe = { interval = "100ms", timeout = "3s" }
        event = [{ at = "1s", add = 3 }, { at = "2s", decommission = [1, 2, 3] }]
    "#;
    play(script, 3, &["[4, 5, 6] joined", "decommissioned [1, 2, 3]"]);
}

#[test]
fn nothing_acknowledged_is_lost_while_zones_fail_and_nodes_are_serviced() {
    let wanted = [
        "killed [2], zone 2",
        "started [2], now serving",
        "every shard has",
        "froze [1]",
        "froze [3]",
        "every shard has",
        "drain [1]: done",
        "resume [1]: done",
        "restarted [1, 2, 3] in turn",
        "one shard served",
    ];
    let (text, _) = play(ZONES, 4, &wanted);
    assert!(!text.contains("had to be killed"), "{text}");
}

#[test]
fn a_script_is_checked_before_anything_is_started() {
    let directory = tempfile::tempdir().unwrap();
    let printed = run(directory.path(), &["--print-script"]);
    fs::write(directory.path().join("printed.toml"), &printed.stdout).unwrap();
    let good = run(directory.path(), &["--script", "printed.toml", "--check"]);
    assert_eq!(good.status.code(), Some(0), "{good:?}");
    fs::write(
        directory.path().join("bad.toml"),
        "[[event]]\nat = \"1s\"\nkill = [9]\n",
    )
    .unwrap();
    for (script, wanted) in [("bad.toml", "there is no node 9"), ("none.toml", "none.toml")] {
        let refused = run(directory.path(), &["--script", script]);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        let errors = String::from_utf8_lossy(&refused.stderr);
        assert!(errors.contains(wanted), "{errors}");
    }
}

#[test]
fn a_trace_is_sized_without_a_server() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let accesses: Vec<_> = (0..400).map(|at| format!("user-{},1000", at % 40)).collect();
    fs::write(path("loop.csv"), format!("key,size\n{}\n", accesses.join("\n"))).unwrap();
    fs::write(path("writes.csv"), "op,key\nset,a\nset,a\n").unwrap();
    let size = |words: &str| run(directory.path(), &words.split(' ').collect::<Vec<_>>());
    let output = size("size loop.csv --budgets 1MiB,20KiB --hits 90% --json size.json --html size.html");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let report: Value = serde_json::from_slice(&fs::read(path("size.json")).unwrap()).unwrap();
    let bytes = 40 * generation_engine::cost(16, 1_000);
    let wanted = json!({"bytes": bytes, "entries": 40, "reads": 400, "hits": 360});
    assert_eq!(report["working_set"], wanted);
    let lru = &report["curves"][0];
    assert_eq!(
        [0, 1].map(|at| lru["points"][at]["hit_ratio"].to_string()),
        ["0.0", "0.9"]
    );
    assert_eq!(lru["needed_bytes"], bytes);
    let page = fs::read_to_string(path("size.html")).unwrap();
    assert!(page.contains("<svg") && page.contains("512 KiB"), "{page}");
    for shown in [&*String::from_utf8_lossy(&output.stdout), &page] {
        assert!(
            shown.contains("hits with s3-fifo") && shown.contains("in 40 entries"),
            "{shown}"
        );
    }
    for (words, cause) in [
        ("size none.csv", "none.csv"),
        ("size writes.csv", "no reads"),
        ("size loop.csv --budgets 0", "above 0"),
        ("size loop.csv --hits 0.9", "such as 90%"),
    ] {
        let refused = size(words);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains(cause), "{refused:?}");
    }
}

#[test]
fn free_addresses_differ() {
    let mut addresses = free_addresses(100).unwrap();
    addresses.sort_unstable();
    addresses.dedup();
    assert_eq!(addresses.len(), 100);
}

#[test]
fn leaders_are_even_when_no_node_could_give_one_to_another() {
    let led = |counts: &[u64]| (1..).zip(counts.iter().copied()).collect::<BTreeMap<u64, u64>>();
    assert!(is_even(&led(&[4, 3, 3, 3, 3])));
    assert!(!is_even(&led(&[5, 3, 3, 3, 2])));
    assert!(!is_even(&led(&[])));
}

#[test]
fn a_closed_output_is_no_failure() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_generation-cluster-load"));
    command.arg("--print-script").stdout(std::io::pipe().unwrap().1);
    assert_eq!(command.status().unwrap().code(), Some(0));
}

#[test]
fn a_cache_heals_by_itself_and_serves_no_stale_value() {
    let script = r#"
        duration = "25s"
        require = []
        event = [{ at = "4s", kill = [2] }, { at = "10s", start = "stopped" }, { at = "15s", rolling_restart = "1s" }, { at = "20s", add = 1 }]
        cluster = { nodes = 3, shards = 4, replicas = 1, replace_after = "1s", durability = "cache", policy = "s3-fifo" }
        load = { rate = 10, connections = 1 }
        probe = { interval = "100ms", timeout = "3s" }
        cache_aside = { rate = 300, keys = 50, changes = 5 }
    "#;
    let (text, report, page) = judge(script, true);
    let traffic = &report["cache_aside"];
    assert!(traffic["invalidations"].as_u64().unwrap() > 0, "{traffic}");
    let seconds = traffic["by_second"].as_array().unwrap();
    let sum = |count: &str| seconds.iter().map(|reads| reads[count].as_u64().unwrap()).sum::<u64>();
    assert!(sum("hits") > sum("misses") && sum("misses") > 0, "{traffic}");
    for shown in [text, page] {
        assert!(shown.contains("0 stale reads") && shown.contains('█'), "{shown}");
    }
}

#[test]
fn no_event_is_injected_into_an_attached_cluster() {
    let output = run(
        Path::new(env!("CARGO_MANIFEST_DIR")),
        &["--attach", "none.toml", "--script", "failover.toml"],
    );
    assert_eq!(output.status.code(), Some(2));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("injects nothing"),
        "{output:?}"
    );
}

/// A local shell stands in for ssh, and the server is a program that fails. tests/end-to-end/load-over-ssh has the real ones.
#[test]
fn a_hosts_directory_stays_text_and_is_left_empty_after_a_failure() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = directory.path().join("it's \"$a\"; `true` *");
    fs::create_dir(&disk).unwrap();
    let hosts = format!(
        r#"command = ['sh', '-c', 'printf welcome; eval "$1"']
        timeout = '10m'
        node = [{{ name = 'one', address = '127.0.0.1', directory = {} }}]"#,
        Value::from(disk.to_str())
    );
    fs::write(directory.path().join("hosts.toml"), hosts).unwrap();
    let output = run(
        directory.path(),
        &["--hosts", "hosts.toml", "--generation-bin", "/bin/false"],
    );
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    // Certificates are made after the host has received both programs and found ports.
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("certs ca"),
        "{output:?}"
    );
    assert_eq!(fs::read_dir(disk).unwrap().count(), 0);
}

#[test]
fn a_machine_with_too_few_cpus_is_named_before_any_node_starts() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("large.toml"),
        "cluster = { nodes = 64, cores = 64 }",
    )
    .unwrap();
    let output = run(
        directory.path(),
        &["--script", "large.toml", "--generation-bin", "/bin/false"],
    );
    let errors = String::from_utf8_lossy(&output.stderr);
    let (before, _) = errors.split_once("starting 64 nodes").expect(&errors);
    assert!(
        before.contains("too small") && before.contains("for 4096 cores"),
        "{errors}"
    );
}

#[test]
fn a_full_store_grows_from_three_nodes_to_nine_by_itself() {
    let (text, ..) = judge(include_str!("../grow.toml"), true);
    assert!(text.contains("grew to 9 nodes"), "{text}");
}

#[test]
fn a_full_cache_grows_from_three_nodes_to_nine_by_itself() {
    let (text, ..) = judge(include_str!("../grow-cache.toml"), true);
    assert!(text.contains("grew to 9 nodes"), "{text}");
}

/// Its bound on pauses needs a machine that is not busy.
#[test]
#[ignore = "tests/run autoscale"]
fn a_cache_follows_an_autoscaler_without_an_outage_or_a_loss() {
    let (text, ..) = judge(include_str!("../autoscale.toml"), true);
    assert!(
        text.contains("replaced [8, 9, 10, 11, 12] by [13, 14, 15, 16, 17]: 0 of"),
        "{text}"
    );
}

#[test]
#[ignore = "tests/run autoscale"]
fn a_full_cache_loses_nothing_when_an_autoscaler_takes_a_scale_out_back() {
    let (text, ..) = judge(include_str!("../take-back.toml"), true);
    assert!(text.contains("took back [4, 5, 6]: 0 of"), "{text}");
}
