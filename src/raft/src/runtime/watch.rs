//! A value that many look at, and are told of when it changes.

use std::cell::{Cell, Ref, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use openraft_rt::RecvError;
use openraft_rt::watch::SendError;
use slab::Slab;

/// [`openraft_rt::Watch`] of one thread.
#[derive(Debug)]
pub struct LocalWatch;

#[derive(Debug)]
struct Channel<T> {
    value: RefCell<T>,
    version: Cell<u64>,
    senders: Cell<usize>,
    receivers: RefCell<Slab<Waiter>>,
    /// How many of them wait.
    waiting: Cell<usize>,
    filter: RefCell<Option<Filter<T>>>,
}

/// Says whether a new value counts as a change.
struct Filter<T>(Box<dyn FnMut(&T) -> bool>);

impl<T> std::fmt::Debug for Filter<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Filter").finish_non_exhaustive()
    }
}

/// A receiver, as the senders see it.
#[derive(Debug)]
struct Waiter {
    /// That of its last wait. Its next one mostly has the same.
    waker: Waker,
    is_waiting: bool,
}

impl<T> Channel<T> {
    #[inline]
    fn changed(&self) {
        if let Some(Filter(counts)) = &mut *self.filter.borrow_mut()
            && !counts(&self.value.borrow())
        {
            return;
        }
        self.version.set(self.version.get() + 1);
        if self.waiting.get() > 0 {
            self.wake();
        }
    }

    fn wake(&self) {
        self.waiting.set(0);
        for (_, waiter) in &mut *self.receivers.borrow_mut() {
            if std::mem::take(&mut waiter.is_waiting) {
                waiter.waker.wake_by_ref();
            }
        }
    }

    fn receiver(self: &Rc<Self>, seen: u64) -> WatchReceiver<T> {
        let id = self.receivers.borrow_mut().insert(Waiter {
            waker: Waker::noop().clone(),
            is_waiting: false,
        });
        WatchReceiver {
            channel: Rc::clone(self),
            id,
            seen,
        }
    }
}

/// A sending end.
#[derive(Debug)]
pub struct WatchSender<T>(Rc<Channel<T>>);

/// A receiving end.
#[derive(Debug)]
pub struct WatchReceiver<T> {
    channel: Rc<Channel<T>>,
    id: usize,
    seen: u64,
}

impl openraft_rt::Watch for LocalWatch {
    type Sender<T> = WatchSender<T>;
    type Receiver<T> = WatchReceiver<T>;
    type Ref<'a, T: 'a> = Ref<'a, T>;

    fn channel<T>(value: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        let channel = Rc::new(Channel {
            value: RefCell::new(value),
            version: Cell::new(0),
            senders: Cell::new(1),
            receivers: RefCell::default(),
            waiting: Cell::new(0),
            filter: RefCell::new(None),
        });
        let receiver = channel.receiver(0);
        (WatchSender(channel), receiver)
    }
}

impl<T> openraft_rt::WatchSender<LocalWatch, T> for WatchSender<T> {
    #[inline]
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.borrow().is_empty() {
            return Err(SendError(value));
        }
        *self.0.value.borrow_mut() = value;
        self.0.changed();
        Ok(())
    }

    #[inline]
    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let modified = modify(&mut self.0.value.borrow_mut());
        if modified {
            self.0.changed();
        }
        modified
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.0.value.borrow()
    }

    fn subscribe(&self) -> WatchReceiver<T> {
        self.0.receiver(self.0.version.get())
    }
}

/// The wait for a change. Once it is dropped, a change wakes nobody for it.
struct Changed<'r, T> {
    receiver: &'r mut WatchReceiver<T>,
    has_waited: bool,
}

impl<T> Future for Changed<'_, T> {
    type Output = Result<(), RecvError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { receiver, has_waited } = &mut *self;
        let channel = &*receiver.channel;
        let version = channel.version.get();
        if receiver.seen != version {
            receiver.seen = version;
            return Poll::Ready(Ok(()));
        }
        if channel.senders.get() == 0 {
            return Poll::Ready(Err(RecvError(())));
        }
        let waiter = &mut channel.receivers.borrow_mut()[receiver.id];
        waiter.waker.clone_from(context.waker());
        if !std::mem::replace(&mut waiter.is_waiting, true) {
            channel.waiting.update(|count| count + 1);
        }
        *has_waited = true;
        Poll::Pending
    }
}

impl<T> Drop for Changed<'_, T> {
    #[inline]
    fn drop(&mut self) {
        let channel = &*self.receiver.channel;
        if self.has_waited && std::mem::take(&mut channel.receivers.borrow_mut()[self.receiver.id].is_waiting) {
            channel.waiting.update(|count| count - 1);
        }
    }
}

impl<T> openraft_rt::WatchReceiver<LocalWatch, T> for WatchReceiver<T> {
    #[inline]
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> {
        Changed {
            receiver: self,
            has_waited: false,
        }
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.channel.value.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = self.channel.version.get();
        self.channel.value.borrow()
    }
}

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.set(self.0.senders.get() + 1);
        Self(Rc::clone(&self.0))
    }
}

impl<T> Drop for WatchSender<T> {
    fn drop(&mut self) {
        self.0.senders.set(self.0.senders.get() - 1);
        if self.0.senders.get() == 0 {
            self.0.wake();
        }
    }
}

impl<T> WatchReceiver<T> {
    /// From here on, no receiver is told of a new value unless `counts` holds for it.
    pub(crate) fn notify_only_if(&self, counts: impl FnMut(&T) -> bool + 'static) {
        self.channel.filter.replace(Some(Filter(Box::new(counts))));
    }

    /// Whether nobody can send any more.
    pub(crate) fn is_closed(&self) -> bool {
        self.channel.senders.get() == 0
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        self.channel.receiver(self.seen)
    }
}

impl<T> Drop for WatchReceiver<T> {
    fn drop(&mut self) {
        let waiter = self.channel.receivers.borrow_mut().remove(self.id);
        drop(waiter);
    }
}
