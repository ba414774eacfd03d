//! Reports the progress of a long start to the log and to systemd, and decides when it has stalled.
//!
//! A start takes as long as its data needs. So supervisors are asked for more time while it makes progress, and only
//! then.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, thread};

use generation_env::types::progress::StartProgress;
use sd_notify::NotifyState;

/// The time between two reports. A shorter start has none.
const INTERVAL: Duration = Duration::from_secs(5);

/// A start that does nothing for so long has stalled.
const STALL_TIMEOUT: Duration = Duration::from_mins(10);

/// Runs `start`, and reports what it counts meanwhile.
pub(super) fn reported<T>(start: impl FnOnce(StartProgress) -> T) -> io::Result<T> {
    let progress = StartProgress::default();
    let mut reporter = Reporter::new(progress.clone(), Instant::now());
    let (end, ended) = mpsc::channel::<()>();
    let reporting = thread::Builder::new().name("starting".into()).spawn(move || {
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if let Some(extension) = reporter.report(Instant::now()) {
                let status = format!("starting: {}", reporter.progress);
                let extension = NotifyState::ExtendTimeoutUsec(extension.as_micros() as u32);
                notify(&[NotifyState::Status(&status), extension]);
            }
        }
        if reporter.has_reported {
            notify(&[NotifyState::Status("")]);
        }
    })?;
    let started = start(progress);
    drop(end);
    // A panic has been printed already.
    let _ = reporting.join();
    Ok(started)
}

const _: () = assert!(STALL_TIMEOUT.as_micros() <= u32::MAX as u128);

/// Notifies systemd, if it started this process with `Type=notify`.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

struct Reporter {
    progress: StartProgress,
    began: Instant,
    /// The steps at the last report, and when they were last seen to grow.
    steps: u64,
    advanced_at: Instant,
    has_reported: bool,
}

impl Reporter {
    const fn new(progress: StartProgress, now: Instant) -> Self {
        Self {
            progress,
            began: now,
            steps: 0,
            advanced_at: now,
            has_reported: false,
        }
    }

    /// Logs the progress, and returns how much longer the start may take without any more. `None`: it has stalled.
    fn report(&mut self, now: Instant) -> Option<Duration> {
        let progress = &self.progress;
        let steps = progress.steps();
        if std::mem::replace(&mut self.steps, steps) != steps {
            self.advanced_at = now;
        }
        self.has_reported = true;
        let seconds = (now - self.began).as_secs();
        let idle = now - self.advanced_at;
        let left = STALL_TIMEOUT.checked_sub(idle);
        progress.set_stalled(left.is_none());
        if left.is_some() {
            tracing::info!(seconds, "starting: {progress}");
        } else {
            let idle_seconds = idle.as_secs();
            tracing::error!(
                seconds,
                idle_seconds,
                "the start has stalled; check the disk: {progress}"
            );
        }
        left
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::progress::Work;

    use super::*;

    #[test]
    fn a_start_gets_more_time_for_as_long_as_it_makes_progress() {
        let progress = StartProgress::default();
        let mut now = Instant::now();
        let mut reporter = Reporter::new(progress.clone(), now);
        progress.expect(Work::Replay, 1_000);
        for _ in 0..100 {
            now += STALL_TIMEOUT / 2;
            progress.advance(Work::Replay, 1);
            assert_eq!(reporter.report(now), Some(STALL_TIMEOUT));
        }
        assert_eq!(progress.to_string(), "100 of 1000 log entries replayed");

        assert_eq!(reporter.report(now + INTERVAL), STALL_TIMEOUT.checked_sub(INTERVAL));
        assert!(!progress.is_stalled());
        now += STALL_TIMEOUT + INTERVAL;
        assert_eq!(reporter.report(now), None);
        assert!(progress.is_stalled());

        progress.advance(Work::Snapshots, 1);
        assert_eq!(reporter.report(now + INTERVAL), Some(STALL_TIMEOUT));
        assert!(!progress.is_stalled());
    }
}
