//! Applications that count, so that every answer shows whether an earlier write was lost or has run twice.

use futures_util::future::join_all;

use super::{Redis, Shared, Tally};
use crate::site::{QUEUES, SESSIONS};

/// Counters of the native client, and how many of them a step increments.
const COUNTERS: usize = 1_000;
const STEP_COUNTERS: usize = 10;

/// Sessions that are in use at a time, how many of them a step uses, and how often each is used before it is left to expire.
const SESSIONS_IN_USE: usize = 1_000;
const STEP_SESSIONS: usize = 10;
const SESSION_USES: i64 = 6;
const SESSION_SECONDS: i64 = 180;

/// Counts in every field of a hash, and returns the lowest and the highest count.
const LONG_SCRIPT: &str = "
    local least, most = math.huge, 0
    for field = 1, 5000 do
        local count = redis.call('HINCRBY', KEYS[1], field, 1)
        least, most = math.min(least, count), math.max(most, count)
    end
    return {least, most}";

/// What is known of a counter that has one writer.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    /// The highest value that was acknowledged.
    known: i64,
    sent: i64,
}

impl Count {
    /// Takes the answer to an increment, if there was one.
    fn add(&mut self, answer: Option<i64>, key: &str, tally: &mut Tally) {
        self.sent += 1;
        if let Some(value) = answer {
            let Self { known, sent } = *self;
            tally.check(value > known, || {
                format!("lost a write: {key} was {known}, and is {value} after an increment")
            });
            tally.check(value <= sent, || format!("{key} is {value} after {sent} increments"));
            self.known = value;
        }
    }
}

pub(super) fn native(shared: &Shared<'_>, tally: &mut Tally) {
    let mut counts = vec![Count::default(); COUNTERS];
    shared.natively(tally, 100, async |client, step, tally| {
        let client = client.in_database(SESSIONS).exactly_once();
        let first = step as usize * STEP_COUNTERS % COUNTERS;
        let keys: Vec<String> = (first..first + STEP_COUNTERS)
            .map(|number| format!("counter:{number}"))
            .collect();
        let answers = join_all(keys.iter().map(|key| client.incr(key, 1).send())).await;
        for ((count, key), answer) in counts[first..].iter_mut().zip(&keys).zip(answers) {
            count.add(tally.count(answer).map(|answer| answer.counter), key, tally);
        }
    });
}

pub(super) fn sessions(shared: &Shared<'_>, tally: &mut Tally) {
    let mut client = Redis::new(shared.site, 1, SESSIONS);
    let mut sessions: Vec<(usize, Count)> = (0..SESSIONS_IN_USE).map(|number| (number, Count::default())).collect();
    let profile = "p".repeat(300);
    for step in shared.ticks(100) {
        let used = &mut sessions[step as usize * STEP_SESSIONS % SESSIONS_IN_USE..][..STEP_SESSIONS];
        let keys: Vec<String> = used.iter().map(|(number, _)| format!("session:{number}")).collect();
        let mut pipeline = redis::pipe();
        for key in &keys {
            // In one block, so that no failure leaves a session without its expiry.
            pipeline.cmd("MULTI").ignore();
            pipeline.hincr(key, "uses", 1).ignore();
            pipeline.hset(key, "profile", &profile).ignore();
            pipeline.expire(key, SESSION_SECONDS).ignore();
            pipeline.cmd("EXEC");
        }
        let answers = client.with(tally, |connection| pipeline.query::<Vec<Vec<i64>>>(connection));
        for (place, ((number, count), key)) in used.iter_mut().zip(&keys).enumerate() {
            count.add(answers.as_ref().map(|answers| answers[place][0]), key, tally);
            if count.sent == SESSION_USES {
                (*number, *count) = (*number + SESSIONS_IN_USE, Count::default());
            }
        }
    }
}

pub(super) fn long_scripts(shared: &Shared<'_>, tally: &mut Tally) {
    let mut client = Redis::new(shared.site, 2, QUEUES);
    let mut count = Count::default();
    let mut command = redis::cmd("EVAL");
    command.arg(LONG_SCRIPT).arg(1).arg("report");
    for _ in shared.ticks(3_000) {
        let answer = client.with(tally, |connection| command.query::<(i64, i64)>(connection));
        if let Some((least, most)) = answer {
            tally.check(least == most, || {
                format!("a script has run in part: {least} and {most}")
            });
        }
        count.add(answer.map(|(least, _)| least), "report", tally);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_increment_without_an_answer_may_count_or_not_and_one_with_an_answer_counts_once() {
        let is_right = |answers: &[Option<i64>]| {
            let mut count = Count::default();
            let mut tally = Tally::new("", std::time::Instant::now());
            for answer in answers {
                count.add(*answer, "k", &mut tally);
            }
            tally.failures().count() == 0
        };
        assert!(is_right(&[Some(1), None, Some(2)]) && is_right(&[Some(1), None, Some(3)]));
        assert!(!is_right(&[Some(1), Some(2), Some(2)]) && !is_right(&[Some(1), None, Some(4)]));
    }
}
