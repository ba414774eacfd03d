//! The watches of one connection: their unread replies, and the requests that wait for their shared stream.
//!
//! Nothing here waits for a consumer. A watch's queue is bounded by the credit that it has given the node
//! ([`crate::front::watches::subscriptions`]).

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use generation_proto::Frame;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::front::transport::streams::Loss;

/// The watches of one connection, by request id.
#[derive(Default)]
pub(crate) struct WatchTable {
    state: Mutex<State>,
    has_output: Notify,
}

#[derive(Default)]
struct State {
    queues: FxHashMap<u64, Queue>,
    last_id: u64,
    /// Requests for the shared stream.
    output: BytesMut,
    /// A task serves the watches.
    is_served: bool,
}

#[derive(Default)]
struct Queue {
    replies: VecDeque<Frame>,
    /// Why no more will come.
    loss: Option<Loss>,
    waker: Option<Waker>,
}

impl WatchTable {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a watch. Returns its id, and whether the caller must start the task that serves the table.
    pub(crate) fn insert(&self) -> (u64, bool) {
        let state = &mut *self.lock();
        state.last_id += 1;
        state.queues.insert(state.last_id, Queue::default());
        (state.last_id, !std::mem::replace(&mut state.is_served, true))
    }

    pub(crate) fn remove(&self, id: u64) {
        self.lock().queues.remove(&id);
    }

    /// Queues a request about a watch, unless that is lost.
    pub(crate) fn send(&self, id: u64, encode: impl FnOnce(&mut BytesMut)) {
        let mut state = self.lock();
        if state.queues.get(&id).is_some_and(|queue| queue.loss.is_none()) {
            encode(&mut state.output);
            self.has_output.notify_one();
        }
    }

    /// Waits for requests, and takes them.
    pub(crate) async fn output(&self) -> Bytes {
        loop {
            let output = std::mem::take(&mut self.lock().output);
            if !output.is_empty() {
                return output.freeze();
            }
            self.has_output.notified().await;
        }
    }

    /// Queues a reply, unless its watch has ended.
    pub(crate) fn deliver(&self, reply: Frame) {
        let waker = self.lock().queues.get_mut(&reply.request_id).and_then(|queue| {
            queue.replies.push_back(reply);
            queue.waker.take()
        });
        waker.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn poll_reply(&self, id: u64, cx: &Context<'_>) -> Poll<Result<Frame, Loss>> {
        let mut state = self.lock();
        let queue = state
            .queues
            .get_mut(&id)
            .expect("invariant: only its subscription removes a watch");
        if let Some(next) = queue
            .replies
            .pop_front()
            .map(Ok)
            .or_else(|| queue.loss.clone().map(Err))
        {
            return Poll::Ready(next);
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Lets the task end if no watch is left. Returns whether it must.
    pub(crate) fn stop_if_empty(&self) -> bool {
        let mut state = self.lock();
        let is_empty = state.queues.is_empty();
        if is_empty {
            *state = State {
                last_id: state.last_id,
                ..State::default()
            };
        }
        is_empty
    }

    /// Ends every watch after the replies that it has, because the task ends.
    pub(crate) fn fail(&self, loss: &Loss) {
        let mut state = self.lock();
        (state.is_served, state.output) = (false, BytesMut::new());
        let mut wakers = Vec::new();
        for queue in state.queues.values_mut() {
            queue.loss.get_or_insert_with(|| loss.clone());
            wakers.extend(queue.waker.take());
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}
