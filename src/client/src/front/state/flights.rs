//! The state that a client's callers of `get_or_load` for one key share: one task asks the cluster, one caller loads, and all get the result.
//!
//! # Invariants
//! - A result has the time at which it was known to be current, and serves only calls that began before. So a call that begins after an
//!   invalidation, by any process, never gets the result of an earlier load.
//! - No waiter has a place that others queue behind. A free [`Turn`] goes to whichever waiter is polled first, and is then held by a task.
//! - The right to load is offered to the newest waiter, which has the most time left before its caller gives up. If that one is not polled
//!   soon, any waiter may accept.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::core::error::Error;
use crate::front::runtime::lifetime::OnDrop;

/// How long only the newest waiter may accept an offer.
const FIRST_REFUSAL: Duration = Duration::from_millis(50);

/// How long all waiters may accept it after that.
const OPEN_OFFER: Duration = Duration::from_secs(1);

/// The most room, in keys, that an empty table keeps.
const IDLE_CAPACITY: usize = 1_024;

/// A result for all callers.
#[derive(Clone)]
pub(crate) enum Shared {
    /// The codec's bytes, with their version if they were read from the cluster.
    Value(Bytes, Option<u64>),
    /// A loader's error.
    Failed(Arc<dyn Any + Send + Sync>),
    /// A request has failed.
    Refused(Error),
}

/// The reason why a waiter goes on.
pub(crate) enum Event {
    /// A result, with the time at which it was current.
    Published(Instant, Shared),
    /// The item of a [`Flight::offer`].
    Offered(Box<dyn Any + Send>),
    /// Nobody is acting, so the waiter starts a task.
    Turn(Turn),
}

struct Offer {
    item: Box<dyn Any + Send>,
    is_open: bool,
    /// Closes when the offer ends.
    _ended: oneshot::Sender<()>,
}

#[derive(Default)]
struct State {
    /// By the order of arrival.
    waiters: BTreeMap<u64, Option<Waker>>,
    arrivals: u64,
    is_turn_taken: bool,
    offer: Option<(u64, Offer)>,
    offers: u64,
    latest: Option<(Instant, Shared)>,
    /// The task that waits in [`Turn::awaited`].
    holder: Option<Waker>,
}

/// A database and a key.
type Name = (u8, Arc<[u8]>);

/// The keys that a client's callers have missed. Each stays as long as a call or a task has its [`Flight`].
#[derive(Default)]
pub(crate) struct Flights(Mutex<HashMap<Name, Weak<Entry>>>);

impl Flights {
    pub(crate) fn of(self: &Arc<Self>, database: u8, key: Arc<[u8]>) -> Flight {
        let name = (database, key);
        let mut table = self.lock();
        let slot = table.entry(name.clone()).or_default();
        Flight(slot.upgrade().unwrap_or_else(|| {
            let entry = Arc::new(Entry {
                all: Arc::clone(self),
                name,
                state: Mutex::default(),
            });
            *slot = Arc::downgrade(&entry);
            entry
        }))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Name, Weak<Entry>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Entry {
    all: Arc<Flights>,
    name: Name,
    state: Mutex<State>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut table = self.all.lock();
        // A new caller may have replaced it already.
        if let Some((name, successor)) = table.remove_entry(&self.name)
            && successor.strong_count() > 0
        {
            table.insert(name, successor);
        }
        if table.is_empty() {
            table.shrink_to(IDLE_CAPACITY);
        }
    }
}

/// The callers of one key.
#[derive(Clone)]
pub(crate) struct Flight(Arc<Entry>);

impl Flight {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and wakes the `count` newest waiters.
    fn update(&self, count: usize, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        let wakers: Vec<Waker> = state
            .waiters
            .values_mut()
            .rev()
            .take(count)
            .filter_map(Option::take)
            .collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Adds a waiter.
    pub(crate) fn join(&self) -> Waiter {
        let mut state = self.lock();
        state.arrivals += 1;
        let number = state.arrivals;
        state.waiters.insert(number, None);
        let holder = state.holder.take();
        drop(state);
        if let Some(holder) = holder {
            holder.wake();
        }
        Waiter {
            flight: self.clone(),
            number,
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.lock().waiters.is_empty()
    }

    /// Takes the turn if it is free.
    pub(crate) fn try_turn(&self) -> Option<Turn> {
        let was_taken = std::mem::replace(&mut self.lock().is_turn_taken, true);
        (!was_taken).then(|| Turn::of(self))
    }

    /// Gives a result to the calls that began before `as_of`, unless there is a later one.
    pub(crate) fn publish(&self, as_of: Instant, result: Shared) {
        self.update(usize::MAX, |state| {
            if state.latest.as_ref().is_none_or(|(at, _)| *at <= as_of) {
                state.latest = Some((as_of, result));
            }
        });
    }

    /// The latest result with its time, if that is after `since`.
    pub(crate) fn result(&self, since: Instant) -> Option<(Instant, Shared)> {
        self.lock().result(since)
    }

    /// Hands an item that holds the turn to one waiter, and returns whether one has accepted it. It is dropped if there is none, or none
    /// is polled.
    pub(crate) async fn offer(&self, item: Box<dyn Any + Send>) -> bool {
        let (sender, mut ended) = oneshot::channel();
        let mut number = 0;
        self.update(1, |state| {
            state.offers += 1;
            number = state.offers;
            let offer = Offer {
                item,
                is_open: false,
                _ended: sender,
            };
            state.offer = Some((number, offer));
        });
        // The item is dropped outside the lock, because that frees the turn.
        let withdraw = || self.lock().offer.take_if(|(its, _)| *its == number);
        let _withdrawn = OnDrop::new(|| drop(withdraw()));
        if self.has_waiters() && timeout(FIRST_REFUSAL, &mut ended).await.is_err() {
            self.update(usize::MAX, |state| {
                if let Some((_, offer)) = state.offer.as_mut().filter(|(its, _)| *its == number) {
                    offer.is_open = true;
                }
            });
            if self.has_waiters() {
                drop(timeout(OPEN_OFFER, ended).await);
            }
        }
        withdraw().is_none()
    }
}

impl State {
    fn result(&self, since: Instant) -> Option<(Instant, Shared)> {
        self.latest.as_ref().filter(|(at, _)| *at > since).cloned()
    }
}

/// The right to act for all callers of a key. Dropping it ends it.
pub(crate) struct Turn {
    flight: Flight,
    has_ended: AtomicBool,
}

impl Turn {
    fn of(flight: &Flight) -> Self {
        Self {
            flight: flight.clone(),
            has_ended: AtomicBool::new(false),
        }
    }

    /// Completes when a caller waits for the key, unless the turn has ended.
    pub(crate) async fn awaited(&self) {
        poll_fn(|context| {
            let mut state = self.flight.lock();
            if self.has_ended() {
                return Poll::Pending;
            }
            if !state.waiters.is_empty() {
                return Poll::Ready(());
            }
            state.holder = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Passes the right on, unless that has happened.
    pub(crate) fn end(&self) {
        if !self.has_ended.swap(true, Ordering::Relaxed) {
            self.flight.update(usize::MAX, |state| {
                state.is_turn_taken = false;
                state.holder = None;
            });
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.end();
    }
}

/// A caller that waits for a key's value.
pub(crate) struct Waiter {
    flight: Flight,
    number: u64,
}

impl Waiter {
    /// Waits for a result that is later than `since`, or for something to do.
    pub(crate) async fn next(&self, since: Instant) -> Event {
        poll_fn(|context| {
            let mut state = self.flight.lock();
            if let Some((as_of, result)) = state.result(since) {
                return Poll::Ready(Event::Published(as_of, result));
            }
            let is_newest = state.waiters.keys().next_back() == Some(&self.number);
            if let Some((_, offer)) = state.offer.take_if(|(_, offer)| is_newest || offer.is_open) {
                return Poll::Ready(Event::Offered(offer.item));
            }
            if !std::mem::replace(&mut state.is_turn_taken, true) {
                return Poll::Ready(Event::Turn(Turn::of(&self.flight)));
            }
            state.waiters.insert(self.number, Some(context.waker().clone()));
            Poll::Pending
        })
        .await
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // An offer may have been waiting for this one.
        let has_offer = self.flight.lock().offer.is_some();
        self.flight
            .update(has_offer.into(), |state| drop(state.waiters.remove(&self.number)));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn an_offer_goes_to_the_newest_waiter_that_is_polled() {
        let flight = Arc::<Flights>::default().of(0, [7].into());
        let since = Instant::now();
        let [oldest, newer, newest] = [(); 3].map(|()| flight.join());
        let mut offer = pin!(flight.offer(Box::new(flight.try_turn().unwrap())));
        assert!(offer.as_mut().now_or_never().is_none());
        drop(newest);
        assert!(oldest.next(since).now_or_never().is_none());
        assert!(matches!(newer.next(since).now_or_never(), Some(Event::Offered(_))));
        assert!(offer.await);

        let offer = flight.offer(Box::new(flight.try_turn().unwrap()));
        let (is_accepted, event) = tokio::join!(offer, oldest.next(since));
        assert!(is_accepted && matches!(event, Event::Offered(_)));
        drop(event);

        assert!(!flight.offer(Box::new(flight.try_turn().unwrap())).await);
        assert!(flight.try_turn().is_some(), "nobody has accepted it");
    }

    #[test]
    fn a_key_stays_in_the_table_as_long_as_it_has_callers() {
        let flights = Arc::<Flights>::default();
        let turn = flights.of(0, [7].into()).try_turn().unwrap();
        assert!(flights.of(0, [7].into()).try_turn().is_none());
        assert!(flights.of(1, [7].into()).try_turn().is_some());
        turn.end();
        let next = flights.of(0, [7].into()).try_turn().unwrap();
        drop(turn);
        assert!(flights.of(0, [7].into()).try_turn().is_none(), "a turn ends once");
        drop(next);
        assert!(flights.lock().is_empty());
    }
}
