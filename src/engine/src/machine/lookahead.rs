//! Prefetching for the operations of a log entry. It changes no result.

use super::Machine;
use crate::batch::Operation;
use crate::store::BATCH;

/// The size from which the entries of a shard are unlikely to be in a core's cache, in bytes.
const UNCACHED_BYTES: u64 = 2 << 20;

impl Machine {
    /// Prefetches what some operations will touch, for a caller that then applies them one by one.
    ///
    /// Their keys are then hashed twice, which does not pay for a single operation or in a small shard.
    #[inline]
    pub fn prefetch<'o, 'a: 'o>(&self, operations: impl ExactSizeIterator<Item = &'o Operation<'a>>) {
        if operations.len() < 2 || self.shard.used_bytes() < UNCACHED_BYTES {
            return;
        }
        let mut names = [(0, 0); BATCH];
        let mut len = 0;
        for (database, command) in operations.filter_map(Operation::scoped_command) {
            names[len] = self.shard.locate(database, command);
            len = (len + 1) % BATCH;
            if len == 0 {
                self.shard.prefetch_for_writes(&names);
            }
        }
        self.shard.prefetch_for_writes(&names[..len]);
    }

    /// Calls `apply` with the ordinal of each operation, the operation and the hash of its command, in order. The cache misses of a window
    /// of them overlap.
    #[inline]
    pub(super) fn prefetching<'a>(
        &mut self,
        operations: &[Operation<'a>],
        mut apply: impl FnMut(&mut Self, usize, &Operation<'a>, u64),
    ) {
        for (number, window) in operations.chunks(BATCH).enumerate() {
            let mut names = [(0, 0); BATCH];
            for (name, operation) in names.iter_mut().zip(window) {
                if let Some((database, command)) = operation.scoped_command() {
                    *name = self.shard.locate(database, command);
                }
            }
            if window.len() > 1 {
                self.shard.prefetch_for_writes(&names[..window.len()]);
            }
            for (place, (operation, (_, hash))) in window.iter().zip(names).enumerate() {
                apply(self, number * BATCH + place, operation, hash);
            }
        }
    }
}
