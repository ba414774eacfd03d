//! Reads the commands of entries that openraft has been given [without them](crate::types::Commands::ELIDED).
//!
//! One read of the log is held at a time, however much is committed at once.

use std::cell::{OnceCell, RefCell};
use std::collections::VecDeque;
use std::io;

use crate::journal::LogStore;
use crate::types::{Entry, LogId};

/// See the module.
#[derive(Default)]
pub(super) struct Reader {
    log: OnceCell<LogStore>,
    /// Committed entries that were read along with the last one.
    ahead: RefCell<VecDeque<Entry>>,
}

impl Reader {
    /// Sets the log. The first stays.
    pub(super) fn read_from(&self, log: LogStore) {
        let _ = self.log.set(log);
    }

    /// A running count of the bytes in the log up to the entry at `index`, roughly.
    pub(super) fn bytes_up_to(&self, index: u64) -> u64 {
        self.log.get().map_or(0, |log| log.bytes_up_to(index))
    }

    /// Waits until all that the log has been told is durable.
    pub(super) async fn sync_log(&self) -> io::Result<()> {
        match self.log.get() {
            Some(log) => log.sync_committed().await,
            None => Ok(()),
        }
    }

    /// The committed entry with this id.
    pub(super) async fn whole(&self, log_id: LogId) -> io::Result<Entry> {
        self.forget(log_id.index.checked_sub(1));
        if self.ahead.borrow().is_empty()
            && let Some(log) = self.log.get()
        {
            let last = log.committed_index().unwrap_or(0).max(log_id.index);
            let entries = log.read_from(log_id.index, last + 1).await?;
            self.ahead.replace(entries.into());
        }
        let entry = self.ahead.borrow_mut().pop_front();
        entry.filter(|entry| entry.log_id == log_id).ok_or_else(|| {
            let message = format!("the committed entry {log_id} is not in the log");
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }

    /// Drops what has been applied.
    #[inline]
    pub(super) fn forget(&self, applied_index: Option<u64>) {
        let mut ahead = self.ahead.borrow_mut();
        while ahead
            .front()
            .is_some_and(|entry| Some(entry.log_id.index) <= applied_index)
        {
            ahead.pop_front();
        }
    }
}
