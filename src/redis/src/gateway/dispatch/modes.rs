//! What changes how every command of a connection is dispatched: a native client, the Sentinel's port, `CLIENT REPLY`, `CLIENT TRACKING`
//! and `MONITOR`. A connection with none of them pays one branch.

use crate::topology::Port;

/// Which commands are answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replies {
    All,
    None,
    /// All but the next.
    SkipsNext,
    /// All after the one that has started.
    SkipsLast,
}

/// The options that take a connection off the usual dispatch path.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(in crate::gateway) struct Modes {
    is_any: bool,
    port: Port,
    replies: Replies,
    is_tracking: bool,
    /// Its core records commands for a monitor.
    is_recorded: bool,
    is_monitor: bool,
    is_native: bool,
    /// The memory of its tracked keys, as of when it was last settled.
    tracked_bytes: usize,
    /// `CLIENT CACHING` applies to its next command or block.
    pub(super) has_chosen: bool,
}

impl Modes {
    pub(super) const fn new() -> Self {
        Self {
            is_any: false,
            port: Port::Standalone,
            replies: Replies::All,
            is_tracking: false,
            is_recorded: false,
            is_monitor: false,
            is_native: false,
            tracked_bytes: 0,
            has_chosen: false,
        }
    }

    #[inline]
    pub(super) const fn any(&self) -> bool {
        self.is_any
    }

    #[inline]
    pub(in crate::gateway) const fn port(&self) -> Port {
        self.port
    }

    pub(in crate::gateway) fn set_port(&mut self, port: Port) {
        self.port = port;
        self.update();
    }

    pub(super) const fn replies(&self) -> Replies {
        self.replies
    }

    pub(super) fn set_replies(&mut self, replies: Replies) {
        self.replies = replies;
        self.update();
    }

    #[inline]
    pub(in crate::gateway) const fn is_tracking(&self) -> bool {
        self.is_tracking
    }

    pub(in crate::gateway) fn set_tracking(&mut self, is_tracking: bool) {
        (self.is_tracking, self.has_chosen, self.tracked_bytes) = (is_tracking, false, 0);
        self.update();
    }

    #[inline]
    pub(super) const fn tracked_bytes(&self) -> usize {
        self.tracked_bytes
    }

    pub(in crate::gateway) const fn set_tracked_bytes(&mut self, bytes: usize) {
        self.tracked_bytes = bytes;
    }

    pub(super) const fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    pub(in crate::gateway) fn set_recorded(&mut self, is_recorded: bool) {
        self.is_recorded = is_recorded;
        self.update();
    }

    pub(super) const fn is_monitor(&self) -> bool {
        self.is_monitor
    }

    pub(in crate::gateway) fn set_monitor(&mut self, is_monitor: bool) {
        self.is_monitor = is_monitor;
        self.update();
    }

    pub(in crate::gateway) const fn is_native(&self) -> bool {
        self.is_native
    }

    pub(in crate::gateway) fn set_native(&mut self) {
        self.is_native = true;
        self.update();
    }

    /// Whether it has a mode that its own client has chosen.
    pub(super) fn any_own(&self) -> bool {
        self.port == Port::Sentinel
            || self.replies != Replies::All
            || self.is_tracking
            || self.is_monitor
            || self.is_native
    }

    fn update(&mut self) {
        self.is_any = self.any_own() || self.is_recorded;
    }
}
