//! `generation lock`: runs a command while holding a lock.
//!
//! The command must not outlive the lock. Without a renewal it gets SIGTERM early enough for SIGKILL to precede the lock's expiry, and the
//! kernel kills it if this process dies. Both signals also go to its descendants. Unless standard input is a terminal, it gets a process
//! group of its own.

mod descendants;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use generation_client::{Lock, LockGuard, LockLost};
use generation_proto::keyspace::DATABASES;
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, block_on, positive_duration};
use super::{Exit, Failure, Globals, State};

/// Options of `generation lock`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation lock locks/migrate -- ./migrate.sh\n  \
    generation lock locks/cron --no-wait -- ./nightly.sh   # exit code 4 if it runs elsewhere\n\n\
    The command finds the fencing token in $GENERATION_LOCK_TOKEN, and its exit code is passed on.\n\
    If the lock is lost, the command gets SIGTERM and then SIGKILL, and the exit code is 6. Both come before the lock \
    can expire.")]
pub struct Args {
    /// The key that holds the lock.
    name: OsString,
    /// How long the lock outlives this process if it dies; 100ms to 24h. It is renewed in the background.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = positive_duration)]
    ttl: Duration,
    /// Give up with exit code 4 after this long, instead of waiting for ever.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    wait: Option<Duration>,
    /// Give up with exit code 4 at once if the lock is held.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// What others see as the holder; the host name and process id by default.
    #[arg(long, value_name = "TEXT")]
    owner: Option<String>,
    /// Time between SIGTERM and SIGKILL when the lock is lost, at most a third of --ttl [default: a tenth of --ttl, at most 1s].
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    kill_after: Option<Duration>,
    /// The database of the lock's key, from 0 to 15.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    database: u8,
    /// Become the command, and die with this parent process.
    #[arg(long, hide = true, value_name = "PID")]
    child_of: Option<i32>,
    #[command(flatten)]
    connection: Connection,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Args {
    /// The time between SIGTERM and SIGKILL. It is taken from the time that a renewal has, so it is limited.
    fn grace(&self) -> Duration {
        let default = Duration::from_secs(1).min(self.ttl / 10);
        self.kill_after.map_or(default, |asked| asked.min(self.ttl / 3))
    }
}

/// Runs `generation lock`. Unlike other commands, it ends with another program's exit code.
pub fn run(args: &Args, globals: &Globals) -> Result<ExitCode, Failure> {
    if let Some(parent) = args.child_of {
        return Ok(become_command(parent, &args.command, globals));
    }
    block_on(async {
        let client = args.connection.in_database(args.database).connect_for_data().await?;
        let owner = args.owner.clone().unwrap_or_else(|| {
            format!(
                "{}:{}",
                rustix::system::uname().nodename().to_string_lossy(),
                std::process::id()
            )
        });
        let result = hold(
            args,
            &client.lock(args.name.as_bytes()).ttl(args.ttl).owner(owner),
            globals,
        )
        .await;
        client.close().await;
        result
    })
}

async fn hold(args: &Args, lock: &Lock, globals: &Globals) -> Result<ExitCode, Failure> {
    let wait = if args.no_wait {
        Duration::ZERO
    } else {
        args.wait.unwrap_or(Duration::MAX)
    };
    let Some(guard) = lock.acquire_within(wait).await? else {
        let holder = lock.holder().await.ok().flatten();
        let by = holder.map(|holder| format!(" by {:?}", String::from_utf8_lossy(&holder.owner)));
        let message = format!("the lock is held{}; the command was not run", by.unwrap_or_default());
        return Err(Failure::new(Exit::ConditionFailed, message)
            .with_code("lock_held")
            .with_state(State::Rejected));
    };
    let ended = supervise(args, &guard, globals).await;
    let was_held = guard.is_held();
    let released = guard.release().await;
    let lost = |message: String| {
        Failure::new(Exit::InDoubt, message)
            .with_code("lock_lost")
            .with_state(State::InDoubt)
    };
    let status = match ended {
        Ok(Ok(status)) => status,
        Ok(Err(reason)) => return Err(lost(format!("{reason}; the command was stopped"))),
        Err(error) => return Err(Failure::new(Exit::Rejected, format!("cannot run the command: {error}"))),
    };
    if !was_held || released == Ok(false) {
        return Err(lost(format!("the lock was lost before the command ended ({status})")));
    }
    if let Err(error) = released {
        let message = format!("the lock could not be released, and will expire: {error}");
        Failure {
            message,
            ..error.into()
        }
        .report(globals.json);
    }
    // As a shell reports it.
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(ExitCode::from(
        code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1),
    ))
}

/// Runs the command to its end, passes signals on to it, and stops it if the lock is lost.
async fn supervise(args: &Args, guard: &LockGuard, globals: &Globals) -> io::Result<Result<ExitStatus, LockLost>> {
    let mut exited = unix::signal(SignalKind::child())?;
    let mut signals = forwarded_signals()?;
    let mut job = Job::start(args, guard.token(), globals)?;
    let (mut lost, mut kill_at, grace) = (None, None, args.grace());
    let mut valid_until = Instant::now();
    loop {
        if let Some(status) = job.child.try_wait()? {
            if lost.is_some() {
                job.stop_remains();
            }
            return Ok(lost.map_or(Ok(status), Err));
        }
        valid_until = guard.valid_until().map_or(valid_until, Instant::from_std);
        let term_at = valid_until.checked_sub(grace).unwrap_or(valid_until);
        let reason = tokio::select! {
            _ = exited.recv() => continue,
            Some(signal) = signals.next() => {
                // A terminal sends these two to the whole group itself.
                if job.has_group || ![Signal::INT, Signal::QUIT].contains(&signal) {
                    job.signal(signal);
                }
                continue;
            }
            () = sleep_until(kill_at.unwrap_or(valid_until)), if kill_at.is_some() => {
                job.stop(Signal::KILL);
                kill_at = None;
                continue;
            }
            reason = guard.lost(), if lost.is_none() => reason,
            () = sleep_until(term_at), if lost.is_none() => {
                if guard.valid_until().is_some_and(|until| until > valid_until.into_std()) {
                    continue;
                }
                LockLost::NotRenewed { cause: None }
            }
        };
        (lost, kill_at) = (Some(reason), Some(valid_until.min(Instant::now() + grace)));
        job.stop(Signal::TERM);
    }
}

/// The signals that are meant for the command. One that is ignored, as under `nohup`, stays ignored in both processes.
fn forwarded_signals() -> io::Result<impl Stream<Item = Signal> + Unpin> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0);
    let mut streams = Vec::new();
    for signal in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM] {
        if ignored & (1 << (signal.as_raw() - 1)) == 0 {
            let mut received = unix::signal(SignalKind::from_raw(signal.as_raw()))?;
            streams.push(stream::poll_fn(move |cx| received.poll_recv(cx)).map(move |()| signal));
        }
    }
    Ok(stream::select_all(streams))
}

/// The running command.
struct Job {
    child: Child,
    /// Whether it leads a process group of its own.
    has_group: bool,
}

impl Job {
    /// Starts this program again, which asks for the parent-death signal and then becomes the command.
    fn start(args: &Args, token: u64, globals: &Globals) -> io::Result<Self> {
        // Only the foreground group may read from a terminal.
        let has_group = !io::stdin().is_terminal();
        let mut command = Command::new("/proc/self/exe");
        command
            .args(["lock", "-", "--child-of", &std::process::id().to_string()])
            .args(globals.json.then_some("--json"))
            .arg("--")
            .args(&args.command)
            .env("GENERATION_LOCK_NAME", &args.name)
            .env("GENERATION_LOCK_TOKEN", token.to_string());
        if has_group {
            command.process_group(0);
        }
        Ok(Self {
            child: command.spawn()?,
            has_group,
        })
    }

    /// Signals the command and all its descendants.
    fn stop(&self, signal: Signal) {
        descendants::adopt_orphans();
        self.signal(signal);
        // The command and its group have it already, and a second SIGTERM can mean "skip the clean-up".
        let pid = Pid::from_child(&self.child);
        descendants::signal(signal, |process| process.pid != pid && process.group != Some(pid));
    }

    /// Kills what the command has left behind.
    fn stop_remains(&self) {
        if self.has_group {
            self.signal(Signal::KILL);
        }
        descendants::signal(Signal::KILL, |_| true);
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        // It may have ended.
        let _ = if self.has_group {
            rustix::process::kill_process_group(pid, signal)
        } else {
            rustix::process::kill_process(pid, signal)
        };
    }
}

/// Replaces this process by the command. It returns only on failure, with a shell's exit code for it.
fn become_command(parent: i32, command: &[OsString], globals: &Globals) -> ExitCode {
    let error = match rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        Ok(()) if rustix::process::getppid() == Pid::from_raw(parent.max(0)) => {
            Command::new(&command[0]).args(&command[1..]).exec()
        }
        Ok(()) => io::Error::other("the lock's holder has died"),
        Err(error) => error.into(),
    };
    Failure::usage(format!("cannot run {}: {error}", command[0].display())).report(globals.json);
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    })
}
