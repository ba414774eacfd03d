//! The slow-request log of one core.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::ids::CoreId;
use generation_env::types::origin::Origin;
use generation_proto::diagnostics::{Detail, SlowRequest};

use super::Subject;

/// Entries that a core keeps.
pub(crate) const KEPT: usize = 64;

/// See the module.
#[derive(Debug)]
pub(super) struct SlowLog {
    threshold: Duration,
    /// Oldest first.
    kept: VecDeque<(SlowRequest, Detail)>,
    /// This turn's entries, which lack their time and client.
    new: Vec<(SlowRequest, Detail, Option<Origin>)>,
    total: u64,
}

impl SlowLog {
    pub(super) fn new(threshold: Duration) -> Self {
        Self {
            threshold,
            kept: VecDeque::new(),
            new: Vec::new(),
            total: 0,
        }
    }

    #[inline]
    pub(super) fn is_slow(&self, since: Instant, now: Instant) -> bool {
        now.saturating_duration_since(since) >= self.threshold
    }

    /// Adds an entry. The client of `origin` is named, if it is connected to this core.
    pub(super) fn add(&mut self, request: SlowRequest, Subject { key, detail }: Subject, origin: Option<Origin>) {
        self.total += 1;
        if self.new.len() < KEPT {
            self.new.push((SlowRequest { key, ..request }, detail, origin));
        }
    }

    #[inline]
    pub(super) fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// Completes the new entries, which displace the oldest.
    pub(super) fn complete(&mut self, core: CoreId, time_ms: u64, client_of: impl Fn(Origin) -> Option<String>) {
        for (request, detail, origin) in self.new.drain(..) {
            if self.kept.len() == KEPT {
                self.kept.pop_front();
            }
            let client = origin.and_then(&client_of).unwrap_or(request.client);
            let request = SlowRequest {
                time_ms,
                core,
                client,
                ..request
            };
            self.kept.push_back((request, detail));
        }
    }

    /// Entries since the start.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        for (request, detail) in &self.kept {
            request.encode(out);
            detail.encode(out);
        }
    }
}
