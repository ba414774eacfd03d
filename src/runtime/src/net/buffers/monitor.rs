//! Measures the sockets that were reported, and keeps their buffers within their limits.
//!
//! | condition | what happens |
//! |---|---|
//! | The receive buffers have grown by more than half of the cap together. | Idle ones return to their first size. Busy ones share that half in proportion to their round trips, which allows each the same throughput. |
//! | The sockets hold more than the cap. | Connections whose output has stalled are reset, the largest first. |
//! | They hold more than the cap, and the process exceeds its limit with them. | The largest connections are reset, stalled or not. |
//!
//! A receive buffer is limited by its size and not by its content, because a connection that is paused fills it within one round trip.
//!
//! No size keeps a client from filling its first receive buffer, and that input goes away as fast as the node serves it. So a burst of it
//! counts only as far as it exceeds the *slack*: the memory beyond the limit that the process could take without being killed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use generation_env::types::memory::MemoryBound;

use super::kernel::{self, Usage};
use super::{Handle, INPUT, LEAST_PAUSE, OUTPUT};

/// The size of a new connection's receive buffer (`net.ipv4.tcp_rmem`), which no connection is limited below.
pub(super) const FIRST_CAPACITY_BYTES: u64 = 128 << 10;

/// The most that one segment takes, with the kernel's overhead.
const SEGMENT_BYTES: u64 = 66 << 10;

/// For how long output makes no progress before it has stalled, and for how long a socket is busy after long input.
pub(super) const QUIET: Duration = Duration::from_secs(1);

/// Less output than this never counts as stalled. It may be replies that happen to be in flight at each measurement.
const LEAST_STALLED_BYTES: u64 = 16 << 10;

/// Shorter round trips count as this, in microseconds, because a core's turns delay its reads by about as much.
const LEAST_ROUND_TRIP_US: u64 = 200;

/// The least time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// The limits of all sockets of a process.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "the unit is part of a name")]
pub(super) struct Limits {
    /// What they may hold together.
    pub(super) cap_bytes: u64,
    /// What the process may take with them, whatever its budget becomes.
    pub(super) process_bytes: u64,
    /// What a burst of input may take beyond that.
    pub(super) slack_bytes: u64,
}

impl Limits {
    pub(super) fn of(bound: &MemoryBound) -> Self {
        let limits = bound.configured_bytes.into_iter().chain(bound.machine_bytes);
        let process_bytes = limits.min().unwrap_or(u64::MAX);
        Self {
            cap_bytes: bound.socket_cap_bytes(),
            process_bytes,
            // Other processes need memory too.
            slack_bytes: generation_host::preflight::memory_with_sockets_bytes().saturating_sub(process_bytes) / 2,
        }
    }
}

/// A socket that holds memory, may soon hold some, or has a receive buffer that was grown or limited.
#[derive(Debug)]
struct Watched {
    handle: Arc<Handle>,
    usage: Usage,
    /// `None` for UDP, whose buffers have a configured size.
    round_trip_us: Option<u64>,
    /// The size that its receive buffer was last set to.
    limit_bytes: Option<u64>,
    last_input: Option<Instant>,
    last_progress: Instant,
    /// The next measurement unless it is reported again. The interval doubles while it is not.
    due: Option<Instant>,
    interval: Duration,
}

impl Watched {
    /// Returns whether it is still open.
    fn measure(&mut self, reports: u8, now: Instant) -> bool {
        if reports & INPUT != 0 {
            self.last_input = Some(now);
        }
        let measured = self.handle.with(|socket, stalled_bytes| {
            let usage = Usage::of(socket);
            let is_waiting = (LEAST_STALLED_BYTES..=usage.output_bytes).contains(&self.usage.output_bytes);
            if reports & OUTPUT != 0 || !is_waiting {
                self.last_progress = now;
            }
            let has_stalled = self.round_trip_us.is_some() && self.last_progress + QUIET <= now;
            *stalled_bytes = has_stalled.then_some(usage.output_bytes);
            usage
        });
        self.usage = measured.unwrap_or_default();
        self.interval = if reports == 0 {
            (2 * self.interval).min(QUIET / 2)
        } else {
            LEAST_PAUSE
        };
        self.due = (self.usage.held_bytes() > 0 || self.is_busy(now)).then(|| now + self.interval);
        measured.is_some()
    }

    fn is_busy(&self, now: Instant) -> bool {
        self.usage.input_bytes > 0 || self.last_input.is_some_and(|at| now < at + QUIET)
    }

    /// The input that a connection holds within its first receive buffer.
    fn burst_bytes(&self) -> u64 {
        // The kernel lets the last segment exceed the size of the buffer.
        let most_bytes = self.round_trip_us.map_or(0, |_| FIRST_CAPACITY_BYTES + SEGMENT_BYTES);
        self.usage.input_bytes.min(most_bytes)
    }

    fn grown_bytes(&self) -> u64 {
        let grown = self.usage.capacity_bytes.saturating_sub(FIRST_CAPACITY_BYTES);
        if self.round_trip_us.is_some() && self.last_input.is_some() {
            grown
        } else {
            0
        }
    }

    /// Its weight among the receive buffers that need more than their first size.
    fn weight(&self, now: Instant) -> u64 {
        let is_wanting = self.is_busy(now) && (self.grown_bytes() > 0 || self.limit_bytes.is_some());
        let round_trip_us = self.round_trip_us.filter(|_| is_wanting);
        round_trip_us.map_or(0, |us| us.max(LEAST_ROUND_TRIP_US))
    }

    fn limit(&mut self, bytes: u64) {
        let usage = self.handle.with(|socket, _| {
            kernel::set_capacity(socket, bytes);
            Usage::of(socket)
        });
        self.usage.capacity_bytes = usage.unwrap_or_default().capacity_bytes;
        self.limit_bytes = Some(bytes);
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Monitor {
    limits: Limits,
    /// By the address of the handle.
    sockets: BTreeMap<usize, Watched>,
    /// Sockets whose [`Watched::due`] is `None`. They are visited only when the receive buffers must shrink.
    resting: BTreeMap<usize, Watched>,
    resting_grown_bytes: u64,
    reported: Vec<Arc<Handle>>,
    next_warning: Option<Instant>,
}

impl Monitor {
    pub(super) const fn new(limits: Limits) -> Self {
        Self {
            limits,
            sockets: BTreeMap::new(),
            resting: BTreeMap::new(),
            resting_grown_bytes: 0,
            reported: Vec::new(),
            next_warning: None,
        }
    }

    /// Takes a socket that was reported.
    pub(super) fn add(&mut self, handle: Arc<Handle>) {
        self.reported.push(handle);
    }

    /// When a socket is to be measured without a report.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.sockets.values().filter_map(|socket| socket.due).min()
    }

    /// The bytes that count against the limits.
    pub(super) fn held_bytes(&self) -> u64 {
        let held_bytes: u64 = self.sockets.values().map(|socket| socket.usage.held_bytes()).sum();
        held_bytes - self.burst_bytes().min(self.limits.slack_bytes)
    }

    fn burst_bytes(&self) -> u64 {
        self.sockets.values().map(Watched::burst_bytes).sum()
    }

    /// Measures the sockets that were reported or are due. Returns how many those were.
    pub(super) fn measure(&mut self, now: Instant) -> u32 {
        let mut count = 0;
        for handle in std::mem::take(&mut self.reported) {
            let key = Arc::as_ptr(&handle).addr();
            let reports = handle.reports.swap(0, Ordering::Relaxed);
            let resting = self.resting.remove(&key);
            self.resting_grown_bytes -= resting.as_ref().map_or(0, Watched::grown_bytes);
            let mut socket = resting
                .or_else(|| self.sockets.remove(&key))
                .unwrap_or_else(|| Watched {
                    round_trip_us: handle.with(|socket, _| kernel::round_trip_us(socket)).flatten(),
                    handle,
                    usage: Usage::default(),
                    limit_bytes: None,
                    last_input: None,
                    last_progress: now,
                    due: None,
                    interval: LEAST_PAUSE,
                });
            count += 1;
            if socket.measure(reports, now) {
                self.sockets.insert(key, socket);
            }
        }
        self.sockets.retain(|_, socket| {
            let is_due = socket.due.is_some_and(|due| due <= now);
            count += u32::from(is_due);
            !is_due || socket.measure(0, now)
        });
        for (key, socket) in self.sockets.extract_if(.., |_, socket| socket.due.is_none()) {
            self.resting_grown_bytes += socket.grown_bytes();
            self.resting.insert(key, socket);
        }
        count
    }

    /// Applies the limits to the last measurements.
    pub(super) fn enforce(&mut self, now: Instant, resident_bytes: impl FnOnce() -> u64) {
        self.share_capacity(now);
        let held_bytes = self.held_bytes();
        if held_bytes > self.limits.cap_bytes {
            let left_bytes = self.limits.process_bytes.saturating_sub(resident_bytes());
            self.reset_largest(held_bytes, left_bytes.max(self.limits.cap_bytes), now);
        }
    }

    fn share_capacity(&mut self, now: Instant) {
        let allowed_bytes = self.limits.cap_bytes / 2;
        let grown_bytes: u64 = self.sockets.values().map(Watched::grown_bytes).sum();
        if grown_bytes + self.resting_grown_bytes > allowed_bytes && self.resting_grown_bytes > 0 {
            let grown = self.resting.values_mut().filter(|socket| socket.grown_bytes() > 0);
            grown.for_each(|socket| socket.limit(FIRST_CAPACITY_BYTES));
            self.resting_grown_bytes = self.resting.values().map(Watched::grown_bytes).sum();
        }
        let weights: u64 = self.sockets.values().map(|socket| socket.weight(now)).sum();
        for socket in self.sockets.values_mut() {
            let share = u128::from(allowed_bytes) * u128::from(socket.weight(now)) / u128::from(weights.max(1));
            let share_bytes = share as u64;
            let must_shrink = grown_bytes > allowed_bytes && socket.grown_bytes() > share_bytes;
            let may_grow = socket
                .limit_bytes
                .is_some_and(|bytes| 2 * bytes <= FIRST_CAPACITY_BYTES + share_bytes);
            if must_shrink || may_grow {
                socket.limit(FIRST_CAPACITY_BYTES + share_bytes);
            }
        }
    }

    /// Resets stalled connections until the sockets are within their cap, and then any until they hold at most `most_bytes`.
    #[cold]
    fn reset_largest(&mut self, mut held_bytes: u64, most_bytes: u64, now: Instant) {
        let has_stalled =
            |socket: &Watched| socket.last_progress + QUIET <= now && socket.usage.output_bytes >= LEAST_STALLED_BYTES;
        let counts_bursts = self.burst_bytes() > self.limits.slack_bytes;
        let counted =
            |socket: &Watched| socket.usage.held_bytes() - if counts_bursts { 0 } else { socket.burst_bytes() };
        let mut connections: Vec<_> = self
            .sockets
            .values_mut()
            .filter(|socket| socket.round_trip_us.is_some())
            .collect();
        connections.sort_by_key(|socket| (has_stalled(socket), counted(socket)));
        let mut count = 0;
        while let Some(socket) = connections.pop().filter(|socket| counted(socket) > 0)
            && held_bytes
                > if has_stalled(socket) {
                    self.limits.cap_bytes
                } else {
                    most_bytes
                }
        {
            // Its last measurement may be half a second old.
            let was_stalled = has_stalled(socket);
            held_bytes = held_bytes.saturating_sub(counted(socket));
            socket.measure(0, now);
            if was_stalled && !has_stalled(socket) {
                continue;
            }
            socket.handle.with(|socket, _| kernel::reset(socket));
            (socket.usage.input_bytes, socket.usage.output_bytes) = (0, 0);
            count += 1;
        }
        if count > 0 && self.next_warning.is_none_or(|next| next <= now) {
            self.next_warning = Some(now + WARNING_INTERVAL);
            tracing::warn!(
                connections = count,
                cap_bytes = self.limits.cap_bytes,
                "reset TCP connections whose socket buffers took too much memory; look for clients that do not read their \
                 replies, or raise `memory.limit`"
            );
        }
    }
}
