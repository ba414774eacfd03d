//! The guard: the process between `generation lock`, which is the *holder*, and its command.
//!
//! A holder that gets SIGKILL can stop nothing, and the kernel's parent-death signal reaches only one process. So the guard starts the
//! command and adopts its orphans, which keeps all of them among its descendants. It kills them when the holder's socket closes, or when
//! the last deadline from the holder passes. It leaves the holder's process group, so a signal to that group does not kill both.
//!
//! The socket is the guard's standard input. It carries the command's standard input as a descriptor, and then one [`Order`] on each line.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, IsTerminal as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use rustix::process::{Pid, Signal, WaitOptions};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::Instant;

use super::descendants;

/// What a shell adds to the number of the signal that has ended a command.
pub(super) const SIGNALLED: i32 = 128;

/// A message from the holder.
#[derive(Serialize, Deserialize)]
enum Order {
    /// The time of [`monotonic`] at which the lock can expire.
    Deadline(Duration),
    /// The holder has got this signal.
    Forward(i32),
    /// The lock is lost.
    Stop,
}

/// The holder's handle of its guard.
pub(super) struct Guard {
    process: Child,
    socket: UnixStream,
}

impl Guard {
    /// Starts `guard`, which is a command of [`this_program`] that calls [`run`].
    pub(super) fn start(mut guard: Command) -> io::Result<Self> {
        // If the guard is killed, its descendants become the holder's.
        descendants::adopt_orphans()?;
        let (socket, other_end) = UnixStream::pair()?;
        send_stdin(&socket)?;
        socket.set_nonblocking(true)?;
        // Only the foreground group may read from a terminal, so there the command must inherit it.
        if !io::stdin().is_terminal() {
            guard.process_group(0);
        }
        let process = guard.stdin(OwnedFd::from(other_end)).spawn()?;
        Ok(Self { process, socket })
    }

    /// Sets the time at which the command and its descendants are killed.
    pub(super) fn set_deadline(&self, deadline: Instant) {
        let now = monotonic();
        self.send(&Order::Deadline(now + deadline.duration_since(Instant::now())));
    }

    /// Passes a signal on to the command.
    pub(super) fn forward(&self, signal: Signal) {
        self.send(&Order::Forward(signal.as_raw()));
    }

    /// Ends the command and its descendants, by SIGTERM and then SIGKILL.
    pub(super) fn stop(&self) {
        self.send(&Order::Stop);
    }

    /// The guard's status once it has ended, which is the command's as a shell reports it.
    pub(super) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.process.try_wait()?;
        if status.is_some_and(|status| status.code().is_none()) {
            descendants::kill(|| reap(|_, _| ()).any_ended);
        }
        Ok(status)
    }

    fn send(&self, order: &Order) {
        let line = serde_json::to_string(order).expect("invariant: an order is JSON") + "\n";
        // A guard that has ended is noticed by its status, and one that does not read keeps its earlier deadline.
        let _ = (&self.socket).write_all(line.as_bytes());
    }
}

/// Ends the descendants that a guard has left to the holder, by SIGTERM and after `grace` by SIGKILL.
pub(super) async fn end_descendants(grace: Duration) {
    descendants::signal(Signal::TERM, |_| true);
    let kill_at = Instant::now() + grace;
    while reap(|_, _| ()).any_left && Instant::now() < kill_at {
        tokio::time::sleep(grace / 20).await;
    }
    descendants::kill(|| reap(|_, _| ()).any_ended);
}

/// A command that starts `generation lock` again with one of its hidden options.
pub(super) fn this_program(option: &str, command: &[OsString], json: bool) -> Command {
    let mut again = Command::new("/proc/self/exe");
    again.args(["lock", "-", option]).args(json.then_some("--json"));
    again.arg("--").args(command);
    again
}

/// The signals that are meant for the command. One that is ignored, as under `nohup`, stays ignored in all processes.
pub(super) fn forwarded_signals() -> io::Result<impl Stream<Item = Signal> + Unpin> {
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

/// Runs `command` to its end, and returns its exit code as a shell reports it. `grace` is the time between SIGTERM and SIGKILL.
pub(super) async fn run(command: &[OsString], grace: Duration, json: bool) -> io::Result<i32> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let stdin = receive_stdin(&socket)?;
    socket.set_nonblocking(true)?;
    let mut orders = BufReader::new(tokio::net::UnixStream::from_std(socket)?).lines();
    let mut exited = unix::signal(SignalKind::child())?;
    // A service manager signals every process. The holder forwards what is meant for the command.
    let mut signals = forwarded_signals()?;
    let mut job = Job::start(command, stdin, grace, json)?;
    let mut deadline = None;
    loop {
        let kill_at = deadline.into_iter().chain(job.kill_at).min();
        let pause = kill_at.map(|at: Duration| at.saturating_sub(monotonic()));
        tokio::select! {
            biased;
            line = orders.next_line(), if !job.is_killed => {
                match line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()) {
                    Some(Order::Deadline(at)) => deadline = Some(at),
                    Some(Order::Forward(signal)) => job.forward(signal),
                    Some(Order::Stop) => job.stop(),
                    None => job.kill(),
                }
            }
            Some(_) = signals.next() => job.is_interrupted = true,
            _ = exited.recv() => {}
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() && !job.is_killed => job.kill(),
        }
        if let Some(code) = job.outcome() {
            return Ok(code);
        }
    }
}

/// The command and its descendants.
struct Job {
    pid: Pid,
    /// Whether the command leads a process group of its own.
    has_group: bool,
    grace: Duration,
    /// The command's exit code, once it has ended.
    code: Option<i32>,
    /// Whether the command was sent a signal. Its descendants then end with it.
    is_interrupted: bool,
    /// The time of [`monotonic`] at which SIGKILL follows SIGTERM.
    kill_at: Option<Duration>,
    is_killed: bool,
}

impl Job {
    /// Starts this program again, which asks for the parent-death signal and then becomes the command.
    fn start(command: &[OsString], stdin: OwnedFd, grace: Duration, json: bool) -> io::Result<Self> {
        descendants::adopt_orphans()?;
        let has_group = !stdin.is_terminal();
        let mut command = this_program(&format!("--child-of={}", std::process::id()), command, json);
        if has_group {
            command.process_group(0);
        }
        let pid = Pid::from_child(&command.stdin(stdin).spawn()?);
        if !has_group {
            // With a mere group of its own, the guard would make the terminal's group suspendable where no shell can resume it.
            rustix::process::setsid()?;
        }
        Ok(Self {
            pid,
            has_group,
            grace,
            code: None,
            is_interrupted: false,
            kill_at: None,
            is_killed: false,
        })
    }

    fn forward(&mut self, signal: i32) {
        self.is_interrupted = true;
        let Some(signal) = Signal::from_named_raw(signal).filter(|_| self.code.is_none()) else {
            return;
        };
        // It may have ended. A terminal sends SIGINT and SIGQUIT to the whole group itself.
        if self.has_group {
            let _ = rustix::process::kill_process_group(self.pid, signal);
        } else if ![Signal::INT, Signal::QUIT].contains(&signal) {
            let _ = rustix::process::kill_process(self.pid, signal);
        }
    }

    /// Sends SIGTERM to the command and all its descendants, once.
    fn stop(&mut self) {
        if self.kill_at.is_some() {
            return;
        }
        self.kill_at = Some(monotonic() + self.grace);
        // A group that has had a signal is ending already, and a second one can mean "skip the clean-up".
        let is_group_ending = self.code.is_some() && self.is_interrupted;
        descendants::signal(Signal::TERM, |process| {
            !is_group_ending || process.group != Some(self.pid)
        });
    }

    fn kill(&mut self) {
        self.is_killed = true;
        descendants::kill(|| self.reap().any_ended);
    }

    /// The command's exit code, once the guard has nothing more to do. A command that ends by itself may leave processes behind.
    fn outcome(&mut self) -> Option<i32> {
        let any_left = self.reap().any_left;
        let code = self.code?;
        let has_ended_by_itself = !self.is_interrupted && self.kill_at.is_none() && code <= SIGNALLED;
        if has_ended_by_itself || self.is_killed || !any_left {
            return Some(code);
        }
        self.stop();
        None
    }

    fn reap(&mut self) -> Reaped {
        reap(|pid, code| {
            if pid == self.pid {
                self.code.get_or_insert(code);
            }
        })
    }
}

/// The state of this process's children after [`reap`].
struct Reaped {
    any_ended: bool,
    any_left: bool,
}

/// Calls `ended` with each child that has ended, and its exit code as a shell reports it.
fn reap(mut ended: impl FnMut(Pid, i32)) -> Reaped {
    let mut any_ended = false;
    loop {
        let waited = rustix::process::wait(WaitOptions::NOHANG);
        let Ok(Some((pid, status))) = waited else {
            let any_left = waited.is_ok();
            return Reaped { any_ended, any_left };
        };
        let signalled = status.terminating_signal().map(|signal| SIGNALLED + signal);
        ended(pid, status.exit_status().or(signalled).unwrap_or(1));
        any_ended = true;
    }
}

/// The clock of [`Instant`], in a form that two processes can compare.
fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

fn send_stdin(socket: &UnixStream) -> io::Result<()> {
    let stdin = io::stdin();
    let descriptors = [stdin.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    rustix::net::sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

fn receive_stdin(socket: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC;
    rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?;
    let stdin = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    stdin.ok_or_else(|| io::Error::other("the lock's holder has sent no standard input"))
}
