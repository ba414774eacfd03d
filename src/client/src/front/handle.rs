//! The fields of [`Client`], apart from its methods, so that request builders can borrow it without importing the file that creates them.

use std::fmt;
use std::sync::Arc;

use super::state::Inner;
use super::state::sessions::Sessions;
use super::waiters::hints::Hints;
use super::watches::near::Near;

/// A client of one cluster.
///
/// It is cheap to clone, and clones share connections: make one for a program and use it from all tasks. Concurrent requests are batched.
/// It must be used inside a tokio runtime, and each runtime that uses it gets its own connections.
/// Dropping the last clone closes the connections.
#[derive(Clone)]
pub struct Client {
    pub(super) inner: Arc<Inner>,
    /// The write sessions of an exactly-once client.
    pub(super) sessions: Option<Arc<Sessions>>,
    /// The near cache, if configured.
    pub(super) near: Option<Arc<Near>>,
    /// The watches and wait queues of its locks.
    pub(super) hints: Arc<Hints>,
    /// The database of its keys.
    pub(super) database: u8,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
