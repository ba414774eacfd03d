//! Makes long commands wait for their turn while a core's connections hold much, so that a burst of them is read a few at a time.
//!
//! ```text
//! begun ─▶ waiting, and not read from ─▶ granted ─▶ answered, or the grant has expired
//! ```
//!
//! Each identity has two queues, one of them for the shorter commands, so that those never wait behind stalled long ones. The grants
//! of a queue add up to an allowance, or are a single one.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::scheduler::ConnectionId;

/// The longest of the shorter commands.
const SHORT_BYTES: usize = 512 << 10;

/// For how long a grant lasts, and for how long its client may send nothing of its command.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
const SILENCE_TIMEOUT: Duration = Duration::from_millis(100);

/// An identity, and whether the commands are the shorter ones.
type QueueKey = (Option<Rc<str>>, bool);

/// A connection's long command.
#[derive(Debug)]
pub(super) struct Upload {
    queue: QueueKey,
    len_bytes: usize,
    /// The entry of the pipeline that it becomes.
    pub(super) seq: u64,
    granted_at: Option<Instant>,
}

impl Upload {
    pub(super) const fn new(identity: Option<Rc<str>>, len_bytes: usize, seq: u64) -> Self {
        Self {
            queue: (identity, len_bytes <= SHORT_BYTES),
            len_bytes,
            seq,
            granted_at: None,
        }
    }

    pub(super) const fn is_granted(&self) -> bool {
        self.granted_at.is_some()
    }
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<ConnectionId>,
    granted_bytes: usize,
}

/// The queue of long commands that wait to be read.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    by_connection: BTreeMap<ConnectionId, Upload>,
    queues: BTreeMap<QueueKey, Queue>,
}

impl Uploads {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_connection.is_empty()
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&Upload> {
        self.by_connection.get(&id)
    }

    /// Queues the command of a connection that has no other.
    pub(super) fn add(&mut self, id: ConnectionId, upload: Upload) {
        self.queues
            .entry(upload.queue.clone())
            .or_default()
            .waiting
            .push_back(id);
        self.by_connection.insert(id, upload);
    }

    /// Ends a connection's wait or grant, if it has one.
    pub(super) fn remove(&mut self, id: ConnectionId) {
        if let Some(upload) = self.by_connection.remove(&id)
            && let Some(queue) = self.queues.get_mut(&upload.queue)
        {
            if upload.is_granted() {
                queue.granted_bytes -= upload.len_bytes;
            } else {
                queue.waiting.retain(|other| *other != id);
            }
        }
    }

    /// Grants what fits each queue's allowance, and calls `wake` with those connections.
    pub(super) fn grant(&mut self, allowance_bytes: usize, now: Instant, mut wake: impl FnMut(ConnectionId)) {
        self.queues.retain(|_, queue| {
            while let Some(&id) = queue.waiting.front()
                && let Some(upload) = self.by_connection.get_mut(&id)
                && (queue.granted_bytes == 0 || queue.granted_bytes + upload.len_bytes <= allowance_bytes)
            {
                queue.waiting.pop_front();
                queue.granted_bytes += upload.len_bytes;
                upload.granted_at = Some(now);
                wake(id);
            }
            queue.granted_bytes > 0
        });
    }

    /// Ends the grants that have timed out. `silent_since` says since when a connection has awaited more of its command.
    pub(super) fn expire(&mut self, now: Instant, silent_since: impl Fn(ConnectionId) -> Option<Instant>) {
        let expired = self.by_connection.iter().filter_map(|(&id, upload)| {
            let is_over = upload.granted_at? + GRANT_TIMEOUT <= now;
            (is_over || silent_since(id).is_some_and(|since| since + SILENCE_TIMEOUT <= now)).then_some(id)
        });
        for id in expired.collect::<Vec<_>>() {
            self.remove(id);
        }
    }
}
