//! A registration as its owner sees it.

use std::fmt;
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use generation_proto::registration::TTLS_MS;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::writer::{Change, Writer};
use crate::core::error::{Error, NotSent, Rejected};
use crate::front::handle::Client;
use crate::front::requests::dispatch::check_key;
use crate::front::requests::options::Sending;
use crate::front::state::rosters::{Member, RegistrationLost, Standing};

const DEFAULT_TTL: Duration = Duration::from_secs(10);

impl Client {
    /// Writes a key that exists for as long as this process keeps its [`Registration`]. It replaces any entry of that key.
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// let registration = client.register("backends/10.0.0.7:8080", "starting").await?;
    /// registration.set("ready").await?;
    /// registration.close().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Register<'_> {
        Register {
            client: self,
            key: key.as_ref().to_vec(),
            value: value.as_ref().to_vec(),
            ttl: DEFAULT_TTL,
        }
    }
}

/// The request for a [`Registration`]; see [`Client::register`].
#[must_use = "a request does nothing until it is awaited"]
#[derive(Debug)]
pub struct Register<'c> {
    client: &'c Client,
    key: Vec<u8>,
    value: Vec<u8>,
    ttl: Duration,
}

impl Register<'_> {
    /// How long the key outlives a process that has died, from 1 s to 24 hours; 10 s unless set. It is renewed after a third of that.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Writes the key. After an error, or if the future is dropped, whatever it may have written is removed.
    pub async fn send(self) -> Result<Registration, Error> {
        let Self {
            client,
            key,
            value,
            ttl,
        } = self;
        check_key(&key)?;
        if !u32::try_from(ttl.as_millis()).is_ok_and(|ttl_ms| TTLS_MS.contains(&ttl_ms)) {
            let message = "a registration's time to live must be from 1 s to 24 hours";
            return Err(Rejected::InvalidArgument(message.to_owned()).into());
        }
        let member = Arc::new(Member {
            key,
            standing: watch::Sender::default(),
        });
        let (changes, received) = mpsc::channel(1);
        let writer = Writer::new(client, Arc::clone(&member), ttl);
        let registration = Registration {
            member,
            ttl,
            changes,
            writer: tokio::spawn(client.inner.cleanups.track(writer.run(received))),
        };
        registration.set(value).await?;
        Ok(registration)
    }
}

impl<'c> IntoFuture for Register<'c> {
    type Output = Result<Registration, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A key that this process keeps alive in the background; see [`Client::register`].
///
/// The key is never evicted, and its renewals cause no event of a watch. An outage of the cluster does not expire it. If it is lost all
/// the same, it is written again. So a key must have one owner: two would keep replacing each other's entry.
///
/// Dropping it removes the key in the background, and so does [`Client::close`]. If the process dies, or the runtime on which it was
/// registered ends, the key expires.
#[must_use = "the key is removed when its registration is dropped"]
pub struct Registration {
    member: Arc<Member>,
    ttl: Duration,
    changes: mpsc::Sender<Change>,
    writer: JoinHandle<Result<(), Error>>,
}

impl Registration {
    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.member.key
    }

    /// Replaces the value. After [`Error::InDoubt`] the new value is written again in the background. After any other error the old one stays.
    pub async fn set(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        let sent = self.changes.send((value.as_ref().to_vec(), reply)).await;
        sent.map_err(|_| NotSent::Closed)?;
        result.await.map_err(|_| NotSent::Closed)?
    }

    /// Whether the cluster has confirmed the key within its time to live, and no loss is known since. It sends no request.
    pub fn is_confirmed(&self) -> bool {
        let standing = self.member.standing.borrow();
        !standing.has_ended && standing.entry.is_some_and(|entry| entry.sent.elapsed() < self.ttl)
    }

    /// Why the last renewal, or the last attempt to write the key again, has failed, if it has. Unless the client is closed, they go on.
    pub fn error(&self) -> Option<Error> {
        self.member.standing.borrow().error.clone()
    }

    /// Waits for a loss that no earlier call has returned. A renewal finds it, and the key is then written again without the caller.
    /// Several losses between two calls count as one. Returns `None` once the client is closed.
    pub async fn lost(&self) -> Option<RegistrationLost> {
        let has_news = |standing: &Standing| standing.untold.is_some() || standing.has_ended;
        let mut standing = self.member.standing.subscribe();
        loop {
            let has_ended = standing.wait_for(has_news).await.ok()?.has_ended;
            let mut lost = None;
            self.member.standing.send_if_modified(|standing| {
                lost = standing.untold.take();
                false
            });
            if lost.is_some() || has_ended {
                return lost;
            }
        }
    }

    /// Removes the key, unless something else has written it. After an error, the key expires by itself.
    pub async fn close(self) -> Result<(), Error> {
        drop(self.changes);
        self.writer.await.map_err(|_| NotSent::Closed)?
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registration")
            .field("ttl", &self.ttl)
            .field("is_confirmed", &self.is_confirmed())
            .finish_non_exhaustive()
    }
}
