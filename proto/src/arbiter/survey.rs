//! What the front ends have last reported of their holders: who has stalled, and which identity holds the most.
//!
//! The time without progress is summed from report to report, and each step is bounded. A core that was itself paused has yet to read what
//! its clients have sent meanwhile.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{Holder, Identity, Usage};

/// The least time between two reports of a front end.
const INTERVAL: Duration = Duration::from_millis(100);

/// The most that the time between two reports counts for.
pub(super) const LONGEST_STEP: Duration = Duration::from_millis(250);

/// The time without progress from which a holder has stalled.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(1_250);

/// For how long a report counts in the rankings of other front ends.
const VALIDITY: Duration = Duration::from_secs(1);

/// A holder of up to this many bytes is not worth closing for a stall.
const LITTLE_BYTES: usize = 16 << 10;

#[derive(Debug)]
struct Seen {
    held_bytes: usize,
    progress: u64,
    idle_time: Duration,
}

#[derive(Debug)]
struct Survey {
    at: Instant,
    /// The holders whose clients are awaited.
    awaited: BTreeMap<Holder, Seen>,
    totals: BTreeMap<Identity, usize>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Surveys {
    by_frontend: BTreeMap<u8, Survey>,
    heaviest: Option<Identity>,
}

impl Surveys {
    pub(super) fn is_due(&self, frontend: u8, now: Instant) -> bool {
        let last = self.by_frontend.get(&frontend);
        last.is_none_or(|last| last.at + INTERVAL <= now)
    }

    pub(super) fn replace(
        &mut self,
        frontend: u8,
        usages: impl Iterator<Item = Usage>,
        longest_step: Duration,
        now: Instant,
    ) {
        let last = self.by_frontend.remove(&frontend);
        let idle_time = |holder, progress| {
            let last = last.as_ref()?;
            let seen = last.awaited.get(&holder).filter(|seen| seen.progress == progress)?;
            Some(seen.idle_time + now.saturating_duration_since(last.at).min(longest_step))
        };
        let mut survey = Survey {
            at: now,
            awaited: BTreeMap::new(),
            totals: BTreeMap::new(),
        };
        for usage in usages {
            *survey.totals.entry(usage.identity).or_default() += usage.held_bytes;
            if let Some(progress) = usage.progress {
                let seen = Seen {
                    held_bytes: usage.held_bytes,
                    progress,
                    idle_time: idle_time(usage.holder, progress).unwrap_or_default(),
                };
                survey.awaited.insert(usage.holder, seen);
            }
        }
        self.by_frontend.insert(frontend, survey);
        let totals = self.totals(None, now).into_iter();
        self.heaviest = totals.max_by_key(|(_, bytes)| *bytes).map(|(identity, _)| identity);
    }

    pub(super) fn is_light(&self, identity: Identity) -> bool {
        self.heaviest.is_some_and(|heaviest| heaviest != identity)
    }

    pub(super) fn idle_time(&self, holder: Holder) -> Duration {
        let survey = self.by_frontend.get(&holder.frontend);
        let seen = survey.and_then(|survey| survey.awaited.get(&holder));
        seen.map_or(Duration::ZERO, |seen| seen.idle_time)
    }

    pub(super) fn has_stalled(&self, holder: Holder) -> bool {
        self.idle_time(holder) >= STALL_TIMEOUT
    }

    pub(super) fn stalled(&self, frontend: u8) -> Vec<Holder> {
        let Some(survey) = self.by_frontend.get(&frontend) else {
            return Vec::new();
        };
        let awaited = survey.awaited.iter();
        let mut stalled: Vec<_> = awaited
            .filter(|(_, seen)| seen.idle_time >= STALL_TIMEOUT && seen.held_bytes > LITTLE_BYTES)
            .map(|(holder, seen)| (seen.held_bytes, *holder))
            .collect();
        stalled.sort_unstable();
        let mut wanted_bytes = survey.totals.values().sum::<usize>() / 4;
        let mut closed = Vec::new();
        while wanted_bytes > 0
            && let Some((held_bytes, holder)) = stalled.pop()
        {
            wanted_bytes = wanted_bytes.saturating_sub(held_bytes);
            closed.push(holder);
        }
        closed
    }

    pub(super) fn victims(&self, usages: impl Iterator<Item = Usage>, mut bytes: usize, now: Instant) -> Vec<Usage> {
        let mut identities = BTreeMap::<Identity, (usize, Vec<Usage>)>::new();
        let mut frontend = None;
        for usage in usages.filter(|usage| usage.held_bytes > 0) {
            let (total, holders) = identities.entry(usage.identity).or_default();
            *total += usage.held_bytes;
            holders.push(usage);
            frontend = Some(usage.holder.frontend);
        }
        for (_, holders) in identities.values_mut() {
            holders.sort_by_key(|usage| (!usage.is_spared, self.has_stalled(usage.holder), usage.held_bytes));
        }
        // What an identity holds elsewhere at most doubles its weight, because closing it here frees none of that.
        let elsewhere = self.totals(frontend, now);
        let weight = |identity, total: usize| total + elsewhere.get(&identity).map_or(0, |other| total.min(*other));
        let mut victims = Vec::new();
        while bytes > 0
            && let Some((_, (total, holders))) = identities
                .iter_mut()
                .max_by_key(|(identity, (total, _))| weight(**identity, *total))
            && let Some(victim) = holders.pop()
        {
            *total -= victim.held_bytes;
            bytes = bytes.saturating_sub(victim.held_bytes);
            victims.push(victim);
        }
        victims
    }

    /// The bytes of each identity by the recent reports, without that of the front end `except`.
    fn totals(&self, except: Option<u8>, now: Instant) -> BTreeMap<Identity, usize> {
        let mut totals = BTreeMap::new();
        for (frontend, survey) in &self.by_frontend {
            if Some(*frontend) != except && now < survey.at + VALIDITY {
                for (identity, bytes) in &survey.totals {
                    *totals.entry(*identity).or_default() += bytes;
                }
            }
        }
        totals
    }
}
