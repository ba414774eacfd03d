//! The CPU times of steps, by phase and kind of work.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::Duration;

use generation_benches::engine::cpu_time;

/// For each phase in order: by kind of work, its calls, each with the times of its steps.
#[derive(Default)]
pub(crate) struct Timings(Vec<(&'static str, BTreeMap<&'static str, Calls>)>);

type Calls = Vec<Vec<Duration>>;

impl Timings {
    pub(crate) fn begin_phase(&mut self, name: &'static str) {
        self.0.push((name, BTreeMap::new()));
    }

    /// Measures work that runs in one step.
    pub(crate) fn once<T>(&mut self, work: &'static str, call: impl FnOnce() -> T) -> T {
        self.in_steps(work, || Some(call()), Option::take)
    }

    /// Measures work that runs until `step` returns its result. `begin` counts as a part of the first step.
    pub(crate) fn in_steps<S, T>(
        &mut self,
        work: &'static str,
        begin: impl FnOnce() -> S,
        mut step: impl FnMut(&mut S) -> Option<T>,
    ) -> T {
        let mut times = Vec::new();
        let mut start = cpu_time();
        let mut state = begin();
        let result = loop {
            if let Some(result) = black_box(step(&mut state)) {
                drop(state);
                break result;
            }
            let now = cpu_time();
            times.push(now.saturating_sub(std::mem::replace(&mut start, now)));
        };
        times.push(cpu_time().saturating_sub(start));
        let (_, works) = self.0.last_mut().expect("a phase has begun");
        works.entry(work).or_default().push(times);
        result
    }

    fn steps(&mut self) -> impl Iterator<Item = &mut Duration> {
        let works = self.0.iter_mut().flat_map(|(_, works)| works.values_mut());
        works.flatten().flatten()
    }

    /// Keeps the shorter time of each step. All runs take the same steps, so the difference is due to the machine.
    pub(crate) fn shortest(mut self, mut other: Self) -> Self {
        assert_eq!(self.steps().count(), other.steps().count(), "runs are deterministic");
        for (own, others) in self.steps().zip(other.steps()) {
            *own = (*own).min(*others);
        }
        self
    }

    pub(crate) fn print(&self) {
        let ms = |time: Option<&Duration>| time.map_or(0.0, |time| time.as_secs_f64() * 1e3);
        println!("| phase | work | calls | median call, ms | longest call, ms | longest step, ms |");
        println!("|---|---|---|---|---|---|");
        for (phase, works) in &self.0 {
            for (work, calls) in works {
                let mut totals: Vec<Duration> = calls.iter().map(|steps| steps.iter().sum()).collect();
                totals.sort_unstable();
                println!(
                    "| {phase} | {work} | {} | {:.2} | {:.2} | {:.2} |",
                    calls.len(),
                    ms(totals.get(totals.len() / 2)),
                    ms(totals.last()),
                    ms(calls.iter().flatten().max()),
                );
            }
        }
    }
}
