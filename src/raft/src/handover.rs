//! What the disks of two cores of a node say of a replica that moves from one to the other.
//!
//! ```text
//! giving core                                    taking core
//! runs the replica                               part: a mark, a snapshot, an unfinished log          void after a crash
//! has stopped it, for good or until the copy     whole: the same log, votes and snapshot, durable     counts where the original is gone
//!   is known to be gone
//! has forgotten it, durably                      whole                                                it alone is left
//!                                                no mark: its own                                     runs the replica
//! ```
//!
//! # What holds
//! - **While there is a whole copy, the replica runs nowhere.** So copy and original say the same, whichever a crash leaves, and neither a vote
//!   nor an entry can be missing from the one that goes on.
//! - **The journal that has a replica without a mark is the one record of where its shard is.** There is no table beside it that could say
//!   something else. An original counts before a copy, and a copy that is not whole is nothing.
//! - Both cores know the shard's group for [formed](super::joining) before the replica leaves the one, so that neither begins it anew.
//!
//! Not here: the messages between the cores, and when a replica may be stopped (`relocator`).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::rc::Rc;

use bytes::Bytes;
use generation_env::types::mesh::Held;
use generation_mutants::mutants::{Mutant, active};

use super::journal::{LogPiece, PieceEnd};
use super::machine::{Carried, MachineConfig};
use super::placement::{Placed, Placement};
use super::replica::Replica;
use super::shards::{Shards, ShardsError};
pub use super::snapshot::Incoming;
use generation_env::disk::Open;
use generation_env::types::failpoints;
use generation_env::types::progress::Work;

use super::snapshot::{self, Expected, Outgoing};
use crate::runtime::pass;

/// Where the marks of copies lie: a file without content for each, `SHARD.part` or `SHARD.whole`.
const COPIES: &str = "copies";

/// Bytes of a snapshot that go to the other core at once, at least.
const PIECE_BYTES: usize = 1 << 20;

/// How far a copy has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    Part,
    Whole,
}

fn path(shard: u16, mark: Mark) -> String {
    match mark {
        Mark::Part => format!("{COPIES}/{shard:05}.part"),
        Mark::Whole => format!("{COPIES}/{shard:05}.whole"),
    }
}

/// A snapshot on its way to another core.
pub struct SnapshotCopy {
    file: Outgoing,
    id: u128,
    /// The last entry in it.
    index: Option<u64>,
    offset: u64,
}

/// A piece of a snapshot, whole chunks.
#[derive(Debug)]
pub struct Piece {
    pub(crate) snapshot: u128,
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

impl SnapshotCopy {
    /// The newest snapshot of a replica; `None`: it has none.
    pub async fn of(replica: &Replica) -> io::Result<Option<Self>> {
        Self::open(replica.machine().snapshot_file()).await
    }

    async fn open(newest: Option<snapshot::SnapshotFile>) -> io::Result<Option<Self>> {
        // The state itself changes cores, so a live snapshot has nothing to add.
        let Some(newest) = newest.filter(|newest| newest.live.is_none()) else {
            return Ok(None);
        };
        Ok(Some(Self {
            file: Outgoing::open(&newest).await?,
            id: newest.id,
            index: newest.index(),
            offset: 0,
        }))
    }

    /// The last entry in it.
    pub const fn index(&self) -> Option<u64> {
        self.index
    }

    /// What comes next; `None` behind the end.
    pub async fn next(&mut self) -> io::Result<Option<Piece>> {
        let bytes = self.file.read(self.offset, PIECE_BYTES).await?;
        let offset = self.offset;
        self.offset += bytes.len() as u64;
        let snapshot = self.id;
        Ok((!bytes.is_empty()).then_some(Piece {
            snapshot,
            offset,
            bytes,
        }))
    }
}

/// What was known of a replica that has been taken out of its core.
pub struct Parted(Rc<Placed>);

impl Shards {
    async fn marks_of_copies(&self) -> io::Result<Vec<(u16, Mark)>> {
        let names = self.0.disk.list(COPIES).await?;
        let mark = |name: &String| {
            let (shard, mark) = name.split_once('.')?;
            let mark = match mark {
                "part" => Mark::Part,
                "whole" => Mark::Whole,
                _ => return None,
            };
            Some((shard.parse().ok()?, mark))
        };
        Ok(names.iter().filter_map(mark).collect())
    }

    /// What the disk has of shards.
    pub async fn held(&self) -> io::Result<Held> {
        let marks = self.marks_of_copies().await?;
        let replicas = self.resident().into_iter().map(|(shard, _)| shard as u16);
        let (copied, own): (BTreeSet<u16>, BTreeSet<u16>) =
            replicas.partition(|shard| marks.iter().any(|(marked, _)| marked == shard));
        Ok(Held {
            replicas: own,
            copies: copied
                .into_iter()
                .filter(|shard| marks.contains(&(*shard, Mark::Whole)))
                .collect(),
        })
    }

    /// Removes what the disk has of shards that are other cores', and the marks of those that are this one's, before any replica starts.
    pub async fn tidy(&self, is_own: impl Fn(u16) -> bool) -> io::Result<()> {
        for (shard, mark) in self.marks_of_copies().await? {
            if is_own(shard) && mark == Mark::Whole {
                self.keep_copy(shard).await?;
            } else {
                self.drop_copy(shard).await?;
            }
        }
        Ok(())
    }

    /// Makes ready to take a copy of another core's replica.
    pub async fn expect_copy(&self, shard: u16) -> io::Result<()> {
        self.drop_copy(shard).await?;
        self.0.disk.create_directory(COPIES).await?;
        let mark = self.0.disk.open(&path(shard, Mark::Part), Open::CreateNew).await?;
        mark.close().await?;
        self.0.disk.sync_directory(COPIES).await
    }

    /// Takes a piece of the other core's snapshot. `incoming` is where it goes, from the first piece to the last.
    pub async fn take_piece(
        &self,
        cluster: u128,
        shard: u16,
        incoming: &mut Option<Incoming>,
        piece: Piece,
    ) -> io::Result<()> {
        let begun = incoming.take().filter(|begun| begun.id() == piece.snapshot);
        let mut receiving = match begun {
            Some(begun) => begun,
            None => Incoming::begin(&self.0.disk, cluster, shard.into(), piece.snapshot).await?,
        };
        receiving.take(piece.offset, &piece.bytes).await?;
        match receiving.expected() {
            Expected::Offset(_) => *incoming = Some(receiving),
            Expected::Complete => {
                receiving.finish().await?;
            }
        }
        Ok(())
    }

    /// Takes a piece of the other core's log, whose replica has stopped. With the last one the copy is whole, and
    /// durable when this returns.
    pub async fn take_log(&self, shard: u16, piece: LogPiece) -> io::Result<()> {
        let is_last = piece.rest().is_none();
        self.mark(shard, piece.replica()).await?;
        self.0.journal.adopt(shard.into(), piece).await?;
        if is_last {
            self.mark_whole(shard).await?;
        }
        Ok(())
    }

    /// Moves a shard's replica here from another core's directory, in the same steps, while no replica runs on either.
    pub async fn take_from(&self, source: &Self, cluster: u128, shard: u16) -> io::Result<()> {
        let number = u32::from(shard);
        let resident = source.resident().into_iter().find(|(of, _)| *of == number);
        let (_, id) = resident.ok_or(ErrorKind::NotFound)?;
        source.mark(shard, id).await?;
        self.expect_copy(shard).await?;
        let newest = snapshot::find(&source.0.disk, cluster, number).await?;
        if let Some(mut copy) = SnapshotCopy::open(newest).await? {
            let mut incoming = None;
            while let Some(piece) = copy.next().await? {
                self.0.progress.advance(Work::Move, piece.bytes.len() as u64);
                self.take_piece(cluster, shard, &mut incoming, piece).await?;
            }
        }
        self.mark(shard, id).await?;
        self.0
            .journal
            .copy_from(&source.0.journal, number, &self.0.progress)
            .await?;
        self.mark_whole(shard).await?;
        source.give_away(shard).await?;
        self.keep_copy(shard).await
    }

    /// Fails if there is a snapshot that neither the journal nor a mark accounts for.
    pub async fn check_snapshots(&self) -> Result<(), ShardsError> {
        let resident = self.resident();
        let marks = self.0.marks.borrow().clone();
        for shard in snapshot::sizes(&self.0.disk).await?.into_keys() {
            let is_known = resident.iter().any(|(of, _)| *of == u32::from(shard));
            if !is_known && !marks.iter().any(|(of, _)| *of == shard) {
                let files = super::quarantine::snapshots(&self.0.disk, Some(shard.into())).await?;
                return Err(ShardsError::Unaccounted { file: files.join(", ") });
            }
        }
        Ok(())
    }

    async fn mark_whole(&self, shard: u16) -> io::Result<()> {
        pass(failpoints::COPY_DURABLE);
        let disk = &self.0.disk;
        disk.rename(&path(shard, Mark::Part), &path(shard, Mark::Whole)).await?;
        disk.sync_directory(COPIES).await
    }

    /// Removes whatever there is of a copy; the mark last, without which the rest would count.
    pub async fn drop_copy(&self, shard: u16) -> io::Result<()> {
        self.0.journal.retire(shard.into()).await?;
        snapshot::remove_of(&self.0.disk, shard.into()).await?;
        self.unmark(shard).await
    }

    /// Makes a whole copy this core's own replica: the other core has forgotten it.
    pub async fn keep_copy(&self, shard: u16) -> io::Result<()> {
        self.unmark(shard).await
    }

    async fn unmark(&self, shard: u16) -> io::Result<()> {
        let marks = self.marks_of_copies().await?;
        let own: Vec<_> = marks.into_iter().filter(|(marked, _)| *marked == shard).collect();
        for (_, mark) in &own {
            match self.0.disk.remove(&path(shard, *mark)).await {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        if own.is_empty() {
            return Ok(());
        }
        self.0.disk.sync_directory(COPIES).await
    }

    /// Starts the replica of a shard that has come from another core, with the state that it was in where that is still there.
    pub async fn settle_with(
        &self,
        placement: Rc<Placement>,
        machine: MachineConfig,
        state: Option<Carried>,
    ) -> Result<(), ShardsError> {
        if let Some(state) = state {
            self.0.carried.borrow_mut().insert(machine.shard as u16, state);
        }
        self.settle(placement, machine).await
    }

    /// Notes that this node has had a replica of a shard, which may leave this core.
    pub async fn mark_formed(&self, shard: u16) -> io::Result<()> {
        match self.replica(shard) {
            Some(replica) => self.mark(shard, replica.config().id).await,
            None => Ok(()),
        }
    }

    /// Stops a shard's replica, which is to go on on another core. `None`: it is being seen to, and nothing was done.
    pub async fn part_with(&self, shard: u16) -> Option<(Replica, Parted)> {
        let placed = {
            let mut all = self.0.placed.borrow_mut();
            if all.get(&shard)?.is_busy() {
                return None;
            }
            all.remove(&shard)?
        };
        let replica = self.take(shard);
        let Some(replica) = replica else {
            self.0.placed.borrow_mut().insert(shard, placed);
            return None;
        };
        replica.stop().await;
        Some((replica, Parted(placed)))
    }

    /// The first or next piece of the log of a replica that was parted with.
    pub async fn copy_log(&self, shard: u16, after: Option<PieceEnd>) -> io::Result<LogPiece> {
        self.0.journal.copy(shard.into(), after).await
    }

    /// Has a replica that was parted with go on here: there is no copy of it any more.
    pub async fn take_back(&self, Parted(placed): Parted, state: Carried) -> Result<(), ShardsError> {
        let placement = Rc::clone(&placed.placement);
        let machine = placed.machine().clone();
        self.settle_with(placement, machine, Some(state)).await
    }

    /// Has the journal forget a replica of which another core has a whole copy. From the moment when that is durable the shard is that
    /// core's. After an error nobody knows before the next start.
    pub async fn give_away(&self, shard: u16) -> io::Result<()> {
        if !active(Mutant::GivenReplicaKept) {
            self.0.journal.retire(shard.into()).await?;
        }
        pass(failpoints::REPLICA_GIVEN);
        if let Err(error) = snapshot::remove_of(&self.0.disk, shard.into()).await {
            // They mean nothing without a log, and go when a replica comes in their place.
            tracing::warn!(shard, %error, "cannot remove the snapshots of a replica that moved to another core");
        }
        Ok(())
    }
}
