//! A Postgres server in a temporary directory. It trusts its Unix socket, and asks for passwords on the loopback address.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::ports::free_ports;
use crate::server::{START_ATTEMPTS, Server};

/// The password of the superuser `admin`, and the same for a URL.
pub const PASSWORD: &str = "hunter2:@/\\";
const ENCODED_PASSWORD: &str = "hunter2%3A%40%2F%5C";

/// A data directory, and its server if that runs.
#[derive(Debug)]
pub struct Postgres {
    pooler: Option<Server>,
    server: Option<Server>,
    /// Its port.
    pub port: u16,
    /// The user and group that it runs as, if the test runs as root, which Postgres refuses.
    account: Option<(u32, u32)>,
    root: TempDir,
}

impl Postgres {
    /// Creates the data directory.
    #[expect(clippy::new_without_default, reason = "it runs a command")]
    pub fn new() -> Self {
        // The server's user must be able to reach it, and a socket's path is short.
        let root = tempfile::tempdir_in("/tmp").unwrap();
        let account = (root.path().metadata().unwrap().uid() == 0).then(unprivileged_account);
        let this = Self {
            pooler: None,
            server: None,
            port: 5432,
            account,
            root,
        };
        this.give(this.root.path());
        let mut initdb = Command::new(program("initdb"));
        initdb
            .env_clear()
            .args(["--no-sync", "--no-locale", "-E", "UTF8", "-U", "admin", "-D", "data"]);
        initdb.args(["--auth-local=trust", "--auth-host=scram-sha-256", "--pwfile"]);
        run(this.as_owner(initdb.arg(this.write("password", PASSWORD))));
        this
    }

    /// Starts it on a free port of the loopback address, with `settings` of the form `name=value`.
    pub fn start(&mut self, settings: &[&str]) {
        let mut log = String::new();
        for _ in 0..START_ATTEMPTS {
            [self.port] = free_ports();
            match self.try_start(&[settings, &["listen_addresses=127.0.0.1"]].concat()) {
                Ok(()) => return,
                Err(failure) => log = failure,
            }
        }
        panic!("PostgreSQL did not start:\n{log}");
    }

    /// Starts it on its Unix socket alone, which no other process can take while it is down.
    pub fn start_on_socket(&mut self) {
        self.try_start(&["listen_addresses="]).unwrap();
    }

    /// Puts `$PGBOUNCER` or `pgbouncer` in front of it, in transaction mode with one connection, and returns the address. `None`, with
    /// the test reported as skipped, where there is no such program.
    pub fn start_pooler(&mut self) -> Option<String> {
        let program = std::env::var_os("PGBOUNCER").map_or_else(|| "pgbouncer".into(), PathBuf::from);
        if !Command::new(&program)
            .arg("--version")
            .output()
            .is_ok_and(|output| output.status.success())
        {
            crate::skip("there is no PgBouncer");
            return None;
        }
        let directory = self.directory();
        let port = self.port;
        // The server's user may have no access to the program, so it drops its privileges itself.
        let user = self.account.map_or("", |_| "user = nobody");
        let sockets = self.root.path().join("pooler");
        fs::create_dir(&sockets).unwrap();
        fs::set_permissions(&sockets, fs::Permissions::from_mode(0o777)).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o711)).unwrap();
        let settings = format!(
            "[databases]\npostgres = host={directory} port={port} user=admin\n[pgbouncer]\nunix_socket_dir = {directory}/pooler\n\
             listen_port = 6432\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n{user}\n"
        );
        let url = format!("postgres://admin@:6432/postgres?host={directory}/pooler");
        let mut command = Server::command(&program, "KILL");
        command.arg(self.write("pooler.ini", &settings));
        let ready = |_| sockets.join(".s.PGSQL.6432").exists();
        self.pooler = Some(Server::start(&mut command, &self.root.path().join("pooler.log"), ready).unwrap());
        Some(url)
    }

    /// Ends all its processes at once, without a checkpoint: the next start is a crash recovery.
    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Its address over TCP, with a password.
    pub fn url(&self, query: &str) -> String {
        format!(
            "postgres://admin:{ENCODED_PASSWORD}@127.0.0.1:{}/postgres?{query}",
            self.port
        )
    }

    /// Its address over the Unix socket.
    pub fn socket_url(&self, query: &str) -> String {
        format!(
            "postgres://admin@:{}/postgres?host={}&{query}",
            self.port,
            self.directory()
        )
    }

    /// The directory of its socket and files.
    pub fn directory(&self) -> &str {
        self.root.path().to_str().unwrap()
    }

    /// What `psql` prints for a statement.
    pub fn psql(&self, statement: &str) -> String {
        let mut psql = Command::new(program("psql"));
        psql.env_clear().env("PGTZ", "UTC").env("PGCLIENTENCODING", "UTF8");
        run(psql.args(["-XAtq", "-c", statement, &self.socket_url("application_name=psql")]))
    }

    /// Writes a private file of the server's user, and returns its path.
    pub fn write(&self, name: &str, contents: &str) -> String {
        let path = self.root.path().join(name);
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        self.give(&path);
        path.to_str().unwrap().to_owned()
    }

    fn try_start(&mut self, settings: &[&str]) -> Result<(), String> {
        let mut command = Server::command(&program("postgres"), "QUIT");
        command.args(["-D", "data", "-k", self.directory(), "-p", &self.port.to_string()]);
        for setting in ["fsync=off", "shared_buffers=16MB", "autovacuum=off"]
            .iter()
            .chain(settings)
        {
            command.args(["-c", setting]);
        }
        let ready = |pid: u32| {
            let status = fs::read_to_string(self.root.path().join("data/postmaster.pid")).unwrap_or_default();
            status.starts_with(&format!("{pid}\n")) && status.lines().any(|line| line.trim() == "ready")
        };
        let server = Server::start(self.as_owner(&mut command), &self.root.path().join("log"), ready)?;
        self.server = Some(server);
        Ok(())
    }

    fn as_owner<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        if let Some((uid, gid)) = self.account {
            command.uid(uid).gid(gid);
        }
        command.current_dir(self.root.path())
    }

    /// Makes the server's user the owner of a file.
    pub fn give(&self, path: &Path) {
        if let Some((uid, gid)) = self.account {
            chown(path, Some(uid), Some(gid)).unwrap();
        }
    }
}

fn unprivileged_account() -> (u32, u32) {
    let users = fs::read_to_string("/etc/passwd").unwrap();
    let find = |prefix| users.lines().find(|line| line.starts_with(prefix));
    let fields: Vec<_> = find("postgres:")
        .or_else(|| find("nobody:"))
        .unwrap()
        .split(':')
        .collect();
    (fields[2].parse().unwrap(), fields[3].parse().unwrap())
}

/// A program of the newest of Debian's installations, or else of the one on the `PATH`.
fn program(name: &str) -> PathBuf {
    let debian = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let mut directories: Vec<_> = debian.map(|entry| entry.unwrap().path().join("bin")).collect();
    directories.sort_by(|a, b| b.cmp(a));
    directories.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    let directory = directories.iter().find(|directory| directory.join("initdb").exists());
    directory
        .expect("these tests need PostgreSQL; on Debian: sudo apt-get install postgresql")
        .join(name)
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}
