//! Thousands of watches of one client, each on a counter, so that a lost or repeated event shows.

use std::time::Instant;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use generation_client::{Client, WatchEvent, WatchStream};

use super::{Shared, StepError, TIMEOUT, Tally};
use crate::site::SESSIONS;

/// The watches, and how many of their counters a step increments. A watch starts in its first step.
const WATCHES: usize = 4_000;
const STEP_WATCHES: usize = 100;

#[derive(Default)]
struct Watcher {
    stream: Option<WatchStream>,
    /// The value of the last event, unless changes may have been dropped since.
    last: Option<i64>,
    /// Two successive events whose values are not successive.
    gap: Option<(i64, i64)>,
    /// When its previous step began. The stream may have ended at any time since.
    stepped_at: Option<Instant>,
}

impl Watcher {
    /// Increments the counter, and reads events up to that of this write.
    async fn step(&mut self, client: &Client, key: String) -> Result<(), StepError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            absent => absent.insert(client.watch_key(&key).start().await?),
        };
        let written = client.incr(&key, 1).await?.counter;
        while self.last < Some(written) {
            // A timeout keeps the stream, so the next event shows whether this one was lost.
            let event = tokio::time::timeout(TIMEOUT, stream.try_next()).await;
            match event.map_err(|error| StepError::new("watch: no event", &error))? {
                Ok(Some(WatchEvent::Change(change))) => {
                    let value = String::from_utf8_lossy(&change.value).parse();
                    let value = value.map_err(|error| StepError::new("watch: not a number", &error))?;
                    if let Some(last) = self.last.replace(value).filter(|last| last + 1 != value) {
                        self.gap = Some((last, value));
                    }
                }
                other => {
                    (self.stream, self.last) = (None, None);
                    return Err(match other {
                        Err(error) => error.into(),
                        Ok(Some(event @ WatchEvent::Compacted { .. })) => {
                            StepError::new("watch: compacted", &format!("{event:?}"))
                        }
                        Ok(event) => StepError::new("watch: ended", &format!("{event:?}")),
                    });
                }
            }
        }
        Ok(())
    }
}

pub(super) fn run(shared: &Shared<'_>, tally: &mut Tally) {
    let mut watchers: Vec<Watcher> = (0..WATCHES).map(|_| Watcher::default()).collect();
    shared.natively(tally, 500, async |client, step, tally| {
        let client = client.in_database(SESSIONS);
        let first = step as usize * STEP_WATCHES % WATCHES;
        let due = &mut watchers[first..][..STEP_WATCHES];
        let began = Instant::now();
        let steps = (first..).zip(&mut *due);
        let outcomes =
            join_all(steps.map(|(number, watcher)| watcher.step(&client, format!("watched:{number}")))).await;
        for (watcher, outcome) in due.iter_mut().zip(outcomes) {
            tally.count_since(watcher.stepped_at.replace(began).unwrap_or(began), outcome);
            let gap = watcher.gap.take();
            tally.check(gap.is_none(), || format!("successive events had the values {gap:?}"));
        }
    });
}
