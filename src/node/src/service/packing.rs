//! Runs the rounds that [move](Repack) long values and collections out of sparse pages of the heap.
//!
//! The shards of a core share its allocator's pages, so what one frees can leave another's blocks alone in theirs. A round therefore covers
//! them all, the dormant ones too. It begins when any has freed something, or the last round has moved much. Each tick allows it a few
//! steps of one turn each, and more while they find something to move.

use generation_engine::{IsSparse, Progress, Repack, Shard};

use crate::shard::local::LocalShards;

/// The blocks that one turn looks at. Moving a page of a string counts as five, so a step takes some 0.2 ms at most.
const STEP_WORK: usize = 1_024;

/// The steps of a tick, and the most while they move much.
const STEPS: usize = 4;
const MOST_STEPS: usize = 128;

/// A step has moved much if it has moved so many blocks.
const MANY_BLOCKS: usize = 32;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Packer {
    /// The round under way: how it asks the allocator, and the shard that it has reached.
    round: Option<(IsSparse, usize)>,
    is_due: bool,
    /// The steps that this tick has taken, and has left.
    steps: usize,
    steps_left: usize,
}

impl Packer {
    /// Begins a round if one is due, and allows more steps. Without `is_sparse` nothing is ever moved.
    pub(super) fn tick(&mut self, shards: &mut LocalShards, attended: &[u16], is_sparse: Option<IsSparse>) {
        let Some(is_sparse) = is_sparse else { return };
        for &shard in attended {
            self.is_due |= shards.member_mut(shard).with(Shard::has_freed) == Some(true);
        }
        if self.round.is_none() && std::mem::take(&mut self.is_due) {
            self.round = Some((is_sparse, 0));
        }
        (self.steps, self.steps_left) = (0, if self.round.is_some() { STEPS } else { 0 });
    }

    /// Whether this tick allows another step.
    #[inline]
    pub(super) const fn has_work(&self) -> bool {
        self.steps_left > 0
    }

    /// Takes one step. Returns whether another may follow.
    pub(super) fn advance(&mut self, shards: &mut LocalShards) -> bool {
        let Some((is_sparse, place)) = &mut self.round else {
            return false;
        };
        let mut step = Repack::new(*is_sparse, STEP_WORK);
        while !step.is_spent()
            && let Some(member) = shards.members_mut().get_mut(*place)
        {
            step.spend();
            if member.with(|shard| shard.repack(&mut step)) != Some(Progress::More) {
                *place += 1;
            }
        }
        let has_moved_much = step.moved() >= MANY_BLOCKS;
        self.is_due |= has_moved_much;
        self.steps += 1;
        self.steps_left -= usize::from(!has_moved_much);
        if *place >= shards.members_mut().len() {
            self.round = None;
        }
        if self.round.is_none() || self.steps == MOST_STEPS {
            self.steps_left = 0;
        }
        self.has_work()
    }
}
