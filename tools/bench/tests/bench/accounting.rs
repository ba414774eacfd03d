//! Every operation that was sent is a success or a failure, however a run ends and whenever the operation began.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use generation_bench::engine::{Mode, RunContext, RunSettings, run};
use generation_bench::result::RunResult;
use generation_bench::schedule::Arrival;
use generation_bench::target::{Completion, Connector, Outcome, Request, Target, TargetError, Token};
use generation_bench::workload::WorkloadSpec;

/// Answers its first requests and no others. At a later poll, the run is stopped or the target is lost.
#[derive(Clone, Default)]
struct Hanging {
    answers: u64,
    ending: Ending,
    /// The requests that it has seen, and the polls since it left the first unanswered.
    seen: Arc<AtomicU64>,
    hung_polls: u32,
    pending: Vec<Completion>,
    stop: Arc<AtomicBool>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Ending {
    #[default]
    Time,
    Stop,
    Loss,
    /// It is lost in the poll that brings its first replies.
    LossWithReplies,
}

impl Connector for Hanging {
    fn name(&self) -> String {
        "hanging".to_owned()
    }

    fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(self.clone()))
    }
}

impl Target for Hanging {
    fn connections(&self) -> usize {
        1
    }

    fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
        if self.seen.fetch_add(1, Ordering::Relaxed) < self.answers {
            let outcome = Outcome::Hit { version: 1 };
            self.pending.push(Completion {
                token,
                connection,
                outcome,
            });
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        completions.append(&mut self.pending);
        if self.seen.load(Ordering::Relaxed) > self.answers {
            self.hung_polls += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
        match (self.ending, self.hung_polls) {
            (Ending::Stop, 30) => self.stop.store(true, Ordering::Relaxed),
            (Ending::Loss, 30) | (Ending::LossWithReplies, _) => return Err(TargetError::Settings("lost".to_owned())),
            _ => {}
        }
        Ok(())
    }
}

const OPEN: Mode = Mode::Open {
    rate_per_s: 2_000.0,
    arrival: Arrival::Constant,
};
const CLOSED: Mode = Mode::Closed { depth: 8, window: true };

fn settings(mode: Mode) -> RunSettings {
    RunSettings {
        mode,
        connections: 1,
        warmup: Duration::ZERO,
        duration: Duration::from_hours(1),
        drain: Duration::from_millis(10),
        spin: false,
        ..RunSettings::default()
    }
}

/// Makes a run, and checks its account against the requests that the target has seen.
fn measure(answers: u64, ending: Ending, mix: &str, settings: &RunSettings) -> RunResult {
    let target = Hanging {
        answers,
        ending,
        ..Hanging::default()
    };
    let spec = WorkloadSpec {
        mix: mix.parse().unwrap(),
        ..WorkloadSpec::default()
    };
    let result = run(&target, &spec, settings, RunContext::plain(&target.stop, &mut |_| {})).unwrap();
    assert_eq!(result.sent, target.seen.load(Ordering::Relaxed));
    assert_eq!(result.sent + result.unsent, result.completed + result.failed());
    assert_eq!(result.latency().count(), result.completed + result.failed());
    result
}

#[test]
fn requests_without_a_reply_are_failures_after_a_stop_or_a_loss() {
    for (ending, kind) in [(Ending::Stop, "unanswered"), (Ending::Loss, "connection_lost")] {
        for mode in [OPEN, CLOSED] {
            let result = measure(5, ending, "get", &settings(mode));
            assert_eq!((result.completed, result.interrupted), (5, ending == Ending::Stop));
            assert!(result.failures[kind] >= 8, "{:?}", result.failures);
            assert!(result.latency_us(0.9).is_infinite());
        }
    }
}

#[test]
fn arrivals_that_were_held_back_are_failures_after_a_stop_or_a_loss() {
    let pool = RunSettings {
        max_in_flight: 2,
        ..settings(OPEN)
    };
    for ending in [Ending::Stop, Ending::Loss] {
        let result = measure(0, ending, "get", &pool);
        assert!(
            result.sent == 2 && result.unsent >= 50,
            "{} and {}",
            result.sent,
            result.unsent
        );
    }
}

#[test]
fn a_stop_does_not_wait_out_a_long_drain_time() {
    let patient = RunSettings {
        drain: Duration::from_hours(1),
        ..settings(CLOSED)
    };
    assert_eq!(measure(0, Ending::Stop, "get", &patient).failed(), 8);
}

#[test]
fn requests_of_the_warm_up_that_are_never_answered_are_failures() {
    let settings = RunSettings {
        warmup: Duration::from_millis(200),
        duration: Duration::from_millis(20),
        ..settings(CLOSED)
    };
    assert_eq!(measure(0, Ending::Time, "get", &settings).failures["unanswered"], 8);
}

#[test]
fn a_compare_and_swap_that_has_only_read_when_the_target_is_lost_is_a_failure() {
    let result = measure(8, Ending::LossWithReplies, "cas", &settings(CLOSED));
    assert_eq!(result.failures["connection_lost"], 8);
}
