//! `generation dev` and `generation serve` as processes: start, end, certificates, and everything that must be refused with a
//! message that names its remedy.

use std::cell::OnceCell;
use std::fs::{File, Permissions};
use std::io::Write as _;
use std::net::UdpSocket;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use generation_env::types::gossip::{Change, Event, Fact, Gossip as _, Place};
use generation_host::config::GossipSettings as Settings;
use generation_host::tls::identity::Role;
use generation_host::tls::issue::Authority;
use generation_runtime::gossip::UdpGossip;
use generation_testkit::ports::free_port;
use generation_testkit::{Process, generation, processes, wait_until};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::{Pid, Signal, getpgid, kill_process};
use serde_json::Value;

use crate::backends::{failing, filtered, has_io_uring};

/// Far longer than anything here takes, even on a busy machine.
const HANG: Duration = Duration::from_secs(30);
const BINARY: &str = env!("CARGO_BIN_EXE_generation");

fn dev(directory: &Path, args: &[&str]) -> Process {
    Process::start(
        generation(directory)
            .args(["dev", "--json", "--memory", "16MiB"])
            .args(args),
    )
}

fn kv(directory: &Path, args: &[&str]) -> Output {
    generation(directory).arg("kv").args(args).output().unwrap()
}

/// What the command prints to standard error when it refuses to start.
fn refused(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert!(output.stdout.is_empty());
    errors
}

#[test]
fn dev_serves_until_it_is_told_to_stop_and_starts_again_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port().to_string();
    for (round, signal) in [Signal::TERM, Signal::INT, Signal::TERM].into_iter().enumerate() {
        let mut server = dev(directory.path(), &["--port", &port, "--cores", "2"]);
        let ready = server.ready();
        assert_eq!(ready["ready"], true);
        assert_eq!(ready["nodes"][0]["id"], 1);
        assert_eq!(ready["nodes"][0]["addr"], format!("127.0.0.1:{port}"));
        assert!(is_running(&ready["nodes"][0]["pid"]));
        let client = PathBuf::from(ready["client_config"].as_str().unwrap());
        generation_client::ClientConfig::load(&client).unwrap();

        // The default place is found without an option.
        let kept = kv(directory.path(), &["get", "greeting"]);
        let expected = if round == 0 { 3 } else { 0 };
        assert_eq!(kept.status.code(), Some(expected), "round {round}: {kept:?}");
        let put = kv(directory.path(), &["put", "greeting", "hello"]);
        assert_eq!(put.status.code(), Some(0), "{put:?}");
        let got = kv(
            directory.path(),
            &["get", "greeting", "--config", client.to_str().unwrap()],
        );
        assert_eq!(String::from_utf8(got.stdout).unwrap().trim_end(), "hello");
        let status = || -> Value {
            let mut command = generation(directory.path());
            let status = command.args(["status", "--json"]).output().unwrap();
            assert_eq!(status.status.code(), Some(0), "{status:?}");
            serde_json::from_slice(&status.stdout).unwrap()
        };
        // Each shard elects its leader when it starts, though it is alone.
        let deadline = Instant::now() + Duration::from_secs(20);
        let led = |status: &Value| {
            status["shards"]
                .as_array()
                .unwrap()
                .iter()
                .all(|shard| shard["leader"] == 1)
        };
        while !led(&status()) {
            assert!(Instant::now() < deadline, "not every shard has a leader");
        }
        let status = status();
        assert_eq!(
            (&status["cluster"], &status["durability"]),
            (&"dev".into(), &"sync".into())
        );
        assert_eq!(status["nodes"][0]["state"], "up");
        assert_eq!(status["nodes"][0]["records"], "1");
        assert_eq!(
            status["shards"].as_array().unwrap().len(),
            6,
            "three nodes of two cores"
        );
        assert_eq!(status["shards"][5]["leader"], 1);
        assert_eq!(status["shards"][5]["replicas"][0]["lag"], "0");
        assert_eq!(status["shards"][5]["replicas"][0]["votes"], true);
        let status = generation(directory.path()).arg("status").output().unwrap();
        assert!(String::from_utf8(status.stdout).unwrap().contains("1 entries"));
        server.stop(signal);
    }
    let status = generation(directory.path())
        .args(["status", "--timeout", "1s"])
        .output()
        .unwrap();
    assert_eq!(status.status.code(), Some(5), "nobody is there: {status:?}");
}

#[test]
fn a_second_dev_on_the_same_directory_names_the_first() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = dev(directory.path(), &["--port", "0"]);
    server.ready();
    let certificate = directory.path().join(".generation/certs/node-1.pem");
    let before = std::fs::read(&certificate).unwrap();
    let message = refused(generation(directory.path()).args(["dev", "--port", "0"]));
    assert!(
        message.contains(&server.pid().as_raw_nonzero().to_string()),
        "{message}"
    );
    assert_eq!(
        std::fs::read(&certificate).unwrap(),
        before,
        "the first one's certificates were touched"
    );
    // A crash leaves no lock behind.
    server.kill();
    let mut again = dev(directory.path(), &["--port", "0"]);
    again.ready();
    again.stop(Signal::TERM);
}

/// Whether the process with this id runs.
fn is_running(pid: &Value) -> bool {
    processes::is_running(processes::pid(pid))
}

#[test]
fn a_node_of_dev_is_started_again_on_request_and_clients_still_know_it() {
    let directory = tempfile::tempdir().unwrap();
    let restart = |id: &str| {
        let output = generation(directory.path())
            .args(["dev", "restart-node", id, "--json"])
            .output()
            .unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    };
    let (code, _, errors) = restart("1");
    assert_eq!(code, Some(5), "{errors}");
    assert!(errors.contains("start it"), "{errors}");
    let mut server = dev(directory.path(), &["--port", "0"]);
    let ready = server.ready();
    let first = &ready["nodes"][0];
    let authority = std::fs::read(directory.path().join(".generation/certs/ca.pem")).unwrap();
    let (code, answer, errors) = restart("1");
    assert_eq!(code, Some(0), "{errors}");
    let answer: Value = serde_json::from_str(&answer).unwrap();
    assert_eq!((&answer["id"], &answer["addr"]), (&first["id"], &first["addr"]));
    assert_ne!(answer["pid"], first["pid"]);
    assert!(is_running(&answer["pid"]) && !is_running(&first["pid"]));
    let put = kv(directory.path(), &["put", "greeting", "hello"]);
    assert_eq!(put.status.code(), Some(0), "{put:?}");
    let (code, _, errors) = restart("2");
    assert_eq!(code, Some(1), "{errors}");
    assert!(errors.contains("there is no node 2"), "{errors}");
    server.stop(Signal::TERM);
    let mut again = dev(directory.path(), &["--port", "0"]);
    again.ready();
    let kept = std::fs::read(directory.path().join(".generation/certs/ca.pem")).unwrap();
    assert_eq!(kept, authority, "clients trust the same authority as before");
    again.stop(Signal::TERM);
}

#[test]
fn nodes_of_dev_die_with_it_and_it_ends_with_its_last_node() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = dev(directory.path(), &["--port", "0"]);
    let node = server.ready()["nodes"][0]["pid"].clone();
    server.kill();
    wait_until("the end of the node", || !is_running(&node));
    let mut server = dev(directory.path(), &["--port", "0"]);
    let node = server.ready()["nodes"][0]["pid"].as_i64().unwrap();
    let pid = Pid::from_raw(i32::try_from(node).unwrap()).unwrap();
    assert_eq!(getpgid(Some(pid)), Ok(pid), "Ctrl-C is for `dev` alone");
    kill_process(pid, Signal::KILL).unwrap();
    let (code, errors) = server.end();
    assert_eq!(code, 1, "{errors}");
    assert!(errors.contains("node 1 exited"), "{errors}");
}

#[test]
fn dev_refuses_what_cannot_work_and_what_its_directory_was_not_made_with() {
    let directory = tempfile::tempdir().unwrap();
    for nodes in ["0", "101", "x"] {
        let message = refused(generation(directory.path()).args(["dev", "--nodes", nodes]));
        assert!(message.contains("expected 1 to 100"), "{message}");
    }
    assert!(!directory.path().join(".generation").exists());
    let mut server = dev(directory.path(), &["--port", "0", "--shards", "4"]);
    server.ready();
    server.stop(Signal::TERM);
    for (options, wanted) in [
        (&["--nodes", "3"][..], "--nodes 1, not 3"),
        (&["--shards", "8"], "--shards 4, not 8"),
        (
            &["--shards", "4", "--durability", "memory"],
            "--durability sync, not memory",
        ),
    ] {
        let message = refused(generation(directory.path()).args(["dev", "--port", "0"]).args(options));
        assert!(message.contains(wanted) && message.contains("--data"), "{message}");
    }
}

#[test]
fn a_node_in_memory_keeps_nothing_and_never_goes_back_to_an_old_epoch() {
    let directory = tempfile::tempdir().unwrap();
    let mut last = 0;
    for _ in 0..2 {
        let mut server = dev(directory.path(), &["--port", "0", "--durability", "memory"]);
        server.ready();
        let empty = kv(directory.path(), &["get", "greeting"]);
        assert_eq!(empty.status.code(), Some(3), "{empty:?}");
        let put = kv(directory.path(), &["put", "greeting", "hello"]);
        assert_eq!(put.status.code(), Some(0), "{put:?}");
        let status = generation(directory.path())
            .args(["status", "--json"])
            .output()
            .unwrap();
        let status: Value = serde_json::from_slice(&status.stdout).unwrap();
        assert_eq!(status["durability"], "memory");
        let epoch = status["epoch"].as_u64().unwrap();
        assert!(epoch > last, "{epoch} after {last}");
        last = epoch;
        server.stop(Signal::TERM);
    }
}

#[test]
fn dev_prints_what_to_try_next() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = Process::start(generation(directory.path()).args(["dev", "--port", "0"]));
    let first = server.line().unwrap();
    assert!(first.contains("127.0.0.1:"), "{first}");
    server.signal(Signal::TERM);
    let rest: String = std::iter::from_fn(|| server.line()).collect();
    assert!(rest.contains("generation kv put"), "{rest}");
    let (code, errors) = server.end();
    assert_eq!(code, 0);
    assert_eq!(errors, "", "quiet when nothing is wrong");
}

/// A directory with certificates and a configuration for `serve`.
struct Deployment {
    directory: tempfile::TempDir,
    port: String,
}

impl Deployment {
    fn new() -> Self {
        let deployment = Self {
            directory: tempfile::tempdir().unwrap(),
            port: free_port().to_string(),
        };
        for args in [&["ca", "--cluster", "prod"][..], &["node", "1"], &["client", "web"]] {
            let output = generation(deployment.path()).arg("certs").args(args).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        deployment.configure("");
        deployment.client("client.toml", "certs", "certs/client-web");
        deployment
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn configure(&self, more: &str) {
        let text = format!(
            "listen = \"127.0.0.1:{}\"\ncores = 1\nshards = 4\ndata_dir = \"data\"\n{more}\n[log]\nfilter = \"info\"\n",
            self.port
        );
        std::fs::write(self.path().join("node.toml"), text).unwrap();
    }

    /// Writes a client configuration with the authority of one directory and the certificate of another.
    fn client(&self, name: &str, ca: &str, certificate: &str) {
        let text = format!(
            "cluster = \"prod\"\nseeds = [\"127.0.0.1:{}\"]\nca = \"{ca}/ca.pem\"\ncertificate = \"{certificate}.pem\"\n\
             key = \"{certificate}.key\"\n",
            self.port
        );
        std::fs::write(self.path().join(name), text).unwrap();
    }

    fn serve(&self) -> Command {
        let mut command = generation(self.path());
        command.args(["serve", "--config", "node.toml", "--json"]);
        command
    }

    fn start(&self) -> Process {
        let mut server = Process::start(&mut self.serve());
        server.ready();
        server
    }

    fn reaches(&self, client: &str) -> bool {
        let output = kv(self.path(), &["get", "x", "--config", client, "--timeout", "3s"]);
        match output.status.code() {
            Some(3) => true,
            code => {
                assert_ne!(code, Some(0), "{output:?}");
                false
            }
        }
    }
}

/// Replaces a file with a named pipe, so that a start blocks when it reads the file. Returns what the file held.
fn block_reads_of(path: &Path) -> Vec<u8> {
    let content = std::fs::read(path).unwrap();
    std::fs::remove_file(path).unwrap();
    mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    content
}

/// Waits until a process reads the named pipe. It stays blocked until the returned end is closed.
fn wait_for_reader(path: &Path) -> File {
    let pipe = OnceCell::new();
    wait_until("the read of the pipe", || {
        let opened = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(path);
        opened.is_ok_and(|opened| pipe.set(opened).is_ok())
    });
    pipe.into_inner().unwrap()
}

#[test]
fn a_signal_to_stop_ends_a_start_that_takes_long() {
    let deployment = Deployment::new();
    deployment.start().stop(Signal::TERM);
    let identity = deployment.path().join("data/identity");
    let content = block_reads_of(&identity);
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = Process::start(&mut deployment.serve());
        let _pipe = wait_for_reader(&identity);
        server.stop(signal);
    }
    std::fs::remove_file(&identity).unwrap();
    std::fs::write(&identity, content).unwrap();
    deployment.start().stop(Signal::TERM);
}

#[test]
fn a_signal_ends_dev_and_its_node_while_that_starts() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = dev(directory.path(), &["--port", "0", "--shards", "1"]);
    server.ready();
    server.stop(Signal::TERM);
    let identity = directory.path().join(".generation/node-1/identity");
    block_reads_of(&identity);
    let mut server = dev(directory.path(), &["--port", "0", "--shards", "1"]);
    let mut pipe = wait_for_reader(&identity);
    server.stop(Signal::INT);
    assert!(pipe.write_all(b"0").is_err(), "the node still runs");
}

#[test]
fn a_hangup_during_the_start_does_not_end_a_node() {
    let deployment = Deployment::new();
    let config = deployment.path().join("node.toml");
    let content = block_reads_of(&config);
    let mut server = Process::start(&mut deployment.serve());
    let mut pipe = wait_for_reader(&config);
    server.signal(Signal::HUP);
    pipe.write_all(&content).unwrap();
    drop(pipe);
    server.ready();
    server.stop(Signal::TERM);
}

#[test]
fn a_journal_that_is_too_small_for_the_budget_gets_a_warning() {
    let deployment = Deployment::new();
    let checked = || {
        let output = deployment.serve().arg("--check-config").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()["warnings"].to_string()
    };
    assert!(!checked().contains("journal"));
    deployment.configure("[journal]\nsize = \"128MiB\"");
    assert!(checked().contains("`journal.size`"));
    let mut server = deployment.start();
    server.signal(Signal::TERM);
    let (_, log) = server.end();
    assert!(log.contains("WARN") && log.contains("`journal.size`"), "{log}");
}

#[test]
fn serve_takes_clients_of_its_authority_only() {
    let deployment = Deployment::new();
    let mut server = deployment.start();
    assert!(deployment.reaches("client.toml"));

    // Another authority of the same name, as a stranger would make it.
    let stranger = ["ca", "--cluster", "prod", "--out", "stranger"];
    for args in [&stranger[..], &["client", "web", "--out", "stranger"]] {
        assert!(
            generation(deployment.path())
                .arg("certs")
                .args(args)
                .output()
                .unwrap()
                .status
                .success()
        );
    }
    deployment.client("stranger.toml", "certs", "stranger/client-web");
    assert!(!deployment.reaches("stranger.toml"));

    // The right authority, but expired.
    let read = |name: &str| std::fs::read_to_string(deployment.path().join("certs").join(name)).unwrap();
    let authority = Authority::from_pem(&read("ca.pem"), &read("ca.key")).unwrap();
    let long_ago = std::time::SystemTime::now() - Duration::from_hours(48);
    let expired = authority
        .issue(Role::Client("old".into()), &[], Duration::from_hours(1), long_ago)
        .unwrap();
    std::fs::write(deployment.path().join("old.pem"), expired.certificate_pem).unwrap();
    std::fs::write(deployment.path().join("old.key"), expired.key_pem).unwrap();
    deployment.client("old.toml", "certs", "old");
    assert!(!deployment.reaches("old.toml"));

    assert!(deployment.reaches("client.toml"), "the others are served on");
    server.stop(Signal::TERM);
}

#[test]
fn certificates_are_exchanged_without_a_restart() {
    let deployment = Deployment::new();
    let mut server = deployment.start();
    assert!(deployment.reaches("client.toml"));
    let certs = |args: &[&str]| {
        let output = generation(deployment.path()).arg("certs").args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    certs(&["ca", "--cluster", "prod", "--out", "new"]);
    certs(&["node", "1", "--out", "new"]);
    certs(&["client", "web", "--out", "new"]);
    deployment.client("new.toml", "new", "new/client-web");
    assert!(!deployment.reaches("new.toml"));

    // A bad set is not taken.
    let at = |name: &str| deployment.path().join(name);
    std::fs::copy(at("new/node-1.pem"), at("certs/node-1.pem")).unwrap();
    server.signal(Signal::HUP);
    // The handler works on one signal after another, so the good set below is read after this one was refused.
    assert!(deployment.reaches("client.toml"));
    for name in ["ca.pem", "node-1.pem", "node-1.key"] {
        std::fs::copy(at("new").join(name), at("certs").join(name)).unwrap();
    }
    server.signal(Signal::HUP);
    let start = Instant::now();
    while !deployment.reaches("new.toml") {
        assert!(start.elapsed() < HANG, "the new certificates are not taken");
    }
    deployment.client("client.toml", "new", "certs/client-web");
    assert!(!deployment.reaches("client.toml"), "the old authority is still trusted");
    server.signal(Signal::TERM);
    let (code, errors) = server.end();
    assert_eq!(code, 0);
    assert!(
        errors.contains("keeping the current certificates") && errors.contains("reloaded"),
        "{errors}"
    );
}

#[test]
fn a_node_with_gossip_keys_tells_others_where_it_is() {
    let deployment = Deployment::new();
    let port = free_port();
    deployment.configure(&format!(
        "[gossip]\nkey_file = \"certs/gossip.keys\"\nlisten = \"127.0.0.1:{port}\"\ninterval = \"50ms\""
    ));
    let missing = refused(deployment.serve().arg("--check-config"));
    assert!(missing.contains("generation certs gossip-key"), "{missing}");
    let output = generation(deployment.path()).args(["certs", "gossip-key"]).output();
    assert!(output.unwrap().status.success());
    let keys = deployment.path().join("certs/gossip.keys");
    std::fs::set_permissions(&keys, Permissions::from_mode(0o644)).unwrap();
    let exposed = refused(deployment.serve().arg("--check-config"));
    assert!(exposed.contains("chmod 600"), "{exposed}");
    std::fs::set_permissions(&keys, Permissions::from_mode(0o600)).unwrap();
    let mut server = deployment.start();
    let other = UdpGossip::start(Settings {
        cluster: "prod".into(),
        node: 2,
        generation: 1,
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        interval: Duration::from_millis(50),
        key_file: keys,
        seeds: vec![format!("127.0.0.1:{port}")],
    })
    .unwrap();
    let place = Fact::Place(Place {
        addr: format!("127.0.0.1:{}", deployment.port).parse().unwrap(),
        zone: String::new(),
    });
    let mut heard = Vec::new();
    let start = Instant::now();
    while !heard
        .iter()
        .any(|event: &Event| event.node == 1 && event.change == Change::Announced(place.clone()))
    {
        assert!(start.elapsed() < HANG, "{heard:?}");
        other.poll(&mut heard);
        std::thread::sleep(Duration::from_millis(5));
    }
    let first = heard.last().unwrap().generation;
    server.stop(Signal::TERM);
    // Started again, it is another start.
    let mut server = deployment.start();
    while !heard.iter().any(|event| event.generation > first) {
        assert!(start.elapsed() < HANG, "{heard:?}");
        other.poll(&mut heard);
        std::thread::sleep(Duration::from_millis(5));
    }
    server.stop(Signal::TERM);
}

#[test]
fn a_wrong_configuration_is_refused_by_file_and_line() {
    let deployment = Deployment::new();
    for (text, wanted) in [
        (
            "shard = 4\n",
            "node.toml:5: unknown key `shard`; did you mean `shards`?",
        ),
        ("pin = \"yes\"\n", "node.toml:5: "),
        ("[memory]\nbudget = \"much\"\n", "node.toml:6: "),
        ("[limits]\nmax_value = \"1GiB\"\n", "limits.max_value: "),
    ] {
        deployment.configure(text);
        let message = refused(&mut deployment.serve());
        assert!(message.contains(wanted), "{message}");
        let message = refused(deployment.serve().arg("--check-config"));
        assert!(message.contains(wanted), "{message}");
    }
    let message = refused(generation(deployment.path()).args(["serve", "--config", "nothing.toml"]));
    assert!(
        message.contains("nothing.toml") && message.contains("--print-default-config"),
        "{message}"
    );
    deployment.configure("");
    let checked = deployment.serve().arg("--check-config").output().unwrap();
    assert_eq!(checked.status.code(), Some(0), "{checked:?}");
    assert!(
        !deployment.path().join("data").exists(),
        "a check leaves nothing behind"
    );
}

#[test]
fn the_default_configuration_is_printed_and_taken() {
    let deployment = Deployment::new();
    let printed = generation(deployment.path())
        .args(["serve", "--print-default-config"])
        .output()
        .unwrap();
    assert!(printed.status.success());
    std::fs::write(deployment.path().join("node.toml"), &printed.stdout).unwrap();
    let flags = [
        "--cores",
        "1",
        "--listen",
        "127.0.0.1:0",
        "--memory",
        "8MiB",
        "--data-dir",
        "elsewhere",
    ];
    let mut server = Process::start(deployment.serve().args(flags));
    let ready = server.ready();
    assert_ne!(ready["nodes"][0]["addr"], "127.0.0.1:7400", "flags win over the file");
    assert!(deployment.path().join("elsewhere").exists());
    server.stop(Signal::TERM);
}

#[test]
fn what_the_machine_lacks_is_named_with_its_remedy() {
    let deployment = Deployment::new();
    let held = UdpSocket::bind(format!("127.0.0.1:{}", deployment.port)).unwrap();
    let message = refused(&mut deployment.serve());
    assert!(
        message.contains(&deployment.port) && message.contains("in use"),
        "{message}"
    );
    drop(held);

    std::fs::write(deployment.path().join("file"), "").unwrap();
    let message = refused(deployment.serve().args(["--data-dir", "file/data"]));
    assert!(
        message.contains("file/data") && message.contains("must be able to write"),
        "{message}"
    );

    let message = refused(deployment.serve().args(["--cores", "250"]));
    assert!(
        message.contains("250 cores") && message.contains("lower `cores`"),
        "{message}"
    );

    let message = refused(deployment.serve().args(["--memory", "1000000GiB"]));
    assert!(message.contains("memory.budget"), "{message}");

    let message = refused(deployment.serve().args(["--log", "=="]));
    assert!(message.contains("log filter"), "{message}");

    std::fs::remove_file(deployment.path().join("certs/node-1.key")).unwrap();
    let message = refused(&mut deployment.serve());
    assert!(
        message.contains("node-1.key") && message.contains("generation certs"),
        "{message}"
    );
}

#[test]
fn too_little_locked_memory_is_named_with_its_remedy() {
    if !has_io_uring() {
        return;
    }
    let deployment = Deployment::new();
    let script = format!("ulimit -l 64 && GENERATION_IO_BACKEND=io_uring exec {BINARY} serve --config node.toml");
    let mut command = if rustix::process::geteuid().is_root() {
        // The limit does not bind who has the capability.
        let mut command = Command::new("setpriv");
        command.args([
            "--bounding-set",
            "-ipc_lock",
            "--inh-caps",
            "-ipc_lock",
            "sh",
            "-c",
            &script,
        ]);
        command
    } else {
        let mut command = Command::new("sh");
        command.args(["-c", &script]);
        command
    };
    let message = refused(command.current_dir(deployment.path()));
    assert!(
        ["512.0 KiB", "LimitMEMLOCK=", "Kubernetes"]
            .iter()
            .all(|part| message.contains(part)),
        "{message}"
    );
}

#[test]
fn too_few_addresses_are_named_with_their_remedy() {
    let deployment = Deployment::new();
    let mut command = Command::new("sh");
    command.args([
        "-c",
        &format!("ulimit -v 4194304 && exec {BINARY} serve --config node.toml"),
    ]);
    let message = refused(command.current_dir(deployment.path()));
    assert!(message.contains("4.0 GiB") && message.contains("LimitAS="), "{message}");
}

/// aarch64 with 39 bits has 512 GiB of addresses. A sixteenth of them serve a sixteenth of the most shards.
#[test]
fn many_shards_fit_in_few_addresses() {
    let deployment = Deployment::new();
    deployment.configure("durability = \"memory\"");
    let path = deployment.path().join("node.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replace("shards = 4", "shards = 256")).unwrap();
    let mut command = Command::new("sh");
    command.args([
        "-c",
        &format!(
            "ulimit -v {} && exec {BINARY} serve --config node.toml --json",
            32 << 20
        ),
    ]);
    let mut server = Process::start(command.current_dir(deployment.path()));
    server.ready();
    let put = kv(deployment.path(), &["put", "x", "1", "--config", "client.toml"]);
    assert_eq!(put.status.code(), Some(0), "{put:?}");
}

/// Runs `serve`, set to io_uring, where `io_uring_setup` fails with `errno`.
fn serve_without_io_uring(deployment: &Deployment, errno: i32) -> String {
    let mut serve = deployment.serve();
    serve.env("GENERATION_IO_BACKEND", "io_uring");
    filtered(&[libc::SYS_io_uring_setup], failing(errno), || refused(&mut serve))
}

#[test]
fn a_kernel_without_io_uring_is_named_with_its_remedy() {
    let deployment = Deployment::new();
    let message = serve_without_io_uring(&deployment, libc::ENOSYS);
    assert!(
        message.contains("io_uring") && message.contains("Linux 5.11"),
        "{message}"
    );
    let message = serve_without_io_uring(&deployment, libc::EPERM);
    assert!(
        message.contains("kernel.io_uring_disabled") && message.contains("seccomp"),
        "{message}"
    );
    assert!(!deployment.path().join("data").exists());
}
