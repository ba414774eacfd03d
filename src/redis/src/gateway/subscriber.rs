//! What a connection keeps as a subscriber and as a publisher. The names that it subscribes to are in the [registry](super::messages::registry).

use std::collections::VecDeque;

use super::discovery::events::Masters;
use super::messages::outbox::Publication;
use super::pipeline::{Entry, Pipeline, State};

/// A connection as a subscriber.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// Their memory; 0 if there are none.
    bytes: usize,
    /// `Some` if it subscribes to a Sentinel's events.
    masters: Option<Box<Masters>>,
    parked: Option<Box<Parked>>,
    /// It has sent `SENTINEL`.
    has_asked_sentinel: bool,
}

impl Subscriptions {
    #[inline]
    pub(super) const fn any(&self) -> bool {
        self.bytes > 0
    }

    /// Their memory, in bytes.
    #[inline]
    pub(super) const fn size(&self) -> usize {
        self.bytes
    }

    /// Takes over the registry's figure after a change.
    pub(super) fn resize(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.masters.take_if(|_| bytes == 0);
    }

    pub(super) const fn note_sentinel_command(&mut self) {
        self.has_asked_sentinel = true;
    }

    pub(super) const fn has_asked_sentinel(&self) -> bool {
        self.has_asked_sentinel
    }

    /// Starts to follow a Sentinel's events, unless it does.
    pub(super) fn follow_masters(&mut self, current: impl FnOnce() -> Masters) {
        self.masters.get_or_insert_with(|| Box::new(current()));
    }

    pub(super) fn masters(&mut self) -> Option<&mut Masters> {
        self.masters.as_deref_mut()
    }

    pub(super) const fn follows_masters(&self) -> bool {
        self.masters.is_some()
    }

    /// Its messages that wait in the pipeline.
    pub(super) fn parked(&mut self, pipeline: &Pipeline) -> &mut Parked {
        let parked = self.parked.get_or_insert_default();
        parked.forget_before(pipeline.seqs().start);
        parked
    }

    /// Whether messages wait in the pipeline.
    pub(super) fn has_parked(&self, pipeline: &Pipeline) -> bool {
        let last = self.parked.as_ref().and_then(|parked| parked.runs.back());
        last.is_some_and(|(end, _)| *end > pipeline.seqs().start)
    }
}

/// The entries of a pipeline that are messages. They wait there behind a reply that must come first.
#[derive(Debug, Default)]
pub(super) struct Parked {
    /// The end and the memory of each run of adjacent ones, which leave together.
    runs: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl Parked {
    /// Their memory, in bytes.
    pub(super) const fn size(&self) -> usize {
        self.bytes
    }

    /// Notes that an entry is a message of this length.
    pub(super) fn add(&mut self, seq: u64, len: usize) {
        let bytes = len + size_of::<Entry>();
        self.bytes += bytes;
        match self.runs.back_mut() {
            Some(run) if run.0 == seq => *run = (seq + 1, run.1 + bytes),
            _ => self.runs.push_back((seq + 1, bytes)),
        }
    }

    fn forget_before(&mut self, first: u64) {
        while let Some(&(_, bytes)) = self.runs.front().filter(|(end, _)| *end <= first) {
            self.bytes -= bytes;
            self.runs.pop_front();
        }
    }
}

/// A connection's messages that wait for its earlier commands.
#[derive(Debug, Default)]
pub(super) struct Publications {
    /// In the order of their entries.
    waiting: VecDeque<Publication>,
    /// The first entry that is not known to be out of their way.
    released: u64,
}

impl Publications {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether some have left that are not answered yet.
    pub(super) fn are_under_way(&self, pipeline: &Pipeline) -> bool {
        self.released > pipeline.seqs().start
    }

    pub(super) fn add(&mut self, publication: Publication) {
        let place = self.waiting.partition_point(|other| other.seq <= publication.seq);
        self.waiting.insert(place, publication);
    }

    /// Takes the first publication, if every earlier entry is answered or has left as one.
    pub(super) fn next_due(&mut self, pipeline: &Pipeline) -> Option<Publication> {
        let seq = self.waiting.front()?.seq;
        self.released = self.released.max(pipeline.seqs().start);
        while self.released < seq {
            if !matches!(pipeline.get(self.released)?.state, State::Done(_)) {
                return None;
            }
            self.released += 1;
        }
        self.released = self.released.max(seq + 1);
        self.waiting.pop_front()
    }
}
