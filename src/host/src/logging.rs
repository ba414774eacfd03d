//! Logging: `tracing` events to standard error. Standard output is for results.
//!
//! A node's events pass through a bounded queue, because a write to standard error can block for as long as its reader wants.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::panic::PanicHookInfo;
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{Log, LogFormat};
use crate::log_queue::{QUEUE, Urgency};

/// How long an exit or a panic waits for a reader that takes nothing.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The name of the thread that writes the queue.
const WRITER_THREAD: &str = "log";

/// What openraft may say unless the rules name it: it tells of every vote and every call to a node that is away at the levels that are
/// for people, once for each shard. What matters of that, the node says itself.
/// `raft_inner` only reports calls that meet a replica which has stopped, as they do in every shutdown.
const OPENRAFT: &str = "openraft::raft::raft_inner=off,openraft=error";

/// The filter of some rules. The error is what is wrong with them.
fn filter(rules: &str) -> Result<EnvFilter, String> {
    let rules = &with_node_layers(rules);
    let rules = if rules.contains("openraft") {
        rules.to_owned()
    } else {
        // In front: of two rules for one target the later one wins.
        format!("{OPENRAFT},{rules}")
    };
    EnvFilter::try_new(rules).map_err(|error| error.to_string())
}

/// Extends a rule for `generation_node` to the crates that a node is built on.
fn with_node_layers(rules: &str) -> String {
    const LAYERS: [&str; 3] = ["generation_env", "generation_peers", "generation_raft"];
    let mut extended = Vec::new();
    for rule in rules.split(',') {
        let (target, rest) = rule.split_at(rule.find(['[', '=']).unwrap_or(rule.len()));
        if target == "generation_node" {
            // In front, so that a rule for one of those crates wins wherever it stands.
            extended.splice(..0, LAYERS.map(|layer| format!("{layer}{rest}")));
        }
        extended.push(rule.to_owned());
    }
    extended.join(",")
}

/// Whether logging can start as the configuration says. The error is a filter that cannot be read, in words.
pub fn check(log: &Log) -> Result<EnvFilter, String> {
    let rules = &log.filter;
    filter(rules).map_err(|error| {
        format!("log.filter: invalid log filter `{rules}`: {error}; an example is \"info,generation_node=debug\"")
    })
}

/// Replaces the filter of the running process.
#[derive(Debug)]
pub struct FilterHandle(reload::Handle<EnvFilter, Registry>);

impl FilterHandle {
    /// Applies a filter from [`check`].
    #[expect(clippy::missing_panics_doc, reason = "the subscriber outlives its handle")]
    pub fn set(&self, filter: EnvFilter) {
        self.0
            .reload(filter)
            .expect("invariant: the global subscriber is never dropped");
    }
}

/// Starts logging as the configuration says, or fails as [`check`] does.
pub fn start(log: &Log) -> Result<FilterHandle, String> {
    Ok(install(log, check(log)?, io::stderr))
}

/// As [`start`], but no thread that logs or panics can be blocked by the reader. Call [`flush`] before the process ends.
pub fn start_queued(log: &Log) -> Result<FilterHandle, String> {
    let filter = check(log)?;
    let writer = std::thread::Builder::new()
        .name(WRITER_THREAD.into())
        .spawn(write_queue);
    writer.map_err(|error| format!("cannot start a thread: {error}"))?;
    std::panic::set_hook(Box::new(report_panic));
    Ok(install(log, filter, Queued(Urgency::Ordinary)))
}

/// Waits until the queued lines are written. Returns `false` if the reader has taken nothing for five seconds.
pub fn flush() -> bool {
    QUEUE.flush(FLUSH_TIMEOUT)
}

fn install(log: &Log, filter: EnvFilter, writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static) -> FilterHandle {
    let (filter, handle) = reload::Layer::new(filter);
    let filtered = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(writer);
    match log.format {
        LogFormat::Text => filtered.with(lines.with_ansi(io::stderr().is_terminal())).init(),
        LogFormat::Json => filtered.with(lines.json()).init(),
    }
    FilterHandle(handle)
}

/// Writes the queue to standard error for as long as the process runs, and logs each gap.
fn write_queue() {
    let mut batch = Vec::new();
    let mut reported = 0;
    loop {
        // A report to an output that refuses lines would be dropped itself, and so cause the next one.
        let is_accepted = QUEUE.write_batch(&mut batch, &mut io::stderr());
        let lines = QUEUE.dropped_lines() - reported;
        if is_accepted && lines > 0 {
            tracing::warn!(lines, "dropped lines of this log, because its reader did not keep up");
            reported += lines;
        }
    }
}

/// Writes the message of a panic behind the lines that were logged before it. The process may abort as soon as this returns.
fn report_panic(info: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let name = thread.name().unwrap_or("<unnamed>");
    QUEUE.push(format!("thread '{name}' {info}\n").as_bytes(), Urgency::Fatal);
    if backtrace.status() == BacktraceStatus::Captured {
        QUEUE.push(format!("stack backtrace:\n{backtrace}\n").as_bytes(), Urgency::Fatal);
    }
    flush();
}

/// Adds each write to the queue. The subscriber writes an event with one call.
#[derive(Debug, Clone, Copy)]
struct Queued(Urgency);

impl MakeWriter<'_> for Queued {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        if *event.level() == Level::ERROR {
            Self(Urgency::Error)
        } else {
            *self
        }
    }
}

impl io::Write for Queued {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        QUEUE.push(line, self.0);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_for_the_node_covers_the_crates_below_it() {
        for (rules, added) in [
            ("info,generation_node=debug", "generation_raft=debug"),
            ("info,generation_node=debug", "generation_peers=debug"),
            ("info,generation_node=debug", "generation_env=debug"),
            ("generation_raft=off,generation_node=debug", "generation_raft=off"),
        ] {
            let filter = filter(rules).unwrap().to_string();
            assert!(filter.split(',').any(|rule| rule == added), "{rules}: {filter}");
        }
    }

    /// It runs itself in a process of its own, which aborts as soon as the panic is reported.
    #[test]
    fn a_panic_is_written_behind_everything_that_was_logged_before_it() {
        const NAME: &str = "logging::tests::a_panic_is_written_behind_everything_that_was_logged_before_it";
        const IS_CHILD: &str = "GENERATION_TEST_PANICS";
        if std::env::var_os(IS_CHILD).is_some() {
            start_queued(&Log::default()).unwrap();
            (0..2_000).for_each(|number| tracing::error!(number, "before"));
            let _ = std::panic::catch_unwind(|| panic!("last words"));
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL).unwrap();
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", NAME, "--nocapture"]);
        let output = child.env(IS_CHILD, "1").env("RUST_BACKTRACE", "0").output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(log.matches("before number=").count(), 2_000);
        assert!(log.ends_with("last words\n"), "{log}");
    }

    #[test]
    fn openraft_is_quiet_unless_it_is_asked() {
        assert_eq!(filter("info").unwrap().to_string(), format!("{OPENRAFT},info"));
        assert_eq!(
            filter("info,openraft=debug").unwrap().to_string(),
            "openraft=debug,info"
        );
        assert!(filter("==").is_err());
    }
}
