//! The part of observation that runs for every reply: counting its outcome, and noticing that its request was being timed.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::BytesMut;
use generation_env::types::ids::CoreId;
use generation_env::types::stats;
use generation_proto::diagnostics::{Stage, operation_name, outcome_name};
use generation_proto::trace::TraceContext;

/// Status codes are below this.
const STATUSES: usize = 64;

/// Requests of one channel that are timed at once.
const MAX_TIMED: usize = 256;

/// The request that a reply answers, and the status code of its [outcome](super::outcome).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answered {
    pub(crate) id: u64,
    pub(crate) opcode: u8,
    pub(crate) status: u8,
}

/// The span of a request that has not been answered.
#[derive(Debug)]
pub(super) struct OpenSpan {
    pub(super) parent: TraceContext,
    pub(super) id: u64,
    pub(super) stage: Stage,
}

/// A request whose latency is being measured.
#[derive(Debug)]
pub(super) struct Timed {
    id: u64,
    pub(super) arrival: Instant,
    /// The requests that it stands for in the histograms; 0 if it is only traced.
    pub(super) weight: u32,
    pub(super) span: Option<Box<OpenSpan>>,
}

/// A timed request that has been answered.
#[derive(Debug)]
pub(super) struct Finished {
    pub(super) timed: Timed,
    pub(super) opcode: u8,
    pub(super) status: u8,
}

/// The timed requests of one channel.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    /// A bit for the lowest six bits of each id, so that most replies need no search.
    mask: u64,
    timed: Vec<Timed>,
}

impl Timers {
    /// Times a sampled request.
    pub(super) fn weigh(&mut self, id: u64, arrival: Instant, weight: u32) {
        if let Some(timed) = self.entry(id, arrival) {
            timed.weight = weight;
        }
    }

    /// The timer of a request, which is started unless there is one or there are too many.
    pub(super) fn entry(&mut self, id: u64, arrival: Instant) -> Option<&mut Timed> {
        if let Some(place) = self.timed.iter().position(|timed| timed.id == id) {
            return self.timed.get_mut(place);
        }
        if self.timed.len() == MAX_TIMED {
            return None;
        }
        self.mask |= bit(id);
        self.timed.push(Timed {
            id,
            arrival,
            weight: 0,
            span: None,
        });
        self.timed.last_mut()
    }
}

const fn bit(id: u64) -> u64 {
    1 << (id % 64)
}

/// The outcomes of one core.
pub(crate) struct Tally {
    /// By opcode and status.
    counts: Box<[u64; 256 * STATUSES]>,
    finished: Vec<Finished>,
}

impl Default for Tally {
    fn default() -> Self {
        let counts = vec![0; 256 * STATUSES].into_boxed_slice().try_into();
        Self {
            counts: counts.expect("invariant: the lengths agree"),
            finished: Vec::new(),
        }
    }
}

impl std::fmt::Debug for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tally").finish_non_exhaustive()
    }
}

impl Tally {
    /// Notes a reply on the channel of `timers`. Only a client's is counted.
    #[inline]
    pub(crate) fn note(&mut self, timers: &mut Timers, answered: Answered, is_clients: bool) {
        let place = usize::from(answered.opcode) * STATUSES + usize::from(answered.status) % STATUSES;
        self.counts[place] += u64::from(is_clients);
        if timers.mask & bit(answered.id) != 0 {
            self.finish(timers, answered.id, answered.opcode, answered.status);
        }
    }

    #[cold]
    fn finish(&mut self, timers: &mut Timers, id: u64, opcode: u8, status: u8) {
        if let Some(place) = timers.timed.iter().position(|timed| timed.id == id) {
            let timed = timers.timed.swap_remove(place);
            timers.mask = timers.timed.iter().fold(0, |mask, timed| mask | bit(timed.id));
            self.finished.push(Finished { timed, opcode, status });
        }
    }

    #[inline]
    pub(super) fn has_finished(&self) -> bool {
        !self.finished.is_empty()
    }

    pub(super) fn take_finished(&mut self, into: &mut Vec<Finished>) {
        into.append(&mut self.finished);
    }

    /// Appends the counts that are not 0. Unknown opcodes share one name.
    pub(super) fn encode(&self, core: CoreId, out: &mut BytesMut) {
        let mut named: BTreeMap<String, u64> = BTreeMap::new();
        let rows = (0..=u8::MAX).zip(self.counts.chunks(STATUSES));
        for (opcode, row) in rows.filter(|(_, row)| *row != [0; STATUSES]) {
            for (status, count) in (0..).zip(row).filter(|(_, count)| **count > 0) {
                let name = format!("requests.{}.{}", operation_name(opcode), outcome_name(status));
                *named.entry(name).or_default() += count;
            }
        }
        for (name, count) in named {
            stats::encode_of_core(core, &name, count, out);
        }
    }
}
