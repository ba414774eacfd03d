//! Prefetching for the operations that [`Shard::apply_batch`](crate::Shard::apply_batch) does not take: writes in sessions, those of other
//! databases, and all of a shard that is watched. It changes no result.

use super::Machine;
use crate::batch::Operation;
use crate::store::BATCH;

impl Machine {
    /// Calls `apply` with each operation, in order. The cache misses of a window of them overlap.
    pub(super) fn prefetching<'a>(
        &mut self,
        mut operations: impl Iterator<Item = Operation<'a>>,
        mut apply: impl FnMut(&mut Self, &Operation<'a>),
    ) {
        loop {
            let mut window = [const { None }; BATCH];
            let (mut hashes, mut keyed, mut held) = ([0; BATCH], 0, 0);
            for (place, operation) in window.iter_mut().zip(&mut operations) {
                if let Some((database, command)) = operation.scoped_command() {
                    hashes[keyed] = self.shard.in_database(database, |shard| shard.command_hash(command));
                    keyed += 1;
                }
                *place = Some(operation);
                held += 1;
            }
            if keyed > 1 {
                self.shard.prefetch_for_writes(&hashes[..keyed]);
            }
            for operation in window[..held].iter().flatten() {
                apply(self, operation);
            }
            if held < BATCH {
                return;
            }
        }
    }
}
