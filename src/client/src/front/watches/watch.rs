//! The builder of a watch, and its stream of events. [`super::feeds`] produces them.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use tokio::time::{Instant, timeout_at};

use super::feeds::{Receiver, Spec};
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::events::{Change, Update, WatchEvent};
use crate::core::watch::WatchToken;
use crate::front::state::{FOREVER, Inner};

/// Maximum events buffered before every shard is watched.
const EARLY: usize = 100_000;

/// A watch of keys; see [`Client::watch`](crate::Client::watch).
#[must_use = "nothing is watched before it is started"]
#[derive(Debug, Clone)]
pub struct Watch {
    spec: Spec,
}

impl Watch {
    pub(crate) fn new(client: Arc<Inner>, database: u8, prefix: &[u8], is_key: bool) -> Self {
        Self {
            spec: Spec {
                database,
                ..Spec::new(client, prefix, is_key)
            },
        }
    }

    /// Omits values, and delivers only the key and the kind of each change.
    pub const fn keys_only(mut self) -> Self {
        self.spec.values = false;
        self
    }

    /// Starts with the existing entries, as [`ChangeKind::Put`](crate::ChangeKind::Put), and lists a shard again when changes of it are
    /// missing. If a shard is split during its listing, or before the watch resumes, the new shard is listed too, which can repeat entries.
    /// [`WatchEvent`] says how to keep a copy with it.
    pub const fn with_entries(mut self) -> Self {
        self.spec.with_entries = true;
        self
    }

    /// Resumes where an earlier watch of the same keys stopped ([`WatchStream::token`]).
    pub fn resume(mut self, token: WatchToken) -> Self {
        self.spec.from = token;
        self
    }

    /// How long a shard may be without a node that serves its watch before the stream fails; 30 s unless set.
    pub fn patience(mut self, max_outage: Duration) -> Self {
        self.spec.max_outage = max_outage.min(FOREVER);
        self
    }

    /// Starts the watch. When this returns, every shard is watched and all later writes are delivered.
    pub async fn start(self) -> Result<WatchStream, Error> {
        let spec = &self.spec;
        let start = |_, _| Self { spec: spec.clone() }.start_once();
        spec.client
            .routed((spec.database, &spec.prefix), Some(spec.max_outage), start)
            .await
    }

    async fn start_once(self) -> Result<WatchStream, Error> {
        if self.spec.is_key && self.spec.prefix.is_empty() {
            return Err(Rejected::EmptyKey.into());
        }
        let max_outage = self.spec.max_outage;
        let token = self.spec.from.clone();
        let receiver = self.spec.follow();
        let mut is_started = false;
        let mut stream = WatchStream {
            receiver,
            updates: VecDeque::new(),
            token,
            is_over: false,
        };
        let deadline = Instant::now() + max_outage;
        let mut has_event = std::collections::BTreeSet::new();
        while !is_started {
            let batch = match timeout_at(deadline, stream.receiver.recv()).await {
                Ok(Some(batch)) if stream.updates.len() < EARLY => batch,
                Ok(None) => return Err(NotSent::Closed.into()),
                _ => return Err(NotSent::Timeout { after: max_outage }.into()),
            };
            for update in batch {
                match update {
                    Update::Started => is_started = true,
                    Update::Begun(_) => {}
                    Update::Failed(error) => return Err(error),
                    // So that the token resumes every shard from the start. A position behind an event waits for that event.
                    Update::At { shard, epoch, version } if !has_event.contains(&shard) => {
                        stream.token.set(shard, epoch, version);
                    }
                    update => {
                        if let Update::Event(
                            WatchEvent::Change(Change { shard, .. })
                            | WatchEvent::Compacted { shard }
                            | WatchEvent::Listed { shard },
                        ) = update
                        {
                            has_event.insert(shard);
                        }
                        stream.updates.push_back(update);
                    }
                }
            }
        }
        Ok(stream)
    }
}

/// The events of a watch.
///
/// It ends after an error; [`Watch::resume`] with [`WatchStream::token`] continues from there. The error is [`NotSent::Closed`] if the
/// client was closed, or the runtime that started the watch has ended.
pub struct WatchStream {
    receiver: Receiver,
    updates: VecDeque<Update>,
    token: WatchToken,
    is_over: bool,
}

impl WatchStream {
    /// The position after the last event taken from this stream. A shard whose listing has begun starts over when resumed, with
    /// [`WatchEvent::Compacted`].
    pub const fn token(&self) -> &WatchToken {
        &self.token
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            while let Some(update) = this.updates.pop_front() {
                match update {
                    Update::Event(event) => {
                        // The positions that follow an event belong to it.
                        while let Some(&Update::At { shard, epoch, version }) = this.updates.front() {
                            this.token.set(shard, epoch, version);
                            this.updates.pop_front();
                        }
                        return Poll::Ready(Some(Ok(event)));
                    }
                    Update::At { shard, epoch, version } => this.token.set(shard, epoch, version),
                    Update::Started | Update::Begun(_) | Update::Lost(_) | Update::Narrowed(_) | Update::Current(_) => {
                    }
                    Update::Failed(error) => {
                        this.is_over = true;
                        return Poll::Ready(Some(Err(error)));
                    }
                }
            }
            if this.is_over {
                return Poll::Ready(None);
            }
            match this.receiver.poll_recv(cx) {
                Poll::Ready(Some(batch)) => this.updates.extend(batch),
                Poll::Ready(None) => this.updates.push_back(Update::Failed(NotSent::Closed.into())),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream")
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}
