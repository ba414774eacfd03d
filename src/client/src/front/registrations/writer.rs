//! The task that writes one registration's entry: for each new value, again after a loss, and at last to remove it.
//!
//! # Invariants
//! - It sends one write at a time, whatever the owner polls or drops.
//! - A write is repeated without a session. An attempt that arrives late replaces the entry's version, so the next renewal is refused and
//!   the current value is written again.
//! - The removal is conditional, so it never removes the entry of a successor.

use std::sync::Arc;
use std::time::Duration;

use generation_proto::Operation;
use generation_proto::registration::Register;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::renewals::Renewer;
use super::{interval, retry_delay};
use crate::core::error::{Error, NotSent};
use crate::core::transaction::Condition;
use crate::front::handle::Client;
use crate::front::locks::lease::{RETRY_DELAY, delete_if, is_transient};
use crate::front::operations::ops::write;
use crate::front::runtime::lifetime::OnDrop;
use crate::front::state::rosters::{Confirmed, Member};

/// A new value, and who waits for its write.
pub(super) type Change = (Vec<u8>, oneshot::Sender<Result<(), Error>>);

/// See the module.
pub(super) struct Writer {
    client: Client,
    member: Arc<Member>,
    ttl: Duration,
    /// The value that the entry is to have.
    value: Vec<u8>,
    /// Whether a write of `value` may have been executed after the last confirmed one.
    is_in_doubt: bool,
}

impl Writer {
    pub(super) fn new(client: &Client, member: Arc<Member>, ttl: Duration) -> Self {
        Self {
            client: Client {
                sessions: None,
                ..client.clone()
            },
            member,
            ttl,
            value: Vec::new(),
            is_in_doubt: false,
        }
    }

    /// Keeps the entry until `changes` or the client is closed, and then removes it.
    pub(super) async fn run(mut self, changes: mpsc::Receiver<Change>) -> Result<(), Error> {
        let member = Arc::clone(&self.member);
        let ended = OnDrop::new(|| {
            member.standing.send_modify(|standing| {
                standing.has_ended = true;
                standing.error = Some(NotSent::Closed.into());
            });
        });
        let inner = Arc::clone(&self.client.inner);
        let renewer = Renewer {
            inner: Arc::clone(&inner),
            database: self.client.database,
            ttl: self.ttl,
        };
        let schedule = (renewer.database, renewer.ttl);
        let renew = |roster| renewer.run(roster);
        let enrollment = inner.rosters.enroll(Arc::clone(&member), schedule, renew);
        Box::pin(self.keep(changes)).await;
        drop((enrollment, ended));
        Box::pin(self.remove()).await
    }

    async fn keep(&mut self, mut changes: mpsc::Receiver<Change>) {
        let mut standing = self.member.standing.subscribe();
        // When to write `value` again.
        let mut repair_at = None;
        loop {
            let refused = async { standing.wait_for(|standing| standing.refusal.is_some()).await.is_ok() };
            tokio::select! {
                biased;
                () = self.client.inner.closing.raised() => return,
                change = changes.recv() => {
                    let Some((value, reply)) = change else { return };
                    let result = Box::pin(self.change(value)).await;
                    match result {
                        Ok(()) => repair_at = None,
                        Err(Error::InDoubt(_)) => repair_at = Some(Instant::now() + retry_delay(self.ttl)),
                        Err(_) => {}
                    }
                    drop(reply.send(result));
                }
                true = refused, if repair_at.is_none() => {
                    self.note_loss();
                    repair_at = Some(Instant::now());
                }
                () = sleep_until(repair_at.unwrap_or_else(Instant::now)), if repair_at.is_some() => {
                    repair_at = Box::pin(self.repair()).await;
                }
            }
        }
    }

    /// Writes a new value, and repeats that for the client's timeout. It becomes the registration's value unless it certainly was not written.
    async fn change(&mut self, value: Vec<u8>) -> Result<(), Error> {
        let deadline = Instant::now() + self.client.inner.allowed(None);
        let mut doubt = None;
        let result = loop {
            match self.attempt(&value).await {
                Ok(()) => break Ok(()),
                Err(error) if !is_transient(&error) || Instant::now() >= deadline => break Err(doubt.unwrap_or(error)),
                Err(error @ Error::InDoubt(_)) => doubt = Some(error),
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        };
        if let Ok(()) | Err(Error::InDoubt(_)) = result {
            self.value = value;
            self.is_in_doubt = result.is_err();
        }
        result
    }

    /// Writes the value again. Returns when to try next, if that has failed.
    async fn repair(&mut self) -> Option<Instant> {
        let Err(error) = self.attempt(&self.value).await else {
            self.is_in_doubt = false;
            return None;
        };
        self.is_in_doubt |= matches!(error, Error::InDoubt(_));
        let delay = if is_transient(&error) {
            retry_delay(self.ttl)
        } else {
            interval(self.ttl)
        };
        self.member
            .standing
            .send_modify(|standing| standing.error = Some(error));
        Some(Instant::now() + delay)
    }

    async fn attempt(&self, value: &[u8]) -> Result<(), Error> {
        let operation = Operation::Register(Register::Write {
            key: &self.member.key,
            value,
            ttl_ms: self.ttl.as_millis() as u32,
        });
        // An entry is not renewed before its version is known, so a later reply would leave too little time.
        let timeout = self.client.inner.allowed(None).min(self.ttl / 2);
        let sent = Instant::now();
        let version = write(&self.client, &operation, None, Some(timeout)).await?.meta.version;
        self.member.standing.send_modify(|standing| {
            standing.entry = Some(Confirmed { version, sent });
            (standing.refusal, standing.error) = (None, None);
        });
        Ok(())
    }

    fn note_loss(&self) {
        self.member.standing.send_modify(|standing| {
            standing.entry = None;
            standing.untold = standing.refusal.take();
            tracing::warn!(loss = ?standing.untold, "a registration was lost, and is made again");
        });
    }

    async fn remove(&self) -> Result<(), Error> {
        let confirmed = self.member.standing.borrow().entry;
        let confirmed = confirmed.map(|entry| Condition::version(entry.version));
        let doubted = self.is_in_doubt.then(|| Condition::value(&self.value));
        for condition in [confirmed, doubted].into_iter().flatten() {
            delete_if(&self.client, &self.member.key, condition).await?;
        }
        Ok(())
    }
}
