//! Sends an import's writes: converts absolute expiry times, and resends writes whose reply was lost.
//!
//! The client never repeats a write in doubt outside a session. An import can, because storing a line twice has the same result
//! as storing it once, unless another client writes the key in between.

use std::cell::{Cell, OnceCell};
use std::time::{Duration, Instant};

use generation_client::{Client, Error, Item, Rejected, WriteReply};

use super::Args;
use super::queue::Write;
use crate::kv::output::millis;
use crate::kv::records::{Entry, Expiry};

/// Pause before each resend, which bounds the rate of resends.
const RESEND_PAUSE: Duration = Duration::from_millis(50);

/// The result of one write.
pub(super) type Outcome = Result<WriteReply, Error>;

/// The destination of an import.
pub(super) struct Store<'a> {
    client: &'a Client,
    args: &'a Args,
    resends: Cell<bool>,
    /// A reading of the cluster's wall clock in milliseconds, and when it arrived. The clock of this machine may differ.
    clock: OnceCell<(u64, Instant)>,
}

impl<'a> Store<'a> {
    pub(super) fn new(client: &'a Client, args: &'a Args) -> Self {
        Self {
            client,
            args,
            // A session has already retried the write; resending it under a new number could apply it twice.
            resends: Cell::new(!args.write.exactly_once),
            clock: OnceCell::new(),
        }
    }

    /// The database that `--database` names.
    pub(super) const fn database(&self) -> u8 {
        self.client.database()
    }

    /// Lets the requests in flight end without resends.
    pub(super) fn stop_resending(&self) {
        self.resends.set(false);
    }

    /// Whether an entry's absolute expiry time has passed. The first such entry costs a read, for the time in its reply.
    pub(super) async fn has_expired(&self, entry: &Entry) -> Result<bool, Error> {
        let Some(Expiry::At(at_ms)) = entry.expiry else {
            return Ok(false);
        };
        if self.clock.get().is_none() {
            let reply = self.client.get(&entry.key).await?;
            self.clock.get_or_init(|| (reply.meta.server_time_ms, Instant::now()));
        }
        Ok(at_ms <= self.now_ms())
    }

    /// Writes entries that [`Store::has_expired`] has checked into a database. If a reply is lost, the unfinished ones get one more timeout.
    pub(super) async fn write(&self, database: u8, writes: Vec<Write>) -> (Vec<Write>, Vec<Outcome>) {
        let timeout = self.args.bulk.timeout;
        let mut outcomes = self.send(database, writes.iter(), timeout).await;
        let start = Instant::now();
        while self.resends.get() && outcomes.iter().any(|outcome| matches!(outcome, Err(Error::InDoubt(_)))) {
            tokio::time::sleep(RESEND_PAUSE).await;
            let left = timeout.saturating_sub(start.elapsed());
            if left.is_zero() {
                break;
            }
            // Waiting for the lost reply may have used up the time in which the others would have been retried.
            let unfinished: Vec<usize> = (0..writes.len())
                .filter(|&at| matches!(outcomes[at], Err(Error::InDoubt(_) | Error::NotSent(_))))
                .collect();
            let again = self
                .send(database, unfinished.iter().map(|&at| &writes[at]), left)
                .await;
            for (at, outcome) in unfinished.into_iter().zip(again) {
                if replaces(&outcome, &outcomes[at]) {
                    outcomes[at] = outcome;
                }
            }
        }
        (writes, outcomes)
    }

    async fn send(&self, database: u8, writes: impl Iterator<Item = &Write>, timeout: Duration) -> Vec<Outcome> {
        let items = writes.map(|Write { entry, .. }| Item {
            key: &entry.key[..],
            value: &entry.value[..],
            ttl: match entry.expiry {
                None => self.args.ttl,
                Some(Expiry::After(ttl_ms)) => Some(Duration::from_millis(ttl_ms)),
                Some(Expiry::At(at_ms)) => Some(Duration::from_millis(at_ms.saturating_sub(self.now_ms()).max(1))),
            },
        });
        let request = self.client.multi_put(items).database(database).timeout(timeout);
        let request = if self.args.if_absent {
            request.if_absent()
        } else {
            request
        };
        request.send().await
    }

    fn now_ms(&self) -> u64 {
        let (then_ms, then) = self.clock.get().expect("invariant: has_expired has read the clock");
        then_ms.saturating_add(millis(then.elapsed()))
    }
}

/// Whether the result of a resend replaces the earlier one. A write stays in doubt until the key is known to be stored.
fn replaces(resent: &Outcome, earlier: &Outcome) -> bool {
    let is_stored = matches!(resent, Ok(_) | Err(Error::Rejected(Rejected::ConditionFailed { .. })));
    is_stored || !matches!(earlier, Err(Error::InDoubt(_)))
}
