//! What an open and a closed loop report of a server that stalls for a third of the run.
//!
//! Both have the stall as their maximum. Only the open loop has it in its 90th percentile.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use generation_bench::BenchError;
use generation_bench::engine::{Mode, RunContext, RunSettings, run};
use generation_bench::schedule::Arrival;
use generation_bench::target::{Completion, Connector, Outcome, Request, Target, TargetError, Token};
use generation_bench::workload::WorkloadSpec;

const STALL: Duration = Duration::from_millis(500);

/// Answers at once, except during the second [`STALL`] after its first request.
#[derive(Clone, Default)]
struct Stalling {
    first_request: Option<Instant>,
    pending: Vec<Completion>,
}

impl Connector for Stalling {
    fn name(&self) -> String {
        "stalling".to_owned()
    }

    fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(self.clone()))
    }
}

impl Target for Stalling {
    fn connections(&self) -> usize {
        1
    }

    fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
        self.first_request.get_or_insert_with(Instant::now);
        self.pending.push(Completion {
            token,
            connection,
            outcome: Outcome::Miss,
        });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        let elapsed = self.first_request.map_or_default(|first| first.elapsed());
        if !(STALL..2 * STALL).contains(&elapsed) {
            completions.append(&mut self.pending);
        }
        Ok(())
    }
}

fn main() -> Result<(), BenchError> {
    let open = Mode::Open {
        rate_per_s: 500.0,
        arrival: Arrival::Constant,
    };
    let closed = Mode::Closed {
        depth: 1,
        window: false,
    };
    let spec = WorkloadSpec {
        keys: 1_000,
        ..WorkloadSpec::default()
    };
    for (name, mode) in [("open", open), ("closed", closed)] {
        let settings = RunSettings {
            mode,
            connections: 1,
            warmup: Duration::ZERO,
            duration: 3 * STALL,
            ..RunSettings::default()
        };
        let stop = AtomicBool::new(false);
        let result = run(
            &Stalling::default(),
            &spec,
            &settings,
            RunContext::plain(&stop, &mut |_| {}),
        )?;
        let latency = &result.classes[0].latency;
        println!(
            "{name:6} loop: p90 {:9.0} µs, max {:9.0} µs",
            latency.p90_us, latency.max_us
        );
    }
    Ok(())
}
