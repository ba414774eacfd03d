//! What became of each job of one queue. Jobs are numbered in the order in which their one producer pushed them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Push {
    Unanswered,
    Rejected,
    Acknowledged,
}

/// From the call of a pop to its reply, and the job's place in that reply.
#[derive(Debug)]
struct Pop {
    time: Range<Duration>,
    /// Pops are numbered as they are answered.
    reply: u64,
    place: usize,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pushes: BTreeMap<u64, Push>,
    pops: BTreeMap<u64, Pop>,
    replies: u64,
    repeated: Option<u64>,
    /// How many jobs the pops without a reply may have taken.
    unseen: u64,
}

impl Ledger {
    pub(super) fn offered(&mut self, jobs: Range<u64>) {
        self.pushes.extend(jobs.map(|job| (job, Push::Unanswered)));
    }

    pub(super) fn rejected(&mut self, jobs: Range<u64>) {
        self.pushes.extend(jobs.map(|job| (job, Push::Rejected)));
    }

    pub(super) fn acknowledged(&mut self, jobs: Range<u64>) {
        self.pushes.extend(jobs.map(|job| (job, Push::Acknowledged)));
    }

    pub(super) fn popped(&mut self, jobs: &[u64], time: Range<Duration>) {
        self.replies += 1;
        for (place, &job) in jobs.iter().enumerate() {
            let time = time.clone();
            let reply = self.replies;
            if self.pops.insert(job, Pop { time, reply, place }).is_some() {
                self.repeated.get_or_insert(job);
            }
        }
    }

    pub(super) const fn popped_unseen(&mut self, at_most: u64) {
        self.unseen += at_most;
    }

    pub(super) fn pops(&self) -> u64 {
        self.pops.len() as u64
    }

    /// The first thing that is wrong. Only a drained queue can be said to have lost a job.
    pub(super) fn fault(&self, is_drained: bool) -> Option<String> {
        if let Some(job) = self.repeated {
            return Some(format!("job {job} was popped twice"));
        }
        let is_invented = |job: &&u64| self.pushes.get(job).is_none_or(|push| *push == Push::Rejected);
        if let Some(job) = self.pops.keys().find(is_invented) {
            return Some(format!("job {job} was popped, but its push was rejected or never sent"));
        }
        let acknowledged = || {
            let pushes = self.pushes.iter().filter(|(_, push)| **push == Push::Acknowledged);
            pushes.map(|(job, _)| (*job, self.pops.get(job)))
        };
        // Of the jobs so far: the one whose pop was called last, and the last one.
        let mut earlier: [Option<(u64, &Pop)>; 2] = [None; 2];
        for (job, pop) in acknowledged().filter_map(|(job, pop)| Some((job, pop?))) {
            for (older, other) in earlier.into_iter().flatten() {
                if pop.time.end < other.time.start || (pop.reply == other.reply && pop.place < other.place) {
                    return Some(format!("job {job} was popped before job {older}"));
                }
            }
            let latest = earlier[0].filter(|(_, other)| other.time.start > pop.time.start);
            earlier = [latest.or(Some((job, pop))), Some((job, pop))];
        }
        let lost: Vec<u64> = acknowledged()
            .filter(|(_, pop)| pop.is_none())
            .map(|(job, _)| job)
            .collect();
        (is_drained && lost.len() as u64 > self.unseen).then(|| {
            format!(
                "{} jobs from {} on were never popped, and pops without a reply took at most {}",
                lost.len(),
                lost[0],
                self.unseen
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Jobs 0 to 2 are acknowledged, 3 is unanswered and 4 is rejected. Each pop has its jobs and its seconds.
    fn fault(pops: &[(&[u64], Range<u64>)], unseen: u64) -> Option<String> {
        let mut ledger = Ledger::default();
        ledger.offered(0..5);
        ledger.acknowledged(0..3);
        ledger.rejected(4..5);
        ledger.popped_unseen(unseen);
        for (jobs, time) in pops {
            ledger.popped(jobs, Duration::from_secs(time.start)..Duration::from_secs(time.end));
        }
        ledger.fault(true)
    }

    #[test]
    fn concurrent_pops_and_unanswered_commands_may_have_any_outcome() {
        assert_eq!(fault(&[(&[3, 1, 2], 0..2), (&[0], 1..3)], 0), None);
        assert_eq!(fault(&[(&[0, 2], 0..1)], 1), None);
    }

    #[test]
    fn each_broken_promise_is_named() {
        for (pops, expected) in [
            (&[(&[0, 1][..], 0..1), (&[1, 2], 2..3)][..], "job 1 was popped twice"),
            (&[(&[0, 1, 2, 4], 0..1)], "push was rejected"),
            (&[(&[1, 0, 2], 0..1)], "job 1 was popped before job 0"),
            (
                &[(&[2], 0..1), (&[1], 0..5), (&[0], 2..3)],
                "job 2 was popped before job 0",
            ),
            (&[(&[0, 2], 0..1)], "never popped"),
        ] {
            assert!(fault(pops, 0).unwrap().contains(expected), "{expected}");
        }
    }
}
