//! What a run is doing, on standard error: a line when a stage begins, and another at intervals for as long as it lasts.

use std::fmt::Display;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use generation_bench::errln;

use crate::threads::{beside, lock};

/// The longest time without a line, and the interval at which that is checked.
const MAX_SILENCE: Duration = Duration::from_secs(15);
const CHECK: Duration = Duration::from_secs(1);

/// The present stage of a run. Its times count from the run's start.
#[derive(Default)]
struct Stage {
    text: String,
    began: Duration,
    printed: Duration,
}

impl Stage {
    /// The line that is due, if any.
    fn reminder(&mut self, now: Duration) -> Option<String> {
        if now < self.printed + MAX_SILENCE {
            return None;
        }
        self.printed = now;
        let lasted_s = now.saturating_sub(self.began).as_secs();
        Some(line(now, format_args!("{}, for {lasted_s} s so far", self.text)))
    }
}

fn line(now: Duration, text: impl Display) -> String {
    format!("[{}:{:02}] {text}", now.as_secs() / 60, now.as_secs() % 60)
}

/// The progress of one run.
pub(crate) struct Progress {
    began: Instant,
    stage: Mutex<Stage>,
}

impl Progress {
    /// Does `work`, while another thread repeats its stage.
    pub(crate) fn during<T>(work: impl FnOnce(&Self) -> T) -> T {
        let progress = Self {
            began: Instant::now(),
            stage: Mutex::default(),
        };
        let remind = || {
            if let Some(line) = lock(&progress.stage).reminder(progress.began.elapsed()) {
                errln!("{line}");
            }
        };
        beside(CHECK, remind, || work(&progress))
    }

    /// Begins a stage.
    pub(crate) fn stage(&self, text: impl Display) {
        let now = self.began.elapsed();
        let text = text.to_string();
        errln!("{}", line(now, &text));
        *lock(&self.stage) = Stage {
            text,
            began: now,
            printed: now,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_stage_is_repeated_with_its_duration() {
        let mut stage = Stage {
            text: "split to 24 shards".to_owned(),
            began: Duration::from_secs(40),
            printed: Duration::from_secs(40),
        };
        let lines: Vec<_> = (40..80)
            .filter_map(|second| stage.reminder(Duration::from_secs(second)))
            .collect();
        let wanted = [
            "[0:55] split to 24 shards, for 15 s so far",
            "[1:10] split to 24 shards, for 30 s so far",
        ];
        assert_eq!(lines, wanted);
    }
}
