//! Bounds the replies that the transport holds for clients that do not acknowledge them, over all connections of a core.
//!
//! The transport does not report these bytes, so each connection has an upper estimate: it grows with every write, and falls when a
//! probe shows that less is held. While the sum is above the limit, connections get a narrow send window. Their replies then wait in
//! their channels, where they count as unread.

use std::time::{Duration, Instant};

use generation_quic::{ConnectionKey, Driver, StreamId};

/// The narrow send window. Every connection may hold as much, so it is not counted.
const NARROW_BYTES: u32 = 16 << 10;

/// What a probe compares with, ascending.
const STEPS: [u32; 3] = [NARROW_BYTES, 128 << 10, 1 << 20];

/// Time between probes while little is written.
const INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
struct Held {
    key: ConnectionKey,
    /// The stream that was written last.
    stream: StreamId,
    bytes: usize,
    is_narrow: bool,
}

impl Held {
    fn counted(&self) -> usize {
        self.bytes.saturating_sub(NARROW_BYTES as usize)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Unacknowledged {
    /// By the driver's index.
    table: Vec<Option<Held>>,
    bytes: usize,
    limit_bytes: usize,
    window_bytes: u32,
    has_narrow: bool,
    /// The time of the last probe, and the sum after it.
    probed: Option<(Instant, usize)>,
}

impl Unacknowledged {
    /// `window_bytes` is a connection's usual send window.
    pub(super) fn new(limit_bytes: usize, window_bytes: u32) -> Self {
        Self {
            table: Vec::new(),
            bytes: 0,
            limit_bytes,
            window_bytes,
            has_narrow: false,
            probed: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The estimate for one connection. It returns 0 while no probes run, because the estimates may then be far too high.
    pub(super) fn bytes_of(&self, key: ConnectionKey) -> usize {
        let held = self.table.get(key.index()).and_then(Option::as_ref);
        held.filter(|_| self.bytes > self.limit_bytes / 2)
            .map_or(0, Held::counted)
    }

    pub(super) const fn set_limit(&mut self, limit_bytes: usize) {
        self.limit_bytes = limit_bytes;
    }

    /// Narrows a connection's window if the limit is exceeded. Call it before a write.
    #[inline]
    pub(super) fn admit(&mut self, driver: &mut Driver, key: ConnectionKey, stream: StreamId) {
        if self.bytes > self.limit_bytes && !std::mem::replace(&mut self.held(key, stream).is_narrow, true) {
            driver.set_send_window(key, NARROW_BYTES.min(self.window_bytes));
            self.has_narrow = true;
        }
    }

    /// Counts a write.
    #[inline]
    pub(super) fn wrote(&mut self, key: ConnectionKey, stream: StreamId, bytes: usize) {
        let wide = self.window_bytes;
        let held = self.held(key, stream);
        let before = held.counted();
        let window = if held.is_narrow { NARROW_BYTES } else { wide };
        held.bytes = (held.bytes + bytes).min(held.bytes.max(window as usize));
        held.stream = stream;
        self.bytes += held.counted() - before;
    }

    /// Forgets a connection.
    pub(super) fn remove(&mut self, index: usize) {
        let held = self.table.get_mut(index).and_then(Option::take);
        self.bytes -= held.map_or(0, |held| held.counted());
    }

    /// Whether [`Unacknowledged::tick`] may have something to do.
    #[inline]
    pub(super) fn needs_tick(&self) -> bool {
        self.bytes > self.limit_bytes / 2 || self.has_narrow
    }

    /// Lowers the estimates if they approach the limit, and widens the windows again once they are below it. `open_stream` gives a
    /// stream of a connection that can be written, for when the last one has ended.
    pub(super) fn tick(
        &mut self,
        now: Instant,
        driver: &mut Driver,
        open_stream: impl Fn(ConnectionKey) -> Option<StreamId>,
    ) {
        let is_due = |(at, bytes): (Instant, usize)| now >= at + INTERVAL || self.bytes > bytes + self.limit_bytes / 4;
        if self.bytes > self.limit_bytes / 2 && self.probed.is_none_or(is_due) {
            for held in self.table.iter_mut().flatten().filter(|held| held.counted() > 0) {
                self.bytes -= held.counted();
                let key = held.key;
                let streams = [Some(held.stream), open_stream(key)].into_iter().flatten();
                let mut is_below = |bytes: &u32| {
                    driver.is_flushed(key)
                        || streams
                            .clone()
                            .any(|stream| driver.holds_less_than(key, stream, *bytes))
                };
                let step = STEPS.into_iter().find(|bytes| is_below(bytes));
                held.bytes = step.map_or(held.bytes, |bytes| held.bytes.min(bytes as usize));
                let window = if held.is_narrow {
                    NARROW_BYTES
                } else {
                    self.window_bytes
                };
                driver.set_send_window(key, window.min(self.window_bytes));
                self.bytes += held.counted();
            }
            self.probed = Some((now, self.bytes));
        }
        if self.bytes <= self.limit_bytes && std::mem::take(&mut self.has_narrow) {
            for held in self.table.iter_mut().flatten().filter(|held| held.is_narrow) {
                held.is_narrow = false;
                driver.set_send_window(held.key, self.window_bytes);
            }
        }
    }

    #[inline]
    fn held(&mut self, key: ConnectionKey, stream: StreamId) -> &mut Held {
        if self.table.len() <= key.index() {
            self.table.resize(key.index() + 1, None);
        }
        self.table[key.index()].get_or_insert(Held {
            key,
            stream,
            bytes: 0,
            is_narrow: false,
        })
    }
}
