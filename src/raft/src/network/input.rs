//! openraft's requests for one follower, and those that were read ahead to fill a long path.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;

use crate::types::{LogId, Payload, Types};

/// Bytes of an entry on the wire beside its commands.
const ENTRY_OVERHEAD: usize = 29;

pub(super) type Request = AppendEntriesRequest<Types>;

/// See the module.
pub(super) struct Input<S> {
    requests: Fuse<S>,
    /// With their bytes.
    ahead: VecDeque<(Request, usize)>,
}

impl<S: Stream<Item = Request> + Unpin> Input<S> {
    pub(super) fn new(requests: S) -> Self {
        Self {
            requests: requests.fuse(),
            ahead: VecDeque::new(),
        }
    }

    /// Whether all requests have been taken.
    pub(super) fn has_ended(&self) -> bool {
        self.requests.is_done() && self.ahead.is_empty()
    }

    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Request>> {
        match self.ahead.pop_front() {
            Some((request, _)) => Poll::Ready(Some(request)),
            None => self.requests.poll_next_unpin(context),
        }
    }

    /// Merges the next requests into one of at most `limit` bytes, and keeps the first that does not fit.
    pub(super) fn read_ahead(&mut self, limit: usize, context: &mut Context<'_>) {
        while self.ahead.len() < 2
            && self.ahead.front().is_none_or(|(_, bytes)| *bytes < limit)
            && let Poll::Ready(Some(mut next)) = self.requests.poll_next_unpin(context)
        {
            let more = bytes_of(&next);
            match self.ahead.front_mut() {
                Some((merged, bytes)) if *bytes + more <= limit && last_of(merged) == next.prev_log_id => {
                    merged.entries.append(&mut next.entries);
                    merged.leader_commit = next.leader_commit;
                    *bytes += more;
                }
                _ => self.ahead.push_back((next, more)),
            }
        }
    }
}

/// Where the follower's log ends when it has accepted the request.
pub(super) fn last_of(rpc: &Request) -> Option<LogId> {
    rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id)
}

/// The bytes of a request's entries on the wire.
pub(super) fn bytes_of(rpc: &Request) -> usize {
    let commands = rpc.entries.iter().map(|entry| match &entry.payload {
        Payload::Normal(commands) => commands.0.len(),
        Payload::Blank | Payload::Membership(_) => 0,
    });
    commands.sum::<usize>() + rpc.entries.len() * ENTRY_OVERHEAD
}
