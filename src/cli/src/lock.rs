//! `generation lock`: runs a command while holding a lock.
//!
//! The command must not outlive the lock. Without a renewal it gets SIGTERM early enough for SIGKILL to precede the lock's expiry. Both
//! signals also go to its descendants. They come from a second process, the guard, which also acts if this one is killed or suspended.
//! Unless standard input is a terminal, the command gets a process group of its own.

mod descendants;
mod guard;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use futures_util::StreamExt as _;
use generation_client::{Lock, LockGuard, LockLost};
use generation_proto::keyspace::DATABASES;
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep_until};

use self::guard::{Guard, SIGNALLED};
use super::connection::{Connection, block_on, positive_duration};
use super::{Exit, Failure, Globals, State};

/// A wait in which the runtime delivers the signals that the process has already received.
const SIGNAL_DELIVERY: Duration = Duration::from_millis(1);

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
    /// Be the guard of the command, with this time between SIGTERM and SIGKILL.
    #[arg(long, hide = true, value_name = "DURATION", value_parser = positive_duration)]
    guard: Option<Duration>,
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
        if let Some(grace) = args.guard {
            let code = guard::run(&args.command, grace, globals.json).await;
            return Ok(exit_code(Some(code.map_err(|error| cannot_run(&error))?)));
        }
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
        Err(error) => return Err(cannot_run(&error)),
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
    let signalled = status.signal().map(|signal| SIGNALLED + signal);
    Ok(exit_code(status.code().or(signalled)))
}

/// Runs the command to its end, passes signals on to it, and stops it if the lock is lost.
async fn supervise(args: &Args, lock: &LockGuard, globals: &Globals) -> io::Result<Result<ExitStatus, LockLost>> {
    let mut exited = unix::signal(SignalKind::child())?;
    let mut signals = guard::forwarded_signals()?;
    let grace = args.grace();
    let option = format!("--guard={}ms", grace.as_millis().max(1));
    let mut command = guard::this_program(&option, &args.command, globals.json);
    command.env("GENERATION_LOCK_NAME", &args.name);
    command.env("GENERATION_LOCK_TOKEN", lock.token().to_string());
    let mut guard = Guard::start(command)?;
    let mut lost = None;
    let mut is_interrupted = false;
    let mut valid_until = Instant::now();
    loop {
        if let Some(status) = guard.try_wait()? {
            // A terminal signals the command directly, so it can end before the guard has heard of that signal.
            let late_signal = tokio::time::timeout(SIGNAL_DELIVERY, signals.next()).await;
            if is_interrupted || matches!(late_signal, Ok(Some(_))) {
                guard::end_descendants(grace).await;
            }
            return Ok(lost.map_or(Ok(status), Err));
        }
        if let Some(until) = lock.valid_until().filter(|until| *until > valid_until.into_std()) {
            valid_until = until.into();
            guard.set_deadline(valid_until);
        }
        let term_at = valid_until.checked_sub(grace).unwrap_or(valid_until);
        let reason = tokio::select! {
            _ = exited.recv() => continue,
            Some(signal) = signals.next() => {
                is_interrupted = true;
                guard.forward(signal);
                continue;
            }
            reason = lock.lost(), if lost.is_none() => reason,
            // The guard learns of a renewal long before its deadline.
            () = sleep_until(term_at.min(Instant::now() + args.ttl / 10)), if lost.is_none() => {
                if Instant::now() < term_at || lock.valid_until().is_some_and(|until| until > valid_until.into_std()) {
                    continue;
                }
                LockLost::NotRenewed { cause: None }
            }
        };
        lost = Some(reason);
        guard.set_deadline(valid_until);
        guard.stop();
    }
}

/// An exit code as this process can have it.
fn exit_code(code: Option<i32>) -> ExitCode {
    ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
}

fn cannot_run(error: &io::Error) -> Failure {
    Failure::new(Exit::Rejected, format!("cannot run the command: {error}"))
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
