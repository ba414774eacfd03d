//! Real servers for the tests. `VALKEY_SERVER` names Valkey's program, and without it those tests are skipped. `REDIS_SERVERS` can name
//! releases of Redis, with colons between them. `tests/run` sets the first, and with `--long` the second.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use generation_testkit::ports::free_ports;
use generation_testkit::{Process, skip};

use super::node::{Node, Run, wait_until};

pub(super) const PASSWORD: &str = "s3cr3t/#";
pub(super) const ENCODED: &str = "s3cr3t%2F%23";

/// A server on loopback that ends with this value.
pub(super) struct Valkey {
    _process: Process,
    program: OsString,
    pub(super) port: u16,
    bus_port: u16,
    pub(super) tls_port: u16,
}

impl Valkey {
    /// `options` may hold `TLS_PORT`.
    pub(super) fn start(directory: &Path, options: &str) -> Option<Self> {
        let Some(binary) = std::env::var_os("VALKEY_SERVER") else {
            skip("VALKEY_SERVER is not set");
            return None;
        };
        Some(Self::start_program(&binary, directory, options))
    }

    /// Valkey, and then the servers of `REDIS_SERVERS`, one at a time. Each has a directory of its own.
    pub(super) fn each(options: &str, mut test: impl FnMut(&Self, &Path)) {
        let others = std::env::var_os("REDIS_SERVERS").filter(|paths| !paths.is_empty());
        let others = others.iter().flat_map(std::env::split_paths).map(Some);
        for program in [None].into_iter().chain(others) {
            let directory = tempfile::tempdir().unwrap();
            let server = match &program {
                Some(program) => Some(Self::start_program(program.as_os_str(), directory.path(), options)),
                None => Self::start(directory.path(), options),
            };
            // Shown when the test fails.
            println!("{program:?}");
            if let Some(server) = server {
                test(&server, directory.path());
            }
        }
    }

    fn start_program(binary: &OsStr, directory: &Path, options: &str) -> Self {
        let [port, bus_port, tls_port] = free_ports();
        let options = options.replace("TLS_PORT", &tls_port.to_string());
        // Redis 6 lacks this option.
        let bus = options
            .contains("--cluster-enabled")
            .then(|| format!("--cluster-port {bus_port}"));
        let bus = bus.unwrap_or_default();
        let options = format!(
            "--bind 127.0.0.1 --port {port} {bus} --cluster-config-file {port}.conf --requirepass {PASSWORD} {options}"
        );
        let mut command = Command::new(binary);
        command
            .current_dir(directory)
            .args(["--save", "", "--logfile", "/dev/stderr"])
            .args(options.split_whitespace());
        let valkey = Self {
            _process: Process::start(&mut command),
            program: binary.to_owned(),
            port,
            bus_port,
            tls_port,
        };
        wait_until("Valkey to listen", || {
            valkey
                .connect(0)
                .and_then(|mut connection| redis::cmd("PING").exec(&mut connection))
                .is_ok()
        });
        valkey
    }

    /// Starts a replica of the same release in a directory below `directory`, and waits until it is attached.
    pub(super) fn replica(&self, directory: &Path, options: &str) -> Self {
        let directory = tempfile::tempdir_in(directory).unwrap().keep();
        let options = format!("--replicaof 127.0.0.1 {} --masterauth {PASSWORD} {options}", self.port);
        let replica = Self::start_program(&self.program, &directory, &options);
        replica.await_primary(self);
        replica
    }

    /// Waits until this replica has all that its primary has now.
    pub(super) fn await_primary(&self, primary: &Self) {
        let offset = |server: &Self| server.info("master_repl_offset").parse::<u64>().unwrap();
        let wanted = offset(primary);
        wait_until("the replica", || {
            self.info("master_link_status") == "up" && offset(self) >= wanted
        });
    }

    /// A field of `INFO`; empty if there is none.
    pub(super) fn info(&self, name: &str) -> String {
        let info: String = self.ask("INFO");
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_default().to_owned()
    }

    /// Makes a cluster of two servers, each with half of the slots.
    pub(super) fn form_cluster(&self, second: &Self) {
        second.ask::<()>("CLUSTER ADDSLOTSRANGE 8192 16383");
        self.ask::<()>(&format!(
            "CLUSTER ADDSLOTSRANGE 0 8191; CLUSTER MEET 127.0.0.1 {} {}",
            second.port, second.bus_port
        ));
        for valkey in [self, second] {
            wait_until("the cluster to form", || {
                valkey.ask::<String>("CLUSTER INFO").contains("cluster_state:ok")
            });
        }
    }

    /// Writes keys of every type and encoding to the databases 0 and 5.
    pub(super) fn fill(&self) {
        let commands = include_str!("../../../../../tests/data/every-type.redis");
        // The file has quotes and escapes, which a server reads in inline commands.
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        write!(socket, "AUTH {PASSWORD}\n{commands}QUIT\n").unwrap();
        let replies = BufReader::new(socket).lines().map(Result::unwrap);
        assert_eq!(
            replies.filter(|line| line.starts_with('-')).collect::<Vec<_>>(),
            [""; 0]
        );
    }

    pub(super) fn url(&self) -> String {
        format!("redis://:{ENCODED}@127.0.0.1:{}", self.port)
    }

    pub(super) fn connect(&self, database: u8) -> redis::RedisResult<redis::Connection> {
        redis::Client::open(format!("{}/{database}", self.url()))?.get_connection()
    }

    /// Runs commands that are separated by semicolons, and returns the last reply.
    pub(super) fn ask<T: redis::FromRedisValue>(&self, commands: &str) -> T {
        ask(&mut self.connect(0).unwrap(), commands)
    }
}

/// Runs commands that are separated by semicolons, and returns the last reply.
#[track_caller]
pub(super) fn ask<T: redis::FromRedisValue>(connection: &mut redis::Connection, commands: &str) -> T {
    let mut reply = redis::Value::Nil;
    for command in commands.split(';') {
        let words: Vec<&str> = command.split_whitespace().collect();
        reply = redis::cmd(words[0]).arg(&words[1..]).query(connection).expect(command);
    }
    T::from_redis_value(reply).unwrap()
}

/// Runs an import, which must exit with `code` and never show the password.
#[track_caller]
pub(super) fn import(node: &Node, url: &str, options: &[&str], code: i32) -> Run {
    let run = node.kv(&[&["import", url, "--json", "--timeout", "60s"], options].concat());
    assert_eq!(run.code, code, "{run:?}");
    assert!(
        !run.stderr.contains("s3cr3t") && !run.text().contains("s3cr3t"),
        "{run:?}"
    );
    run
}
