//! Attributes each failed step of the applications to the event that explains it.
//!
//! An event explains the failures from its start until [`RECOVERY`] after its end. Where two events do, the later one is named. A failed
//! step that no event explains fails the run.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

use crate::events::Happened;
use crate::load::FailedStep;

/// How long after an event a step may still fail: a request that was sent during the event has timed out by then.
pub(crate) const RECOVERY: Duration = Duration::from_secs(20);

const _: () = assert!(RECOVERY.as_secs() > crate::load::TIMEOUT.as_secs());

/// See the module. It is displayed as a table by event and kind of error, and one message of each kind.
pub(crate) struct FailedSteps<'a> {
    events: &'a [Happened],
    /// In the order of time.
    steps: Vec<&'a FailedStep>,
}

impl<'a> FailedSteps<'a> {
    pub(crate) fn new(events: &'a [Happened], steps: impl Iterator<Item = &'a FailedStep>) -> Self {
        let mut steps: Vec<_> = steps.collect();
        steps.sort_by_key(|step| step.at);
        Self { events, steps }
    }

    /// The index of the event that explains a step.
    fn cause(&self, step: &FailedStep) -> Option<usize> {
        let explains = |event: &Happened| event.at <= step.at && step.earliest <= event.ended + RECOVERY;
        self.events.iter().rposition(explains)
    }

    fn name(&self, cause: Option<usize>) -> &'static str {
        cause.map_or("no event", |index| self.events[index].name)
    }

    /// A line for each application and kind of error that no event explains.
    pub(crate) fn failures(&self) -> impl Iterator<Item = String> {
        let mut groups: BTreeMap<_, (u64, &FailedStep)> = BTreeMap::new();
        for step in self.steps.iter().filter(|step| self.cause(step).is_none()) {
            groups
                .entry((step.application, &step.error.kind))
                .or_insert((0, step))
                .0 += 1;
        }
        groups.into_values().map(|(count, first)| {
            let application = first.application;
            let at = first.at.as_secs();
            let message = &first.error.message;
            format!("{application}: {count} steps failed outside any event, the first at {at} s: {message}")
        })
    }

    /// Writes a line for each step.
    pub(crate) fn log(&self, mut log: impl Write) -> io::Result<()> {
        for step in &self.steps {
            let at = step.at.as_secs_f64();
            let event = self.name(self.cause(step));
            let application = step.application;
            let kind = &step.error.kind;
            let message = &step.error.message;
            writeln!(log, "{at:.3} s\t{event}\t{application}\t{kind}\t{message}")?;
        }
        log.flush()
    }
}

impl fmt::Display for FailedSteps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.steps.is_empty() {
            return writeln!(f, "No step has failed.");
        }
        let mut rows: BTreeMap<_, BTreeMap<&str, u64>> = BTreeMap::new();
        let mut kinds: BTreeMap<&str, (u64, &str)> = BTreeMap::new();
        for step in &self.steps {
            let row = rows.entry((self.cause(step), &step.error.kind)).or_default();
            *row.entry(step.application).or_default() += 1;
            kinds.entry(&step.error.kind).or_insert((0, &step.error.message)).0 += 1;
        }
        writeln!(
            f,
            "{:20}{:30}{:>7}  by application",
            "during", "kind of error", "failed"
        )?;
        for ((cause, kind), counts) in rows {
            let event = self.name(cause);
            let sum = counts.values().sum::<u64>();
            let parts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
            writeln!(f, "{event:20}{kind:30}{sum:7}  {}", parts.join("; "))?;
        }
        writeln!(f, "\n{:30}{:>7}  first message", "kind of error", "failed")?;
        for (kind, (count, message)) in kinds {
            writeln!(f, "{kind:30}{count:7}  {message:.160}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::StepError;

    #[test]
    fn a_step_may_fail_only_during_an_event_or_the_recovery_from_it() {
        let event = |name, at, ended| Happened {
            name,
            at: Duration::from_secs(at),
            ended: Duration::from_secs(ended),
            error: None,
        };
        let events = [event("first", 100, 110), event("second", 120, 130)];
        let recovered = 130 + RECOVERY.as_secs();
        for (earliest, at, name) in [
            (99, 99, "no event"),
            (100, 100, "first"),
            (119, 119, "first"),
            (121, 121, "second"),
            (recovered, recovered, "second"),
            (recovered + 1, recovered + 1, "no event"),
            (125, recovered + 1, "second"),
        ] {
            let step = FailedStep {
                application: "sessions",
                earliest: Duration::from_secs(earliest),
                at: Duration::from_secs(at),
                error: StepError::new("timeout", &"no reply"),
            };
            let failed = FailedSteps::new(&events, [&step].into_iter());
            assert!(failed.to_string().contains(&format!("\n{name} ")), "{at}: {failed}");
            assert_eq!(failed.failures().count(), usize::from(name == "no event"), "{at}");
        }
    }
}
