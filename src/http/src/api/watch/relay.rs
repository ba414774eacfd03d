//! Carries a watch's events to its response, in bounded memory.
//!
//! The native client reads megabytes ahead of a consumer that is slow, with copies of its own for each watch. So a task takes the events
//! as they come, and swaps each long value for the [shared](crate::values) one. When the response falls behind, the task ends the native
//! watch, and resumes it once the response has caught up. Meanwhile the changes wait in their shards' histories, which all watches share.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::{Events, data};
use crate::budget::Budget;
use crate::error::ApiError;
use crate::values::{Value, Values};

/// Chunks that wait for a response.
const QUEUED_CHUNKS: usize = 2;

/// How long a chunk waits for room before the native watch is ended, and how often a long value looks for room.
const STALL: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(10);

/// A listing cannot be resumed. One that has waited for this long must pay for the pages that it has read ahead.
const LISTING_STALL: Duration = Duration::from_secs(2);
const LISTING_BYTES: usize = 4 << 20;

/// Encoded events.
pub(super) struct Chunk {
    pub(super) text: Vec<u8>,
    pub(super) long: Option<Long>,
}

/// A value that is missing from a chunk's text.
pub(super) struct Long {
    /// Where it goes: after the last member of an object.
    pub(super) place: usize,
    /// Its shard and version.
    pub(super) change: (u16, u64),
    pub(super) bytes: Bytes,
}

/// A chunk's text, and its long value with its place.
type Queued = (Bytes, Option<(usize, Arc<Value>)>);

struct Relay {
    queue: mpsc::Sender<Queued>,
    values: Arc<Values>,
    budget: Budget,
}

/// The bytes of the response. Dropping the stream ends the watch.
pub(super) fn start(events: Events, budget: Budget) -> impl Stream<Item = Bytes> {
    let (queue, mut queued) = mpsc::channel(QUEUED_CHUNKS);
    let values = Arc::clone(&events.source.lease.values);
    let relay = Relay { queue, values, budget };
    tokio::spawn(async move {
        let error = tokio::select! {
            () = relay.queue.closed() => return,
            error = relay.run(events) => error,
        };
        let mut last = Vec::new();
        data(&mut last, &json!({ "event": "error", "error": error }));
        last.push(b'\n');
        // The client may have gone.
        let _ = relay.queue.send((last.into(), None)).await;
    });
    stream::poll_fn(move |cx| queued.poll_recv(cx)).flat_map(|(mut text, long)| {
        let long = long.map(|(place, value)| [text.split_to(place), ",".into()].into_iter().chain(value.member()));
        stream::iter(long.into_iter().flatten().chain([text]))
    })
}

impl Relay {
    /// Relays events until the watch fails.
    async fn run(&self, mut events: Events) -> ApiError {
        loop {
            let from = events.changes.token().clone();
            let (mut chunk, error) = events.next().await;
            if let Some(error) = error {
                drop(events);
                if !chunk.text.is_empty() {
                    self.push(&mut chunk).await;
                }
                return error;
            }
            if timeout(STALL, self.push(&mut chunk)).await.is_ok() {
                continue;
            }
            if events.is_listing(&from) {
                if let Err(error) = self.push_listed(&mut chunk).await {
                    return error;
                }
                continue;
            }
            let source = events.source;
            let needed = chunk.long.as_ref().map_or(0, |long| long.bytes.len());
            drop((chunk, events.changes));
            drop(self.queue.reserve_many(QUEUED_CHUNKS).await);
            while self.budget.try_charge(needed).is_err() {
                sleep(POLL).await;
            }
            match source.watch.clone().resume(from).start().await {
                Ok(changes) => events = Events::new(source, changes),
                Err(error) => return error.into(),
            }
        }
    }

    /// Queues a chunk of a listing, unless it stalls and its client has no room for that.
    async fn push_listed(&self, chunk: &mut Chunk) -> Result<(), ApiError> {
        while timeout(LISTING_STALL, self.push(chunk)).await.is_err() {
            let _charge = self.budget.try_charge(LISTING_BYTES)?;
            drop(self.queue.reserve().await);
        }
        Ok(())
    }

    /// Queues a chunk once there is room. Cancelling it leaves the chunk as it was.
    async fn push(&self, chunk: &mut Chunk) {
        let Ok(permit) = self.queue.reserve().await else { return };
        let long = loop {
            let Some(long) = &chunk.long else { break None };
            if let Some(value) = self.values.share(long.change, &long.bytes, &self.budget) {
                break Some((long.place, value));
            }
            sleep(POLL).await;
        };
        permit.send((std::mem::take(&mut chunk.text).into(), long));
    }
}
