//! The write sessions of one client: one for each shard, with a queue of the writes that wait for room in its window.
//!
//! A write that ends hands out the numbers that it has freed, in the order of the queue, so only the writes that can go on are woken.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use generation_proto::{Session, ShardSession};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;

use super::per_shard::PerShard;
use crate::core::session::WriteSession;
use crate::front::connections::answer::Failure;

/// The bytes of large requests that a shard's writes may hold as copies. Further ones wait before they are copied.
pub(crate) const MAX_COPIED_BYTES: usize = 32 << 20;

/// The sessions of one client, by shard.
#[derive(Default)]
pub(crate) struct Sessions {
    shards: PerShard<Arc<SessionCell>>,
}

/// The session in one shard.
pub(crate) struct SessionCell {
    open: Mutex<Option<Open>>,
    opening: Mutex<Option<Opening>>,
    /// Permits for [`MAX_COPIED_BYTES`].
    pub(crate) copies: Arc<Semaphore>,
}

impl Default for SessionCell {
    fn default() -> Self {
        Self {
            open: Mutex::default(),
            opening: Mutex::default(),
            copies: Arc::new(Semaphore::new(MAX_COPIED_BYTES)),
        }
    }
}

/// An attempt to open a session, which all waiting writes share.
#[derive(Clone)]
pub(crate) struct Opening {
    /// It closes when the attempt ends, after a failure has been sent.
    pub(crate) failure: watch::Receiver<Option<Failure>>,
    /// When it is no longer waited for, because its runtime may have stopped running.
    pub(crate) until: Instant,
}

struct Open {
    session: WriteSession,
    /// The waiting writes, each with the count of numbers that it needs.
    queue: VecDeque<(u64, oneshot::Sender<Number>)>,
}

/// The result of asking for a number.
pub(crate) enum Begun {
    Numbered(Number),
    /// The window is full. The channel closes if the session ends first.
    Queued(oneshot::Receiver<Number>),
    /// No session is open.
    Closed,
}

/// The number of a write; given back when it is dropped.
pub(crate) struct Number {
    pub(crate) cell: Arc<SessionCell>,
    pub(crate) session: Session,
}

impl Sessions {
    pub(crate) fn of_shard(&self, shard: u16) -> &Arc<SessionCell> {
        self.shards.get_or_init(shard, Arc::default)
    }

    /// Forgets the open sessions, and returns them.
    pub(crate) fn take_all(&self) -> Vec<ShardSession> {
        self.shards
            .iter()
            .filter_map(|(shard, cell)| {
                Some(ShardSession {
                    id: cell.lock().take()?.session.id(),
                    shard,
                })
            })
            .collect()
    }
}

impl SessionCell {
    fn lock(&self) -> MutexGuard<'_, Option<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The attempt to open a session that is under way. If there is none, the caller makes one, and reports to the sender.
    /// `None`: a session is open.
    pub(crate) fn opening(&self, until: Instant) -> Option<(Opening, Option<watch::Sender<Option<Failure>>>)> {
        let mut opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = &*opening
            && running.failure.has_changed().is_ok()
            && running.failure.borrow().is_none()
            && Instant::now() < running.until
        {
            return Some((running.clone(), None));
        }
        self.lock().is_none().then(|| {
            let (sender, failure) = watch::channel(None);
            (opening.insert(Opening { failure, until }).clone(), Some(sender))
        })
    }

    /// Asks for `count` consecutive numbers.
    pub(crate) fn begin(self: &Arc<Self>, count: u64) -> Begun {
        let Some(open) = &mut *self.lock() else {
            return Begun::Closed;
        };
        if let Some(session) = open.begin(count) {
            return Begun::Numbered(self.number(session));
        }
        let (sender, turn) = oneshot::channel();
        open.queue.push_back((count, sender));
        Begun::Queued(turn)
    }

    /// Takes one number, if that needs no wait.
    pub(crate) fn try_begin(self: &Arc<Self>) -> Option<Number> {
        let session = self.lock().as_mut()?.begin(1)?;
        Some(self.number(session))
    }

    fn number(self: &Arc<Self>, session: Session) -> Number {
        let cell = Arc::clone(self);
        Number { cell, session }
    }

    /// Takes a new session, unless another attempt has been quicker.
    pub(crate) fn opened(&self, id: u128) {
        self.lock().get_or_insert_with(|| Open {
            session: WriteSession::new(id),
            queue: VecDeque::new(),
        });
    }

    /// The shard does not know the session of this id.
    pub(crate) fn expired(&self, id: u128) {
        self.lock().take_if(|open| open.session.id() == id);
    }
}

impl Open {
    /// Numbers a new write, if it fits and no other waits.
    fn begin(&mut self, count: u64) -> Option<Session> {
        if self.first_waiting().is_some() {
            return None;
        }
        self.session.begin(count)
    }

    /// The count of the first write in the queue whose caller still waits.
    fn first_waiting(&mut self) -> Option<u64> {
        while self.queue.front()?.1.is_closed() {
            self.queue.pop_front();
        }
        Some(self.queue[0].0)
    }

    /// Numbers the first waiting write, if it fits.
    fn admit(&mut self) -> Option<(Session, oneshot::Sender<Number>)> {
        let count = self.first_waiting()?;
        Some((self.session.begin(count)?, self.queue.pop_front()?.1))
    }
}

impl Number {
    /// Notes that the shard does not know its session.
    pub(crate) fn expired(&self) {
        self.cell.expired(self.session.id);
    }

    /// The option for the next attempt.
    pub(crate) fn again(&self) -> Session {
        match &*self.cell.lock() {
            Some(open) if open.session.id() == self.session.id => open.session.again(&self.session),
            _ => self.session,
        }
    }
}

impl Drop for Number {
    fn drop(&mut self) {
        let admitted: Vec<_> = match &mut *self.cell.lock() {
            Some(open) if open.session.id() == self.session.id => {
                open.session.end(&self.session);
                std::iter::from_fn(|| open.admit()).collect()
            }
            _ => return,
        };
        for (session, sender) in admitted {
            // Outside the lock, because the number of a caller who has just left is given back here.
            drop(sender.send(self.cell.number(session)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::session::SESSION_WINDOW;

    #[test]
    fn waiting_writes_get_their_numbers_in_order_and_only_when_they_fit() {
        let cell = Arc::<SessionCell>::default();
        cell.opened(1);
        let first = cell.begin(1);
        let [mut large, gone, mut small] = [SESSION_WINDOW, 1, 1].map(|count| match cell.begin(count) {
            Begun::Queued(turn) => turn,
            _ => panic!("it has overtaken the large write"),
        });
        assert!(cell.try_begin().is_none());
        drop((gone, first));
        let large = large.try_recv().unwrap();
        assert!(small.try_recv().is_err());
        drop(large);
        assert_eq!(small.try_recv().unwrap().session.seq, SESSION_WINDOW + 2);
    }
}
