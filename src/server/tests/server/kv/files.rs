//! Import and export.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::Path;

use super::node::{Node, Run, finish, generation, numbered, read_some, wait_until};

const AIRPORTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/airports.ndjson");

/// The lines of a file, in order.
fn sorted_lines(path: &Path) -> Vec<String> {
    let mut lines: Vec<_> = fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn real_data_goes_in_and_comes_out_the_same() {
    let node = Node::start(&[]);
    let summary = node.json(&["import", AIRPORTS]);
    assert_eq!((&summary["imported"], &summary["bad_lines"]), (&7884.into(), &0.into()));
    let again = node.json(&["import", AIRPORTS, "--exactly-once"]);
    assert_eq!((&again["imported"], &again["in_doubt"]), (&7884.into(), &0.into()));
    let heathrow: serde_json::Value = serde_json::from_slice(&node.kv(&["get", "airport:LHR"]).stdout).unwrap();
    assert_eq!(
        heathrow["country"], "GB",
        "JSON that is no string is stored as it is written"
    );

    let first = node.directory().join("all.ndjson");
    let second = node.directory().join("again.ndjson");
    let summary = node.json(&["export", first.to_str().unwrap()]);
    assert_eq!(summary["exported"], 7884);
    assert!(!first.with_extension("ndjson.partial").exists());
    let exported: BTreeMap<String, String> = sorted_lines(&first)
        .iter()
        .map(|line| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            (
                line["key"].as_str().unwrap().to_owned(),
                line["value"].as_str().unwrap().to_owned(),
            )
        })
        .collect();
    for line in fs::read_to_string(AIRPORTS).unwrap().lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        let value: serde_json::Value = serde_json::from_str(&exported[line["key"].as_str().unwrap()]).unwrap();
        assert_eq!(value, line["value"]);
    }

    // Into another node by CSV, and out again.
    let other = Node::start(&["--cores", "2"]);
    let csv = node.directory().join("all.csv");
    assert_eq!(node.kv(&["export", csv.to_str().unwrap()]).code, 0);
    assert!(
        fs::read_to_string(&csv)
            .unwrap()
            .starts_with("key,key_b64,value,value_b64,ttl_ms,expires_at_ms\n")
    );
    assert_eq!(other.json(&["import", csv.to_str().unwrap()])["imported"], 7884);
    assert_eq!(other.kv(&["export", second.to_str().unwrap()]).code, 0);
    assert!(sorted_lines(&first) == sorted_lines(&second), "the same set");
}

#[test]
fn bytes_and_times_to_live_survive_a_file() {
    let node = Node::start(&[]);
    let bytes: Vec<u8> = (0..=255).collect();
    node.kv_with_input(&["put", "bytes", "-"], &bytes);
    node.kv(&["put", "--key-b64", "/wA=", ""]);
    node.kv(&["put", "short", "x", "--ttl", "1h"]);
    node.kv(&["put", "=formula", "=1+1"]);
    node.kv(&["put", "lines", "a,\"b\"\r\n'c'\t"]);
    for file in ["odd.ndjson", "odd.csv"] {
        assert_eq!(node.kv(&["export", file]).code, 0);
        let other = Node::start(&[]);
        let path = node.directory().join(file);
        let run = other.kv(&["import", path.to_str().unwrap()]);
        assert_eq!(run.code, 0, "{run:?}");
        assert!(other.kv(&["get", "bytes"]).stdout == bytes);
        assert_eq!(other.json(&["get", "--key-b64", "/wA="])["found"], true);
        assert_eq!(other.kv(&["get", "=formula"]).text(), "=1+1");
        assert_eq!(other.kv(&["get", "lines"]).text(), "a,\"b\"\r\n'c'\t");
        let left = other.json(&["get", "short"])["ttl_ms"].as_u64().unwrap();
        assert!((3_000_000..=3_600_000).contains(&left), "{left}");
    }
    let csv = fs::read_to_string(node.directory().join("odd.csv")).unwrap();
    assert!(!csv.contains("=formula") && !csv.contains("=1+1"), "{csv}");
}

#[test]
fn an_entry_that_expired_after_the_export_stays_gone() {
    let node = Node::shared();
    node.json(&["put", "expiry:long", "x", "--ttl", "1h"]);
    let commands = [
        (&["export", "-"][..], "ndjson"),
        (&["export", "-", "--format", "csv"], "csv"),
        (&["entries", "--json"], "ndjson"),
    ];
    let mut files = Vec::new();
    wait_until("the entry is exported before it expires", || {
        node.json(&["put", "expiry:short", "x", "--ttl", "2s"]);
        files = commands
            .iter()
            .map(|(command, format)| (node.kv(&[command, &["--prefix", "expiry:"][..]].concat()), *format))
            .collect();
        files.iter().all(|(run, _)| run.text().contains("expiry:short"))
    });
    wait_until("the entry expires", || node.kv(&["get", "expiry:short"]).code == 3);
    for (exported, format) in files {
        node.json(&["delete", "expiry:long"]);
        let import = ["import", "-", "--format", format, "--ttl", "5h", "--json"];
        let run = node.kv_with_input(&import, &exported.stdout);
        let summary = run.json();
        assert_eq!(
            (run.code, &summary["imported"], &summary["expired"]),
            (0, &1.into(), &1.into()),
            "{run:?}"
        );
        assert_eq!(node.kv(&["get", "expiry:short"]).code, 3);
        let left = node.json(&["get", "expiry:long"])["ttl_ms"].as_u64().unwrap();
        assert!((3_000_000..3_600_000).contains(&left), "{left}");
    }
}

#[test]
fn csv_problems_reach_the_user_with_their_line() {
    let node = Node::shared();
    let import = |options: &[&str], text: &[u8]| {
        node.kv_with_input(&[&["import", "-", "--format", "csv"], options].concat(), text)
    };
    let run = import(&[], b"key,value\nq:a,\"big sale\nq:b,two\nq:c,\"three\"\n");
    assert!(run.code == 1 && run.stderr.contains("line 2: a quote"), "{run:?}");
    assert_eq!(node.kv(&["mget", "q:a", "q:b", "q:c"]).text(), "q:b\ttwo\nq:c\tthree\n");

    // Where the end of the row is unknown, the import stops after storing the rows before it.
    let run = import(&["--json"], b"key,value\nq:d,four\nq:e,\"one\nq:f,two\nsaid \"hi\"\n");
    assert_eq!((run.code, &run.json()["resume_from"]), (2, &3.into()), "{run:?}");
    assert_eq!(node.kv(&["mget", "q:d", "q:e", "q:f"]).text(), "q:d\tfour\n");

    let latin = b"Key;Value;Note\nq:m\xfcller;caf\xe9;x\n";
    let run = import(&["--ignore", "note", "--json"], latin);
    let warning: serde_json::Value = serde_json::from_str(&run.stderr).unwrap();
    assert_eq!((run.code, &warning["warning"]["code"]), (0, &"not_utf8".into()));
    let run = import(&["--ignore", "note", "--encoding", "windows-1252"], latin);
    assert_eq!((run.code, run.stderr.as_str()), (0, ""));
    assert_eq!(node.kv(&["get", "q:müller"]).text(), "café");
}

#[test]
fn repeated_keys_are_merged_into_few_writes() {
    let node = Node::start(&[]);
    let mut text = String::new();
    for n in 0..10_000 {
        writeln!(text, "{{\"key\":\"k{}\",\"value\":{n}}}", n % 4).unwrap();
    }
    let summary = node
        .kv_with_input(&["import", "-", "--if-absent", "--json"], text.as_bytes())
        .json();
    assert_eq!((&summary["imported"], &summary["kept"]), (&4.into(), &9996.into()));
    assert_eq!(node.kv(&["get", "k3"]).text(), "3");
    let summary = node.kv_with_input(&["import", "-", "--json"], text.as_bytes()).json();
    assert_eq!(summary["imported"], 10_000);
    let last = node.json(&["get", "k3"]);
    assert_eq!(last["value"], "9999");
    let log_index: u64 = last["index"].as_str().unwrap().parse().unwrap();
    assert!(log_index < 100, "one log entry per line would be thousands: {last}");
}

#[test]
fn a_plain_import_continues_when_one_of_three_nodes_dies() {
    let node = Node::start(&["--nodes", "3", "--shards", "2", "--durability", "memory"]);
    let mut leader = None;
    wait_until("every node has voting replicas", || {
        let mut status = generation(node.directory());
        status.args(["status", "--json", "--config"]).arg(node.config());
        let status: serde_json::Value = serde_json::from_slice(&status.output().unwrap().stdout).unwrap_or_default();
        leader = status["shards"][0]["leader"].as_u64();
        let votes = |shard: usize, replica: usize| status["shards"][shard]["replicas"][replica]["votes"] == true;
        leader.is_some() && (0..2).all(|shard| (0..3).all(|replica| votes(shard, replica)))
    });
    let mut child = node.spawn(&["import", "-", "--timeout", "30s", "--json"]);
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(numbered("k", 1..=2048, "old").as_bytes()).unwrap();
    let count = || node.kv(&["keys"]).text().lines().count();
    wait_until("the first batch is stored", || count() == 2048);
    // The import learns of the failure only by writing to the dead node, which leaves those lines in doubt.
    node.kill(leader.unwrap());
    for value in ["newer", "newest"] {
        stdin.write_all(numbered("k", 1..=3000, value).as_bytes()).unwrap();
    }
    let run = finish(child, stdin);
    let summary = run.json();
    assert_eq!(
        (run.code, &summary["imported"], &summary["in_doubt"]),
        (0, &8048.into(), &0.into()),
        "{run:?}"
    );
    let listed = node.kv(&["entries", "--timeout", "30s"]);
    let newest = listed.text().lines().filter(|line| line.ends_with("\tnewest"));
    assert_eq!(newest.count(), 3000, "{}", listed.stderr);
}

#[test]
fn bad_lines_are_numbered_and_do_not_stop_an_import() {
    let node = Node::shared();
    let mut text = String::new();
    for n in 1..=5000 {
        match n {
            17 => text.push_str("nonsense\n"),
            900 => text.push_str("{\"key\":\"\",\"value\":\"\"}\n"),
            4321 => text.push_str("{\"key\":\"bad:x\",\"value\":\"\",\"tll_ms\":5}\n"),
            _ => writeln!(text, "{{\"key\":\"bad:{n}\",\"value\":\"{n}\"}}").unwrap(),
        }
    }
    let run = node.kv_with_input(&["import", "-"], text.as_bytes());
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.text().starts_with("imported 4,997 entries"), "{run:?}");
    for part in [
        "line 17:",
        "line 900:",
        "line 4321: unknown field `tll_ms`",
        "3 bad lines",
    ] {
        assert!(run.stderr.contains(part), "{run:?}");
    }
    let run = node.kv_with_input(&["import", "-", "--json"], text.as_bytes());
    assert_eq!((run.code, &run.json()["bad_lines"]), (1, &3.into()));
    assert_eq!(run.error()["code"], "bad_lines");
    assert_eq!(node.kv(&["get", "bad:5000"]).text(), "5000");

    // Many bad lines are counted, not all printed, unless asked for.
    let noise = "?\n".repeat(1000);
    let run = node.kv_with_input(&["import", "-"], noise.as_bytes());
    assert!(
        run.code == 1 && run.stderr.lines().count() < 110,
        "{} lines",
        run.stderr.lines().count()
    );
    let run = node.kv_with_input(&["import", "-", "--all-bad-lines"], noise.as_bytes());
    assert!(run.stderr.contains("line 1000:"));
    let run = node.kv_with_input(&["import", "-", "--format", "csv"], b"a,b\n1,2\n");
    assert!(run.code == 2 && run.stderr.contains("key_b64"), "{run:?}");
}

#[test]
fn the_last_line_of_a_key_wins() {
    let node = Node::shared();
    let mut text = String::new();
    // Few keys, at distances from one line to several batches.
    let key = |n: u32| if n % 100 < 3 { 0 } else { n % 7001 };
    for n in 0..30_000 {
        let key = key(n);
        writeln!(text, "{{\"key\":\"last:{key}\",\"value\":\"{n}\"}}").unwrap();
    }
    let mut expected = BTreeMap::new();
    for n in 0..30_000 {
        expected.insert(format!("last:{}", key(n)), n.to_string());
    }
    let run = node.kv_with_input(&["import", "-"], text.as_bytes());
    assert_eq!(run.code, 0, "{run:?}");
    let listed: BTreeMap<_, _> = node
        .kv(&["entries", "--prefix", "last:"])
        .text()
        .lines()
        .map(|line| {
            line.split_once('\t')
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .unwrap()
        })
        .collect();
    assert!(listed == expected, "as if the lines were written one after the other");
}

#[test]
fn keys_that_exist_can_be_left_alone() {
    let node = Node::shared();
    node.kv(&["put", "keep:1", "mine"]);
    let text = "{\"key\":\"keep:1\",\"value\":\"theirs\"}\n{\"key\":\"keep:2\",\"value\":\"theirs\"}\n";
    let run = node.kv_with_input(
        &["import", "-", "--if-absent", "--ttl", "1h", "--json"],
        text.as_bytes(),
    );
    let summary = run.json();
    assert_eq!(
        (run.code, &summary["imported"], &summary["kept"]),
        (0, &1.into(), &1.into())
    );
    assert_eq!(node.kv(&["get", "keep:1"]).text(), "mine");
    assert!(node.json(&["get", "keep:2"])["ttl_ms"].is_u64());
}

#[test]
fn an_import_that_fails_says_where_to_go_on() {
    let node = Node::start(&[]);
    let lines = |numbers| numbered("go:", numbers, "x");
    let mut child = node.spawn(&["import", "-", "--timeout", "5s", "--json"]);
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(lines(1..=10_000).as_bytes()).unwrap();
    // Whole batches of the first half are there before the node freezes.
    wait_until("batches are stored", || {
        node.kv(&["keys", "--prefix", "go:"]).text().lines().count() >= 4 * 2048
    });
    node.signal(rustix::process::Signal::STOP);
    stdin.write_all(lines(10_001..=20_000).as_bytes()).unwrap();
    let run = finish(child, stdin);
    node.signal(rustix::process::Signal::CONT);

    assert_eq!(run.code, 6, "batches were on their way: {run:?}");
    let error = run.error();
    assert_eq!(error["state"], "in_doubt");
    let summary = run.json();
    assert!(summary["in_doubt"].as_u64().unwrap() > 0, "{summary}");
    assert!(run.stderr.contains("line_in_doubt"), "they are named: {run:?}");
    let resume_from = summary["resume_from"].as_u64().unwrap();
    assert!((2000..=20_000).contains(&resume_from), "{summary}");
    let option = format!("--resume-from {resume_from}");
    assert!(error["message"].as_str().unwrap().contains(&option), "{error}");
    // Every line before it is there.
    wait_until("the node goes on", || node.kv(&["get", "go:1"]).code == 0);
    let listed = node.kv(&["keys", "--prefix", "go:"]);
    let have: std::collections::HashSet<&str> = listed.text().lines().collect();
    for n in 1..resume_from {
        assert!(have.contains(format!("go:{n}").as_str()), "line {n} was acknowledged");
    }
    let path = node.directory().join("all.ndjson");
    fs::write(&path, lines(1..=20_000)).unwrap();
    let resume_from = resume_from.to_string();
    let summary = node.json(&["import", path.to_str().unwrap(), "--resume-from", &resume_from]);
    assert_eq!(summary["imported"], 20_001 - resume_from.parse::<u64>().unwrap());
    assert_eq!(node.kv(&["keys", "--prefix", "go:"]).text().lines().count(), 20_000);
}

#[test]
fn an_interrupted_import_says_where_to_go_on() {
    let node = Node::shared();
    let mut child = node.spawn(&["import", "-", "--json"]);
    let mut stdin = child.stdin.take().unwrap();
    let lines = numbered("stop:", 1..=5000, "");
    stdin.write_all(lines.as_bytes()).unwrap();
    wait_until("a batch is stored", || node.kv(&["get", "stop:2000"]).code == 0);
    let pid = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    drop(stdin);
    let run = Run::new(output);
    assert_eq!(
        (run.code, run.error()["code"].as_str()),
        (1, Some("interrupted")),
        "{run:?}"
    );
    assert!(run.json()["resume_from"].as_u64().unwrap() > 2000, "{run:?}");
}

#[test]
fn an_export_replaces_a_file_only_when_it_is_complete() {
    let node = Node::start(&[]);
    let lines = numbered("x:", 0..=9999, "x");
    assert_eq!(node.kv_with_input(&["import", "-"], lines.as_bytes()).code, 0);
    let path = node.directory().join("export.ndjson");
    fs::write(&path, "old").unwrap();
    node.signal(rustix::process::Signal::STOP);
    let run = node.kv(&["export", "export.ndjson", "--timeout", "300ms"]);
    node.signal(rustix::process::Signal::CONT);
    assert_eq!(run.code, 5, "{run:?}");
    assert_eq!(fs::read_to_string(&path).unwrap(), "old");
    let partial = node.directory().join("export.ndjson.partial");
    assert_eq!(partial.exists(), run.stderr.contains("--resume-from"), "{run:?}");
    wait_until("the node goes on", || node.kv(&["get", "x:0"]).code == 0);
    assert_eq!(node.kv(&["export", "export.ndjson", "--prefix", "x:9"]).code, 0);
    assert_eq!(sorted_lines(&path).len(), 1111);
    // One that failed on its first page has written nothing, not even the header.
    fs::write(node.directory().join("export.csv.partial"), "").unwrap();
    let run = node.kv(&["export", "export.csv", "--resume-from", "0.0"]);
    assert_eq!(run.code, 0, "{run:?}");
    assert!(
        fs::read_to_string(node.directory().join("export.csv"))
            .unwrap()
            .starts_with("key,")
    );
    // To standard output, from the shard after the first.
    let all = node.kv(&["export", "-"]).text().lines().count();
    let rest = node.kv(&["export", "-", "--resume-from", "1.0"]).text().lines().count();
    assert!(all == 10_000 && rest < all, "{rest} of {all}");
    let run = node.kv(&["export", "/dev/null"]);
    assert_eq!(run.code, 0, "a device is written to, not replaced: {run:?}");
    assert!(!fs::metadata("/dev/null").unwrap().is_file());
}

#[test]
fn an_export_outlasts_a_reader_that_pauses_beyond_the_timeout() {
    let node = Node::start(&[]);
    let lines = numbered("x:", 0..=9999, &"x".repeat(200));
    assert_eq!(node.kv_with_input(&["import", "-"], lines.as_bytes()).code, 0);
    let mut children =
        [["export", "-"], ["entries", "--json"]].map(|words| node.spawn(&[&words[..], &["--timeout", "5s"]].concat()));
    for child in &mut children {
        read_some(child, 1);
    }
    // The pause is what is tested: it is longer than a connection may be silent.
    std::thread::sleep(std::time::Duration::from_secs(12));
    for mut child in children {
        let stdin = child.stdin.take().unwrap();
        let run = finish(child, stdin);
        assert_eq!((run.code, run.text().lines().count()), (0, 10_000), "{}", run.stderr);
    }
}

#[test]
fn every_command_can_name_a_database() {
    let node = Node::start(&[]);
    let kv = |line: &str, input: &str| {
        let run = node.kv_with_input(&line.split(' ').collect::<Vec<_>>(), input.as_bytes());
        assert_eq!(run.code, 0, "{line}: {}", run.stderr);
        run.text().trim_end().to_owned()
    };
    kv("put n zero", "");
    kv("--database 3 put n 1", "");
    kv("touch n --ttl 1h --database 3", "");
    kv("txn - --database 3", r#"{"then": [{"op": "incr", "key": "n"}]}"#);
    assert_eq!(kv("incr n --database 3", ""), "3");
    kv("import - --database 5", &kv("export - --database 3", ""));
    kv("delete n --database 3", "");
    for (line, expected) in [("get n", "3"), ("mget n", "n\t3"), ("keys", "n"), ("entries", "n\t3")] {
        assert_eq!(kv(&format!("{line} --database 5"), ""), expected);
    }
    assert_eq!(kv("keys --database 3", ""), "");
    kv("delete --prefix n --database 5", "");
    assert_eq!([kv("keys --database 5", ""), kv("get n", "")], ["", "zero"]);
    assert_eq!(node.kv(&["get", "n", "--database", "16"]).code, 2);
}
