//! Lets one long reply at a time exceed its identity's share while the pool is short.
//!
//! Without it, a client that does not read could keep the other clients of its identity from all long values: its replies exhaust a small
//! share long before they reach the size at which its connection is closed.

use std::cell::Cell;
use std::time::{Duration, Instant};

use generation_env::types::origin::ChannelRef;

use crate::service::channels::Channels;

/// For how long an unread reply keeps the next one from having the overdraft.
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default)]
enum State {
    #[default]
    Closed,
    /// It has been available since this reading of the pool.
    Open(Instant),
    Taken(ChannelRef, Instant),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Overdraft(Cell<State>);

impl Overdraft {
    /// Follows a reading of the pool, which allows an overdraft if it `is_open`.
    pub(super) fn renew(&self, is_open: bool, channels: &Channels, now: Instant) {
        let is_unread = |channel| channels.get(channel).is_some() && !channels.is_drained(channel);
        match self.0.get() {
            State::Taken(channel, since) if now < since + TIMEOUT && is_unread(channel) => {}
            _ => self.0.set(if is_open { State::Open(now) } else { State::Closed }),
        }
    }

    /// Gives the overdraft to a channel, if it is available and the channel has no unread replies.
    pub(super) fn take(&self, channel: ChannelRef, channels: &Channels) -> bool {
        match self.0.get() {
            State::Open(since) if channels.is_drained(channel) => {
                self.0.set(State::Taken(channel, since));
                true
            }
            _ => false,
        }
    }
}
