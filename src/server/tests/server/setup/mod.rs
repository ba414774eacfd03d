//! `generation setup` and what follows it: forming the cluster, renewing certificates, and the checks of a start.

mod checks;
mod files;
mod rotation;

use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use generation_server::config::gossip_port;

const BINARY: &str = env!("CARGO_BIN_EXE_generation");

/// Far longer than anything here takes, even on a busy machine.
const HANG: Duration = Duration::from_mins(2);

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < HANG, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A port that is free for UDP and TCP, with its gossip port. Both lie below the ephemeral range.
fn free_port() -> u16 {
    loop {
        let mut random = [0; 2];
        getrandom::fill(&mut random).unwrap();
        let port = 10_000 + u16::from_le_bytes(random) % 10_000;
        let is_free = |port| UdpSocket::bind(("127.0.0.1", port)).is_ok();
        if is_free(port) && is_free(gossip_port(port)) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// The exit code, and standard output followed by standard error.
fn outcome(output: &Output) -> (i32, String) {
    let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    (output.status.code().unwrap_or(-1), text.concat())
}

/// A directory in which `generation setup` has written the cluster `prod`.
struct Site {
    directory: tempfile::TempDir,
    ports: Vec<u16>,
}

impl Site {
    fn new(nodes: usize, options: &str) -> Self {
        let site = Self {
            directory: tempfile::tempdir().unwrap(),
            ports: (0..nodes).map(|_| free_port()).collect(),
        };
        let hosts: Vec<String> = site.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        site.ok(&format!(
            "setup --cluster prod --memory 16MiB --set data_dir=data --set cores=1 --set pin=false --set shards=2 \
             --set network.socket_buffer=64KiB {options} {}",
            hosts.join(" ")
        ));
        site
    }

    fn path(&self, path: &str) -> PathBuf {
        self.directory.path().join(path)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(BINARY);
        command
            .current_dir(self.directory.path())
            .args(words.split_whitespace());
        command
            .env("GENERATION_CONFIG", "prod/admin/client.toml")
            .env_remove("GENERATION_LOG");
        command
    }

    fn run(&self, words: &str) -> (i32, String) {
        outcome(&self.command(words).output().unwrap())
    }

    fn ok(&self, words: &str) -> String {
        let (code, text) = self.run(words);
        assert_eq!(code, 0, "{words}: {text}");
        text
    }

    fn fails(&self, words: &str, code: i32, wanted: &str) {
        let (found, text) = self.run(words);
        assert!(
            found == code && text.contains(wanted),
            "{words}: exit code {found}: {text}"
        );
    }

    /// Starts a node, and waits until it serves.
    fn start(&self, command: &mut Command, log: &str) -> Node {
        let child = command
            .stdout(Stdio::null())
            .stderr(File::create(self.path(log)).unwrap())
            .spawn()
            .unwrap();
        let mut node = Node(child);
        wait_until("the node serves", || {
            assert!(node.0.try_wait().unwrap().is_none(), "{}", self.read(log));
            self.read(log).contains("serving")
        });
        node
    }
}

/// A process that is killed when this is dropped.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
