//! The outcome of answering a read, which decides whether its lookup counts as a hit.

/// What has become of the reply to a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// It is on its way, or its client has gone.
    Sent,
    /// There was no memory for it. Whoever sent the request will send it again.
    Refused,
    /// Its channel is full. The service must execute the read again later.
    Deferred,
}
