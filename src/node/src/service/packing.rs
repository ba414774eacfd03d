//! A core's background work on its shards' memory. It builds the indexes of ordered databases, frees what has been deleted, asks for huge pages while it is idle, and runs the
//! rounds that [move](Repack) long values and collections out of sparse pages of the heap.
//!
//! The shards of a core share its allocator's pages, so what one frees can leave another's blocks alone in theirs. A round therefore covers
//! them all, the dormant ones too. It begins when any has freed something, or the last round has moved much. Each tick allows it a few
//! steps of one turn each, and more while they find something to move.

use generation_engine::{IsSparse, Progress, Repack, Shard};
use generation_env::Env;

use crate::shard::local::LocalShards;

/// The blocks that one turn looks at. Moving a page of a string counts as five, so a step takes some 0.2 ms at most.
const STEP_WORK: usize = 1_024;

/// The blocks that one turn frees: 4 MiB of long values.
const FREED_PER_STEP: usize = 1_024;

/// The entries that one turn adds to an index of keys, which takes some 0.3 ms in a large one.
const INDEXED_PER_STEP: usize = 256;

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
    /// Memory is short, so the rounds leave fewer holes.
    is_tight: bool,
    /// The last tick's steps have not been enough.
    is_behind: bool,
    /// The steps that this tick has taken, and has left.
    steps: usize,
    steps_left: usize,
    /// The shards that may have something to free in this tick.
    freeing: Vec<u16>,
    /// The shards with an index of keys to build or to free. They stay here while they are dormant.
    indexing: Vec<u16>,
    /// The core's request count at the last tick.
    requests: u64,
    /// By shard: its log index when it was last attended.
    indexes: Vec<u64>,
}

impl Packer {
    /// Begins a round if one is due, and allows more steps. `requests` counts all that the core has had.
    pub(super) fn tick(&mut self, shards: &mut LocalShards, attended: &[u16], requests: u64, env: &Env) {
        let mut is_idle = std::mem::replace(&mut self.requests, requests) == requests;
        self.indexes.resize(shards.members_mut().len(), 0);
        self.is_behind = self.has_tasks();
        self.freeing.clear();
        for &number in attended {
            shards.member_mut(number).with(|shard| {
                // A follower has no requests.
                let index = shard.current_index();
                is_idle &= std::mem::replace(&mut self.indexes[usize::from(number)], index) == index;
                self.is_due |= shard.has_freed();
                if shard.has_leftovers() {
                    self.freeing.push(number);
                }
                if shard.has_index_work() && !self.indexing.contains(&number) {
                    self.indexing.push(number);
                }
            });
        }
        if self.round.is_none() && std::mem::take(&mut self.is_due) {
            self.round = env.is_sparse().map(|is_sparse| (is_sparse, 0));
        }
        let has_work = self.has_tasks();
        (self.steps, self.steps_left) = (0, if has_work { STEPS } else { 0 });
        if has_work || !is_idle {
            env.note_activity();
        }
        // An access to a chunk waits while the kernel copies it.
        let plain_chunk = |shard: &u16| shards.member_mut(*shard).with(Shard::take_plain_chunk)?;
        if is_idle && let Some(chunk) = attended.iter().find_map(plain_chunk) {
            env.collapse(chunk);
        }
    }

    const fn has_tasks(&self) -> bool {
        self.round.is_some() || !self.freeing.is_empty() || !self.indexing.is_empty()
    }

    /// Sets whether memory is short. A round follows when it becomes so.
    pub(super) const fn set_tight(&mut self, is_tight: bool) {
        self.is_due |= is_tight && !self.is_tight;
        self.is_tight = is_tight;
    }

    /// Whether this tick allows another step.
    #[inline]
    pub(super) const fn has_work(&self) -> bool {
        self.steps_left > 0
    }

    /// Whether the work takes more than one tick.
    pub(super) const fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Takes one step. Returns whether another may follow.
    pub(super) fn advance(&mut self, shards: &mut LocalShards) -> bool {
        if !self.free(shards) && !self.index(shards) {
            self.repack(shards);
        }
        self.steps += 1;
        if self.steps == MOST_STEPS {
            self.steps_left = 0;
        }
        self.has_work()
    }

    /// Frees a part of what has been deleted. Returns whether that took the step.
    fn free(&mut self, shards: &mut LocalShards) -> bool {
        while let Some(&shard) = self.freeing.last() {
            if shards
                .member_mut(shard)
                .with(|shard| shard.free_deleted(FREED_PER_STEP))
                == Some(true)
            {
                return true;
            }
            self.freeing.pop();
        }
        false
    }

    /// Builds or frees a part of an index of keys. Returns whether that took the step.
    fn index(&mut self, shards: &mut LocalShards) -> bool {
        let Some(&number) = self.indexing.first() else {
            return false;
        };
        let member = shards.members_mut().get_mut(usize::from(number));
        let progress = member.and_then(|member| member.with(|shard| shard.advance_indexes(INDEXED_PER_STEP)));
        if progress != Some(Progress::More) {
            self.indexing.remove(0);
        }
        true
    }

    fn repack(&mut self, shards: &mut LocalShards) {
        let Some((is_sparse, place)) = &mut self.round else {
            self.steps_left = 0;
            return;
        };
        let mut step = Repack::new(*is_sparse, STEP_WORK).tight(self.is_tight);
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
        self.steps_left -= usize::from(!has_moved_much);
        if *place >= shards.members_mut().len() {
            (self.round, self.steps_left) = (None, 0);
        }
    }
}
