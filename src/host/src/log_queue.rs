//! The queue between the threads that log and the one that writes, so that a reader who stalls blocks only that one.
//!
//! # Invariants
//! - Adding a line never waits for the output. Lines are written whole and in order, or dropped and counted.
//! - The queue holds at most the limit of the most urgent line in it, including what is being written.

use std::io::Write;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The queue of this process.
pub(crate) static QUEUE: Queue = Queue::new();

/// The capacity that the buffers keep between two writes.
const KEPT_BYTES: usize = 16 << 10;

/// How much of the queue a line may use. More urgent lines have room that the others cannot take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Ordinary,
    Error,
    /// The reason for the end of a thread or of the process.
    Fatal,
}

impl Urgency {
    const fn limit_bytes(self) -> usize {
        match self {
            Self::Ordinary => 1 << 20,
            Self::Error => 5 << 18,
            Self::Fatal => 6 << 18,
        }
    }
}

#[derive(Debug)]
struct State {
    waiting: Vec<u8>,
    /// The bytes that were ever added.
    added_bytes: u64,
    /// Those of them that the output has taken.
    written_bytes: u64,
    dropped_lines: u64,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Queue {
    state: Mutex<State>,
    added: Condvar,
    written: Condvar,
}

impl Queue {
    pub(crate) const fn new() -> Self {
        Self {
            state: Mutex::new(State {
                waiting: Vec::new(),
                added_bytes: 0,
                written_bytes: 0,
                dropped_lines: 0,
            }),
            added: Condvar::new(),
            written: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a line, or drops it if there is no room.
    pub(crate) fn push(&self, line: &[u8], urgency: Urgency) {
        let mut state = self.lock();
        if (state.added_bytes - state.written_bytes) as usize + line.len() > urgency.limit_bytes() {
            state.dropped_lines += 1;
            return;
        }
        let was_empty = state.waiting.is_empty();
        state.waiting.extend_from_slice(line);
        state.added_bytes += line.len() as u64;
        drop(state);
        if was_empty {
            self.added.notify_one();
        }
    }

    pub(crate) fn dropped_lines(&self) -> u64 {
        self.lock().dropped_lines
    }

    /// Waits until the lines that were added so far are written. Gives up, and returns `false`, when nothing is written for `timeout`.
    pub(crate) fn flush(&self, timeout: Duration) -> bool {
        let mut state = self.lock();
        let goal = state.added_bytes;
        while state.written_bytes < goal {
            let before = state.written_bytes;
            let waited = self
                .written
                .wait_timeout_while(state, timeout, |state| state.written_bytes == before);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            if state.written_bytes == before {
                return false;
            }
        }
        true
    }

    /// Waits for lines, and writes all that there are. `batch` is its buffer. Returns whether the output has accepted the last.
    pub(crate) fn write_batch(&self, batch: &mut Vec<u8>, output: &mut impl Write) -> bool {
        let waited = self.added.wait_while(self.lock(), |state| state.waiting.is_empty());
        std::mem::swap(batch, &mut waited.unwrap_or_else(PoisonError::into_inner).waiting);
        let mut has_failed = false;
        // One write for each line, so that the lines of processes that share a pipe do not mix.
        for line in batch.split_inclusive(|byte| *byte == b'\n') {
            has_failed = output.write_all(line).is_err();
            let mut state = self.lock();
            state.written_bytes += line.len() as u64;
            state.dropped_lines += u64::from(has_failed);
            drop(state);
            self.written.notify_all();
        }
        batch.clear();
        batch.shrink_to(KEPT_BYTES);
        !has_failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_counts_what_it_drops_and_has_room_for_more_urgent_lines() {
        let queue = Queue::new();
        let line = [[b'x'; 1_023].as_slice(), b"\n"].concat();
        for urgency in [Urgency::Ordinary, Urgency::Error] {
            (0..2_000).for_each(|_| queue.push(&line, urgency));
        }
        queue.push(b"the end\n", Urgency::Fatal);
        assert_eq!(queue.dropped_lines(), 4_000 - 1_280);
        assert!(!queue.flush(Duration::ZERO), "nobody writes");

        let mut output = Vec::new();
        queue.write_batch(&mut Vec::new(), &mut output);
        assert_eq!(output, [line.repeat(1_280), b"the end\n".to_vec()].concat());
        queue.push(&line, Urgency::Ordinary);
        assert_eq!(queue.dropped_lines(), 4_000 - 1_280, "there is room again");
    }

    #[test]
    fn a_flush_returns_when_its_lines_are_written() {
        let queue = Queue::new();
        queue.push(b"one\n", Urgency::Ordinary);
        queue.push(b"two\n", Urgency::Ordinary);
        let mut output = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| queue.write_batch(&mut Vec::new(), &mut output));
            assert!(queue.flush(Duration::from_mins(10)));
            assert_eq!(queue.lock().written_bytes, 8);
        });
        assert_eq!(output, b"one\ntwo\n");
    }
}
