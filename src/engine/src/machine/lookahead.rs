//! Prefetching for the operations of a log entry. It changes no result.

use super::Machine;
use crate::batch::Operation;
use crate::store::BATCH;

impl Machine {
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
