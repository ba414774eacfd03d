//! The processes below `generation lock` end with its hold on the lock.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::processes::{Cluster, is_running, wait_until};

/// Writes the ids of the holder, the guard and three descendants: a child, one in another session, and an orphan. They ignore SIGTERM.
const FAMILY: &str = "
    echo $(cut -d' ' -f4 /proc/$PPID/stat) $PPID >ids.new
    trap '' TERM HUP
    sleep 3600 & echo $! >>ids.new
    setsid sleep 3600 & echo $! >>ids.new
    (setsid sleep 3600 & echo $! >>ids.new)
    trap - TERM HUP
    mv ids.new ids
    read -r code
    exit $code";

/// A running [`FAMILY`]. What is left of it is killed with this value.
struct Family {
    started: Child,
    holder: Pid,
    guard: Pid,
    descendants: Vec<Pid>,
}

impl Family {
    fn start(cluster: &Cluster, mut command: Command) -> Self {
        let path = cluster.directory().join("ids");
        command.env("GENERATION_CONFIG", cluster.config());
        let started = command.stdin(Stdio::piped()).process_group(0).spawn().unwrap();
        wait_until("the command", || path.exists());
        let ids = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        let mut ids = ids
            .split_whitespace()
            .map(|id| Pid::from_raw(id.parse().unwrap()).unwrap());
        Self {
            started,
            holder: ids.next().unwrap(),
            guard: ids.next().unwrap(),
            descendants: ids.collect(),
        }
    }

    fn under_lock(cluster: &Cluster, name: &str, ttl: &str) -> Self {
        let mut command = cluster.command();
        command.args(["lock", name, "--ttl", ttl, "--timeout", "60s", "--", "sh", "-c", FAMILY]);
        Self::start(cluster, command)
    }

    /// Runs `script` and then the family under a lock, on a terminal whose keyboard is the standard input.
    fn on_terminal(cluster: &Cluster, name: &str, script: &str) -> Self {
        // A test run that was started in the background inherits an ignored SIGINT.
        let mut command = Command::new("env");
        command.args(["--default-signal=INT", "script"]);
        let line = format!("exec \"$G\" lock {name} --ttl 1h --timeout 60s -- sh -c \"$SCRIPT\"");
        command
            .current_dir(cluster.directory())
            .args(["-qec", &line, "/dev/null"]);
        command.env("G", generation_testkit::binary()).env("SHELL", "/bin/sh");
        command.env("SCRIPT", format!("{script}{FAMILY}")).stdout(Stdio::null());
        Self::start(cluster, command)
    }

    fn send(&mut self, input: &str) {
        let stdin = self.started.stdin.as_mut().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
    }

    fn running(&self) -> usize {
        self.descendants.iter().filter(|pid| is_running(**pid)).count()
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_until("the holder's end", || self.started.try_wait().unwrap().is_some());
        self.started.wait().unwrap().code()
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        for pid in self.descendants.iter().filter(|pid| is_running(**pid)) {
            let _ = kill_process(*pid, Signal::KILL);
        }
        let _ = self.started.kill();
        let _ = self.started.wait();
    }
}

#[test]
fn descendants_end_however_the_holder_ends() {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "1"]);

    let family = Family::under_lock(&cluster, "killed", "1h");
    assert_eq!(family.running(), 3);
    kill_process_group(family.holder, Signal::KILL).unwrap();
    wait_until("the descendants of a killed holder", || family.running() == 0);

    let mut family = Family::under_lock(&cluster, "terminated", "1h");
    kill_process(family.holder, Signal::TERM).unwrap();
    assert_eq!((family.exit_code(), family.running()), (Some(128 + 15), 0));

    let mut family = Family::under_lock(&cluster, "unguarded", "1h");
    kill_process(family.guard, Signal::KILL).unwrap();
    assert_eq!((family.exit_code(), family.running()), (Some(128 + 9), 0));

    let mut family = Family::under_lock(&cluster, "suspended", "10s");
    kill_process(family.holder, Signal::STOP).unwrap();
    wait_until("the descendants of a suspended holder", || family.running() == 0);
    kill_process(family.holder, Signal::CONT).unwrap();
    assert_eq!(family.exit_code(), Some(6));

    // A command may start a service.
    let mut family = Family::under_lock(&cluster, "finished", "1h");
    family.send("3\n");
    assert_eq!((family.exit_code(), family.running()), (Some(3), 3));
}

#[test]
fn a_command_has_the_terminal_and_its_descendants_still_end() {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "1"]);

    let mut family = Family::on_terminal(&cluster, "read", "stty -echo </dev/tty || exit");
    family.send("42\n");
    assert_eq!(family.exit_code(), Some(42));

    let mut family = Family::on_terminal(&cluster, "interrupted", "trap 'exit 7' INT");
    family.send("\x03");
    assert_eq!((family.exit_code(), family.running()), (Some(7), 0));

    let family = Family::on_terminal(&cluster, "killed", "");
    kill_process(family.holder, Signal::KILL).unwrap();
    wait_until("the descendants of a killed holder", || family.running() == 0);
}
