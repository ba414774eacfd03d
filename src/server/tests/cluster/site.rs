//! Nodes that are started with `generation serve` from files that the test writes, as an operator does.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use generation_server::config::gossip_port;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::processes::wait_until;

/// The `[cluster]` section of a managed cluster.
pub(crate) const MANAGED: &str = "[cluster]\nid = \"0123456789abcdef0123456789abcdef\"\n";

/// Ports that are free on every address, as are their gossip ports.
pub(crate) fn free_ports<const N: usize>() -> [u16; N] {
    let mut held = Vec::new();
    [(); N].map(|()| {
        loop {
            let own = UdpSocket::bind("127.0.0.1:0").unwrap();
            let port = own.local_addr().unwrap().port();
            if let Ok(gossip) = UdpSocket::bind(("127.0.0.1", gossip_port(port))) {
                held.push((own, gossip));
                break port;
            }
        }
    })
}

/// A directory with certificates, and the nodes that run from it.
pub(crate) struct Site {
    directory: TempDir,
    nodes: BTreeMap<u64, Child>,
}

impl Site {
    pub(crate) fn new() -> Self {
        let site = Self {
            directory: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
            nodes: BTreeMap::new(),
        };
        for line in ["certs ca --cluster prod", "certs admin ops", "certs gossip-key"] {
            site.run(line);
        }
        site
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a node's file. `text` has the top-level keys, then any sections.
    pub(crate) fn configure(&self, id: u64, text: &str) {
        if !self.path(&format!("certs/node-{id}.pem")).exists() {
            self.run(&format!("certs node {id}"));
        }
        let cores = if text.contains("cores = 2") { "" } else { "cores = 1" };
        let text = format!(
            "data_dir = \"data-{id}\"\npin = false\n{cores}\n{text}\n\
             [tls]\ncertificate = \"certs/node-{id}.pem\"\nkey = \"certs/node-{id}.key\"\n\
             [memory]\nbudget = \"64MiB\"\n[journal]\nsegment = \"4MiB\"\n[limits]\nmax_value = \"16KiB\"\n"
        );
        fs::write(self.path(&format!("node-{id}.toml")), text).unwrap();
    }

    /// Writes the administrator's configuration, and returns its path.
    pub(crate) fn seeds(&self, seeds: &[String]) -> PathBuf {
        let text = format!(
            "cluster = \"prod\"\nseeds = {seeds:?}\nca = \"certs/ca.pem\"\n\
             certificate = \"certs/admin-ops.pem\"\nkey = \"certs/admin-ops.key\"\n"
        );
        fs::write(self.path("ops.toml"), text).unwrap();
        self.path("ops.toml")
    }

    pub(crate) fn start(&mut self, id: u64) {
        let log = File::options().create(true).append(true).open(self.log(id));
        let mut serve = self.command(&format!("serve --json --config node-{id}.toml"));
        let mut node = serve.stdout(Stdio::piped()).stderr(log.unwrap()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(node.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        self.nodes.insert(id, node);
        assert!(line.contains("\"ready\":true"), "node {id} did not start");
    }

    pub(crate) fn stop(&mut self, id: u64) {
        let mut node = self.nodes.remove(&id).unwrap();
        kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
        node.wait().unwrap();
    }

    /// The output of a command that must succeed.
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.output(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The message of a command that must fail with `code`.
    pub(crate) fn refusal(&self, line: &str, code: i32) -> String {
        let output = self.output(line);
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Waits until the nodes in the JSON of a status command have these values of a field.
    pub(crate) fn wait_for_nodes(&self, command: &str, field: &str, wanted: &[String]) {
        wait_until(&format!("{field} {wanted:?} in {command}"), || {
            let output = self.output(&format!("{command} --json"));
            let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let nodes = status["nodes"].as_array().into_iter().flatten();
            nodes.map(|node| node[field].as_str().unwrap_or_default()).eq(wanted)
        });
    }

    pub(crate) fn shards(&self) -> usize {
        let status: Value = serde_json::from_str(&self.run("status --json --timeout 30s")).unwrap();
        status["shards"].as_array().unwrap().len()
    }

    fn output(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_generation"));
        command.current_dir(self.directory.path()).env_remove("GENERATION_LOG");
        command.env("GENERATION_CONFIG", "ops.toml").args(line.split(' '));
        command
    }

    fn log(&self, id: u64) -> PathBuf {
        self.path(&format!("node-{id}.log"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for (id, mut node) in std::mem::take(&mut self.nodes) {
            // It may have ended.
            let _ = node.kill();
            let _ = node.wait();
            if std::thread::panicking() {
                let log = fs::read_to_string(self.log(id)).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("node {id}:\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
            }
        }
    }
}
