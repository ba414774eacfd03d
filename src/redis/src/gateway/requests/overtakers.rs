//! The replies of reads that have overtaken an earlier read of their slot.
//!
//! Whether such a reply may be used is known only when the earlier read has its own: it must not show an older state. Until then it is kept
//! as it came, and its entry counts as in flight.

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_proto::Reply;
use generation_proto::submission::Submission;

use crate::scheduler::Ending;

/// The end of a read's call.
#[derive(Debug)]
pub(crate) struct Overtaker {
    pub(crate) request: Submission,
    pub(crate) ending: Ending,
    pub(crate) reply: KeptReply,
}

/// A reply that owns its bytes.
#[derive(Debug)]
pub(crate) struct KeptReply(BytesMut);

impl KeptReply {
    pub(crate) fn new(reply: &Reply<'_>) -> Self {
        let mut encoded = BytesMut::new();
        reply.encode(&mut encoded);
        Self(encoded)
    }

    pub(crate) fn get(&self) -> Reply<'_> {
        Reply::decode_first(&mut &self.0[..]).expect("invariant: it was encoded here")
    }
}

/// The overtakers of one connection.
#[derive(Debug, Default)]
pub(crate) struct Overtakers {
    by_entry: BTreeMap<u64, Overtaker>,
    /// The length of their replies.
    bytes: usize,
}

impl Overtakers {
    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The memory of their replies, in bytes.
    #[inline]
    pub(crate) const fn size(&self) -> usize {
        self.bytes
    }

    #[cold]
    pub(crate) fn keep(&mut self, seq: u64, request: Submission, reply: &Reply<'_>, ending: Ending) {
        let reply = KeptReply::new(reply);
        self.bytes += reply.0.len();
        self.by_entry.insert(seq, Overtaker { request, ending, reply });
    }

    /// The entries that have one, from `first` on.
    pub(crate) fn seqs_from(&self, first: u64) -> impl Iterator<Item = u64> {
        self.by_entry.range(first..).map(|(seq, _)| *seq)
    }

    pub(crate) fn take(&mut self, seq: u64) -> Option<Overtaker> {
        self.by_entry
            .remove(&seq)
            .inspect(|taken| self.bytes -= taken.reply.0.len())
    }
}
