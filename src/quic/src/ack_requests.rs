//! Asks a client for an immediate acknowledgement where the node cannot wait for a [delayed](crate::ack_delay) one.
//!
//! quinn-proto has no call that sends `IMMEDIATE_ACK`. A *request* for an acknowledgement is therefore a few packets with a `PING` each.
//! Together with the data before them, they exceed the number of packets that the client may leave unacknowledged. In this module,
//! "request" never means the client's request to the store.
//!
//! | the node | requests an acknowledgement |
//! |---|---|
//! | cannot write for lack of window, or ends a stream | at once |
//! | has sent several packets, or data that is not a reply | if none arrives within the probe timeout for QUIC's default delay |
//! | has sent a reply of one packet | only if the client probes |
//!
//! The last row is the common case, and needs no timer. The reply's packet also acknowledges the client's data, so if it is lost, the
//! client's own probe timeout fires.

use std::time::{Duration, Instant};

use crate::congestion::UNACKNOWLEDGED_PACKETS;

/// QUIC's default `max_ack_delay`. An acknowledgement is requested after this time plus two round trips.
const USUAL_ACK_DELAY: Duration = Duration::from_millis(25);

/// Maximum number of requests for the same data, which are sent at doubling intervals. By then the interval is close to quinn-proto's own
/// probe timeout.
const MAX_REQUESTS: u8 = 4;

/// What a connection has sent in one GSO batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sent {
    /// One packet with new data.
    Packet,
    /// Several packets, or one long packet without new data, such as a retransmission.
    Data,
    /// A short packet without new data, such as an acknowledgement.
    Other,
}

/// One packet of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ping {
    /// It waits for room in the congestion window.
    Ordinary,
    /// It follows a timeout, so it may exceed the congestion window, as a probe does (RFC 9002, section 7.5).
    Probe,
}

/// The state of one client's connection.
#[derive(Debug, Default)]
pub(crate) struct AckRequests {
    /// Stream data was read since the last send.
    is_answering: bool,
    /// When data was last sent, until all is acknowledged.
    data_sent_at: Option<Instant>,
    /// Number of requests that have been sent since data was last sent.
    requests: u8,
    due_at: Option<Instant>,
    /// The kind and the number of the pings that remain to be sent for the current request.
    pings: Option<(Ping, u32)>,
}

impl AckRequests {
    /// When [`AckRequests::handle_timeout`] is due.
    #[inline]
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.due_at
    }

    /// Whether [`AckRequests::next_ping`] has one.
    #[inline]
    pub(crate) const fn has_pings(&self) -> bool {
        self.pings.is_some()
    }

    /// Notes that stream data was read.
    #[inline]
    pub(crate) const fn note_read(&mut self) {
        self.is_answering = true;
    }

    /// Notes that nothing is in flight any more.
    #[inline]
    pub(crate) const fn note_acknowledged(&mut self) {
        self.data_sent_at = None;
        self.due_at = None;
    }

    /// Notes a send on a path with this round trip.
    #[inline]
    pub(crate) fn note_sent(&mut self, sent: Sent, now: Instant, rtt: impl FnOnce() -> Duration) {
        let is_reply = std::mem::take(&mut self.is_answering) && sent == Sent::Packet;
        if sent != Sent::Other {
            self.data_sent_at = Some(now);
            self.requests = 0;
            self.due_at = None;
        }
        if !is_reply && self.requests == 0 {
            self.due_at = self.data_sent_at.map(|at| at + timeout(rtt()));
        }
    }

    /// Requests an acknowledgement because a stream write was blocked after `written_bytes`. If it wrote nothing, it does so only if data
    /// is in flight for which none has been requested yet.
    pub(crate) fn note_blocked(&mut self, written_bytes: usize) {
        if written_bytes > 0 || (self.data_sent_at.is_some() && self.requests == 0) {
            self.request();
        }
    }

    /// Requests an acknowledgement. The pings are sent after the data that is already queued.
    pub(crate) fn request(&mut self) {
        self.pings.get_or_insert((Ping::Ordinary, UNACKNOWLEDGED_PACKETS));
    }

    /// Begins a request if one is due. Returns whether it did.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> bool {
        let is_due = self.due_at.take_if(|at| *at <= now).is_some();
        if is_due {
            self.pings = Some((Ping::Probe, UNACKNOWLEDGED_PACKETS));
        }
        is_due
    }

    /// The next packet of a request. Call it when the connection has nothing else to send.
    pub(crate) fn next_ping(&mut self, now: Instant, rtt: Duration) -> Option<Ping> {
        let (ping, left) = self.pings.take()?;
        if left > 1 {
            self.pings = Some((ping, left - 1));
        } else {
            self.requests = self.requests.saturating_add(1);
            let is_repeated = self.requests < MAX_REQUESTS && self.data_sent_at.is_some();
            self.due_at = is_repeated.then(|| now + timeout(rtt) * (1 << (self.requests - 1)));
        }
        Some(ping)
    }
}

fn timeout(rtt: Duration) -> Duration {
    USUAL_ACK_DELAY + 2 * rtt
}
