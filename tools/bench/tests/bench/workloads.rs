//! Users' own targets, workloads and thresholds, through the command line against a real node.

use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use generation_bench::compare::{count_keys, load_keys};
use generation_bench::peers::{DevSettings, Durability, Server};
use generation_bench::report::Report;
use generation_bench::result::{ClassResult, RunResult};
use generation_bench::target::cluster::ClusterConnector;
use generation_bench::target::generation::GenerationConnector;
use generation_bench::target::{Connector as _, Request};
use generation_bench::workload::WorkloadSpec;

const HARNESS: &str = env!("CARGO_BIN_EXE_generation-bench");

struct Node(Server);

impl Node {
    fn start(arguments: &[&str]) -> Self {
        let settings = DevSettings {
            name: "generation".to_owned(),
            program: std::path::Path::new(HARNESS).with_file_name("generation"),
            nodes: 1,
            memory_mib: 256,
            cpus: Vec::new(),
            durability: Some(Durability::Memory),
            files: None,
            arguments: arguments.iter().map(ToString::to_string).collect(),
        };
        Self(Server::start_generation(&settings).unwrap())
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.client_config().unwrap().with_file_name(name)
    }

    fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap().trim().to_owned()
    }

    fn http(&self) -> String {
        self.file("http-url")
            .replace("://", &format!("://{}@", self.file("token")))
    }

    fn redis(&self) -> String {
        format!("redis://default:{}@{}", self.file("token"), self.0.resp_addr().unwrap())
    }

    /// Runs the harness, and checks its exit code and that it printed no token.
    fn harness(&self, arguments: &str, code: i32) -> Output {
        let output = Command::new(HARNESS)
            .args(shlex::split(arguments).unwrap())
            .args([
                "--park",
                "--connections=2",
                "--config=client.toml",
                "--json=out.json",
                "--report=out.html",
            ])
            .current_dir(self.path(""))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        assert!(!format!("{output:?}").contains(&self.file("token")));
        output
    }

    /// Sends exactly 200 operations on 20 keys, and checks that the reports have no token.
    fn run(&self, target: &str, options: &str, code: i32) -> RunResult {
        self.run_operations(200, target, options, code)
    }

    /// Like [`Self::run`], with any number of operations.
    fn run_operations(&self, count: u64, target: &str, options: &str, code: i32) -> RunResult {
        let trace: Vec<_> = (0..count).map(|access| (access % 20).to_string()).collect();
        std::fs::write(self.path("trace.txt"), trace.join("\n")).unwrap();
        self.harness(
            &format!("run --target {target} --closed --trace trace.txt --once {options}"),
            code,
        );
        assert!(!(self.file("out.json") + &self.file("out.html")).contains(&self.file("token")));
        Report::read(&self.path("out.json")).unwrap().every_run()[0].clone()
    }

    /// Like [`Self::run`], where every operation must succeed and find its key.
    fn run_well(&self, target: &str, options: &str) -> RunResult {
        let run = self.run(target, &format!("{options} --require failed<=0"), 0);
        assert_eq!((run.completed, run.misses), (200, 0), "{target} {options}");
        run
    }

    /// Reads through a near cache, and returns its hits.
    ///
    /// The cache answers once its watch has started, which takes a few round trips. Until then each read takes one too, so this run
    /// outlasts the start on a machine of any speed.
    fn near_hits(&self, options: &str) -> u64 {
        const READS: u64 = 10_000;
        let options = format!("--mix get --reads stale:1m --near-cache 1 --require failed<=0 {options}");
        let run = self.run_operations(READS, "generation-client", &options, 0);
        assert_eq!((run.completed, run.misses), (READS, 0), "{options}");
        run.near_hits
    }
}

fn labels(run: &RunResult) -> Vec<&str> {
    run.classes.iter().map(ClassResult::label).collect()
}

#[test]
fn every_target_uses_the_chosen_database_sharded_or_not() {
    for arguments in [&["--shards=3"][..], &["--shards=3", "--as-redis"]] {
        let node = Node::start(arguments);
        for (database, target) in [
            "generation",
            "generation",
            "generation-client",
            &node.http(),
            &node.redis(),
        ]
        .into_iter()
        .enumerate()
        {
            let hits = || {
                node.run(&format!("{}/{database}", node.redis()), "--no-load --mix get", 0)
                    .hits
            };
            assert_eq!(hits(), 0);
            node.run_well(target, &format!("--database {database} --mix get,put,incr,multiget"));
            assert_eq!(hits(), 200);
        }
        let connector = ClusterConnector {
            cluster: Arc::new(GenerationConnector {
                config: node.path("client.toml"),
                database: 9,
            }),
        };
        let spec = WorkloadSpec {
            keys: 50,
            ..WorkloadSpec::default()
        };
        let stop = AtomicBool::new(false);
        load_keys(&connector, &spec, &[], &stop, &mut |_| {}).unwrap();
        assert_eq!(count_keys(&connector, &spec, &[], &stop, &mut |_| {}).unwrap(), 50);
    }
}

#[test]
fn every_read_level_works_with_exactly_once_writes_and_the_near_cache_answers() {
    let node = Node::start(&[]);
    for target in ["generation-client", &node.http()] {
        for level in ["linearizable", "session", "stale:1m"] {
            let run = node.run_well(
                target,
                &format!("--reads {level} --exactly-once --ttl 1h --mix get,put,cas,incr,multiget"),
            );
            assert_eq!(
                (run.client.reads, run.classes.len(), run.near_hits),
                (level.parse().ok(), 5, 0)
            );
        }
        assert_eq!(node.run_well(target, "--mix put --transactions").conflicts, 0);
    }
    assert!(node.near_hits("") > 0);
}

#[test]
fn every_target_replays_the_operations_of_a_trace() {
    let node = Node::start(&[]);
    let trace = "op,key,size,ttl\ndelete,a,,\nget,a,,\nset,a,70,3600\nget,a,,\ndelete,a,,\nget,a,,\n";
    std::fs::write(node.path("trace.csv"), trace).unwrap();
    for target in ["generation", "generation-client", &node.http(), &node.redis()] {
        let options = "--closed --once --depth 4 --require failed<=0 --require delete.max<1h";
        node.harness(&format!("run --target {target} --trace trace.csv {options}"), 0);
        let run = Report::read(&node.path("out.json")).unwrap().every_run()[0].clone();
        assert_eq!(
            (labels(&run), run.hits, run.misses),
            (vec!["get", "put", "delete"], 1, 2)
        );
    }
}

/// The number is no multiple of the handshakes that are made at once.
#[test]
fn many_native_connections_are_opened_and_each_is_served() {
    const CONNECTIONS: usize = 150;
    let node = Node::start(&[]);
    let connector = GenerationConnector {
        config: node.path("client.toml"),
        database: 0,
    };
    let mut target = connector.connect(CONNECTIONS).unwrap();
    let request = Request::Get {
        key: b"absent",
        version: false,
    };
    for (connection, token) in (0..CONNECTIONS).zip(0..) {
        target.submit(connection, token, &request).unwrap();
    }
    let mut completions = Vec::new();
    while completions.len() < CONNECTIONS {
        target.flush().unwrap();
        target.poll(Duration::from_millis(100), &mut completions).unwrap();
    }
    completions.sort_by_key(|completion| completion.connection);
    assert!(completions.iter().map(|done| done.connection).eq(0..CONNECTIONS));
}

#[test]
fn get_or_load_loads_each_key_once_and_uses_the_near_cache() {
    let node = Node::start(&[]);
    let run = node.run("generation-client", "--mix get --get-or-load --no-load", 0);
    assert_eq!((run.completed, run.misses, run.near_hits), (200, 20, 0));
    assert!(node.near_hits("--get-or-load") > 0);
}

#[test]
fn commands_are_loaded_weighted_and_reported_one_by_one() {
    let node = Node::start(&[]);
    let read = "HGET h:__key__ f";
    let write = "HSET h:__key__ f __data__";

    for target in ["generation-client", &node.redis()] {
        let run = node.run_well(
            target,
            &format!("--command '9:{read}' --command '{write}' --load-command '{write}' --require hget.p90<1h"),
        );
        assert_eq!(labels(&run), [read, write]);
        assert!((165..195).contains(&run.hits), "{}", run.hits);
        let run = node.run(target, "--command 'GET h:__key__' --require p50<1h", 3);
        assert_eq!((run.failures["rejected"], run.thresholds[0].met), (200, false));
        assert!(run.first_refusal.unwrap().starts_with("WRONGTYPE"));
    }
}

#[test]
fn presets_have_the_mixes_of_ycsb_and_f_writes_what_it_has_read() {
    let node = Node::start(&[]);
    let run = node.run(&node.redis(), "--preset ycsb-f --no-load --value-size 7", 0);
    assert_eq!(
        (labels(&run), run.completed, run.workload.value_size.max_bytes()),
        (vec!["get", "rmw"], 200, 7)
    );
    assert!(run.misses > 0 && run.hits > 0);
    for (preset, mix) in [("a", "get=50,put=50"), ("b", "get=95,put=5"), ("c", "get")] {
        let spec = node.run_well("generation", &format!("--preset ycsb-{preset}")).workload;
        assert_eq!(
            format!("{} {} {}", spec.mix, spec.distribution, spec.value_size),
            format!("{mix} ycsb 1000")
        );
    }
}

#[test]
fn a_sweep_applies_thresholds_to_its_highest_passing_step() {
    let sweep =
        "sweep --target generation --keys 9 --seconds 0.2 --warmup 0 --max-rate 200 --bound 1h --late-limit 100";
    let node = Node::start(&[]);
    node.harness(&format!("{sweep} --require max<1h"), 0);
    node.harness(&format!("{sweep} --require p99.9<1h"), 3);
    node.harness(&format!("{sweep} --require rate>5000"), 3);
}

#[test]
fn diff_reads_directories_and_fails_on_a_limit_that_it_cannot_confirm() {
    let node = Node::start(&[]);
    for (side, options) in [("hits", "--mix get"), ("misses", "--mix get --no-load --database 1")] {
        node.run("generation", options, 0);
        std::fs::create_dir(node.path(side)).unwrap();
        for name in ["1.json", "2.json", "3.json", "notes.txt"] {
            std::fs::copy(node.path("out.json"), node.path(side).join(name)).unwrap();
        }
    }
    for (arguments, code, wanted) in [
        ("hits hits --fail-if-worse 0%", 0, "the run, 3 before and 3 after"),
        ("hits/1.json hits/2.json", 0, "the noise is unknown"),
        ("hits/1.json hits --fail-if-worse 50%", 3, "too few runs"),
        ("hits misses --fail-if-worse 50%", 3, "hit ratio: 100.00 % -> 0.00 %"),
        ("hits nothing", 2, "nothing"),
    ] {
        let mut command = Command::new(HARNESS);
        command
            .arg("diff")
            .args(arguments.split(' '))
            .current_dir(node.path(""));
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        assert!(format!("{output:?}").contains(wanted), "{arguments}: {output:?}");
    }
}

#[test]
fn curves_are_drawn_of_runs_at_fixed_rates_and_their_labels_stay_text() {
    let node = Node::start(&[]);
    let draw = || {
        std::fs::rename(node.path("out.json"), node.path("<a>.json")).unwrap();
        Command::new(HARNESS)
            .args(["curves", "--title", "<b>"])
            .arg(node.path("<a>.json"))
            .output()
            .unwrap()
    };
    node.harness(
        "run --target generation --keys 9 --seconds 0.2 --warmup 0 --rate 200 --late-limit 100",
        0,
    );
    let svg = String::from_utf8(draw().stdout).unwrap();
    assert!(
        svg.starts_with("<svg") && ["&lt;a&gt;", "&lt;b&gt;", "p99"].iter().all(|text| svg.contains(text)),
        "{svg}"
    );
    node.run_well("generation", "");
    assert_eq!(draw().status.code(), Some(2));
}

#[test]
fn mistakes_are_explained_without_secrets() {
    let node = Node::start(&[]);
    let redis = node.redis();
    let http = node.http();
    for (target, options, code, cause) in [
        ("generation", "--command PING", 2, "needs a redis://"),
        (&http, "--command PING", 2, "needs a redis://"),
        ("generation", "--reads session", 2, "generation-client"),
        ("generation", "--database 16", 2, "0 to 15"),
        ("generation", "--require cas.p99<1s", 2, "has no cas"),
        ("generation-client", "--near-cache 1", 2, "--reads session"),
        (&redis, "--reads session", 2, "database set"),
        (&redis, "--cluster --command PING", 2, "needs a __key__"),
        (&redis, "--ca ca.pem", 2, "rediss://"),
        (&redis, "--database 99", 5, "SELECT 99 was refused"),
        (&redis.replace('@', "x@"), "", 5, "AUTH was not accepted"),
        (&http.replace('@', "x@"), "", 5, "HTTP 401"),
        (&format!("{http}/elsewhere"), "", 5, "HTTP 404"),
    ] {
        let output = node.harness(&format!("run --keys 9 --target {target} {options}"), code);
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
    }
}
