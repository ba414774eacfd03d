//! Asks the cluster for the callers that wait for keys, until each key has a value, one of its callers may load it, or it has no callers.
//!
//! One task serves the keys whose turns a call has got together. It reads and claims them together.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout_at};

use super::claim::{Candidate, Claim, Known, Purpose, claim_all};
use super::expiry::Age;
use super::placeholder::{self, Placeholder};
use super::store::Store;
use super::stored::unescape;
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::reply::GetReply;
use crate::front::state::flights::Shared;
use crate::front::waiters::hints::Subscription;

/// The delays between the first reads of another client's placeholders. Most loads end within them, and need no watch.
const POLL_DELAYS_MS: [u64; 5] = [1, 2, 4, 8, 16];

/// A key, and its watch once it has one.
type Awaited = (Candidate, Option<Subscription>);

/// The task.
pub(super) async fn serve(store: Arc<Store>, candidates: Vec<Candidate>) {
    let mut keys: Vec<Awaited> = candidates.into_iter().map(|candidate| (candidate, None)).collect();
    let mut polls = POLL_DELAYS_MS.into_iter();
    loop {
        keys.retain(|(candidate, _)| candidate.site.flight.has_waiters());
        if keys.is_empty() {
            return;
        }
        let is_any = |holds: fn(&Known) -> bool| keys.iter().any(|(candidate, _)| holds(&candidate.known));
        if is_any(|known| !matches!(known, Known::Loading(_) | Known::Changed)) {
            keys = claim(&store, keys).await;
        } else if is_any(|known| matches!(known, Known::Changed)) {
            keys = read_changed(&store, keys).await;
        } else if let Some(delay_ms) = polls.next() {
            sleep(Duration::from_millis(delay_ms)).await;
            for (candidate, _) in &mut keys {
                candidate.known = Known::Changed;
            }
        } else {
            let count = keys.len();
            let changes = FuturesUnordered::new();
            for key in &mut keys {
                changes.push(wait_for_change(&store, key));
            }
            changes.ready_chunks(count).next().await;
        }
    }
}

/// Waits until a key that another client is loading should be read again.
async fn wait_for_change(store: &Store, (candidate, hints): &mut Awaited) {
    if let Known::Loading(until) = candidate.known {
        let hints = hints.get_or_insert_with(|| store.subscribe(&candidate.site.key));
        drop(timeout_at(until.into(), hints.next()).await);
    }
    candidate.known = Known::Changed;
}

/// Reads the keys that have changed. Returns all keys that still have no value.
async fn read_changed(store: &Store, mut keys: Vec<Awaited>) -> Vec<Awaited> {
    let sent = Instant::now();
    let mut changed: Vec<&[u8]> = Vec::new();
    for (candidate, _) in &keys {
        if matches!(candidate.known, Known::Changed) {
            changed.push(&candidate.site.key);
        }
    }
    let mut replies = store.read_all(&changed, &Consistency::Linearizable).await.into_iter();
    keys.retain_mut(|(candidate, _)| {
        if !matches!(candidate.known, Known::Changed) {
            return true;
        }
        let reply = replies.next().expect("invariant: each changed key was read");
        let known = interpret(store, candidate, sent, reply);
        known.map(|known| candidate.known = known).is_some()
    });
    keys
}

/// What a read that was `sent` at that time shows of a key. `None`: it has a value, which its waiters have been given.
fn interpret(store: &Store, candidate: &Candidate, sent: Instant, reply: Result<GetReply, Error>) -> Option<Known> {
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => return Some(Known::Refused(error)),
    };
    let Some(encoded) = reply.value().and_then(unescape) else {
        return Some(Known::without_value(&reply));
    };
    if candidate.site.age(store, &reply) == Age::Expired {
        return Some(Known::Old(reply.version()));
    }
    let value = Shared::Value(encoded, Some(reply.version()));
    candidate.site.flight.publish(sent, value);
    None
}

/// Claims the keys that can be claimed, and offers them to their waiters. Returns those that were neither claimed nor refused.
async fn claim(store: &Arc<Store>, keys: Vec<Awaited>) -> Vec<Awaited> {
    let (candidates, hints): (Vec<_>, Vec<_>) = keys.into_iter().unzip();
    let results = claim_all(store, candidates, Purpose::Miss).await;
    let mut claims = Vec::new();
    let mut left = Vec::new();
    for (result, hints) in results.into_iter().zip(hints) {
        match result {
            Ok(claim) => claims.push(claim),
            Err(candidate) if matches!(candidate.known, Known::Refused(_)) => {}
            Err(candidate) => left.push((candidate, hints)),
        }
    }
    if !claims.is_empty() {
        // The other keys do not wait for a caller that is not polled.
        tokio::spawn(offer_all(Arc::clone(store), claims));
    }
    left
}

async fn offer_all(store: Arc<Store>, claims: Vec<Claim>) {
    let mut placeholders: Vec<Placeholder> = Vec::new();
    let mut offers = Vec::new();
    for claim in claims {
        placeholders.extend(claim.target.placeholder().cloned());
        offers.push(offer(claim));
    }
    let declined = tokio::select! {
        biased;
        declined = join_all(offers) => declined,
        never = placeholder::renew_all(&store, &placeholders) => never,
    };
    placeholder::remove_all(&store, declined.into_iter().flatten().collect());
}

/// Offers a claim to its key's waiters. Returns its placeholder if none has accepted it.
async fn offer(claim: Claim) -> Option<Placeholder> {
    let flight = claim.site.flight.clone();
    let placeholder = claim.target.placeholder().cloned();
    let is_accepted = flight.offer(Box::new(claim)).await;
    placeholder.filter(|_| !is_accepted)
}
