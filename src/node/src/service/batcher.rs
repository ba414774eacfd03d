//! Groups the operations of a turn into one batch per shard.
//!
//! Much of the cost of an operation can be shared: the writes of a batch are proposed together, its reads are confirmed together, and
//! prefetching lets the cache misses of its lookups overlap. The dispatcher adds operations here, and the executor then takes each batch.
//!
//! A batch borrows its keys and values from the turn's requests, so nothing is copied. Its vectors are emptied and reused in later turns.

use generation_engine::batch::Operation;
use generation_engine::{Command, Condition};
use generation_env::types::origin::Origin;
use generation_proto::request::Scan;

use crate::shard::group::{PageKind, Read, What};
use crate::shard::local::{LocalShards, Member};
use crate::shard::writer::Waiter;

/// The requester of a read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reader {
    pub(super) origin: Origin,
    /// The index of the request among the turn's requests.
    pub(super) place: u32,
    /// Code of the requested consistency.
    pub(super) consistency: u8,
    pub(super) database: u8,
}

/// One turn's operations on one shard.
#[derive(Debug, Default)]
pub(super) struct Batch<'t> {
    /// The keys to look up. `hashes` and `readers` have one element for each.
    pub(super) keys: Vec<&'t [u8]>,
    pub(super) hashes: Vec<u64>,
    pub(super) readers: Vec<Reader>,
    /// Writes to database 0 outside sessions. Only a shard that applies them at once has their hashes.
    pub(super) writes: Vec<(Waiter<Origin>, Command<'t>)>,
    pub(super) write_hashes: Vec<u64>,
    /// All other writes and log operations, in arrival order.
    pub(super) operations: Vec<(Waiter<Origin>, Operation<'t>)>,
    /// Scans and counts.
    pub(super) pages: Vec<(Reader, PageKind, Scan<'t>)>,
    /// Read-only transactions and queries.
    pub(super) txns: Vec<(Reader, What)>,
    /// Reads of a replicated shard that need not be linearizable.
    pub(super) relaxed: Vec<Read>,
    shard: u16,
}

impl Batch<'_> {
    #[inline]
    pub(super) fn has_reads(&self) -> bool {
        !(self.keys.is_empty() && self.pages.is_empty() && self.txns.is_empty() && self.relaxed.is_empty())
    }

    /// Moves the plain writes in front of the other operations.
    pub(super) fn merge_writes(&mut self) {
        self.write_hashes.clear();
        let plain = self.writes.drain(..);
        let plain = plain.map(|(origin, command)| (origin, Operation::from(command)));
        self.operations.splice(..0, plain);
    }

    /// Empties the batch and keeps its memory for another turn.
    #[inline]
    fn recycle<'b>(mut self) -> Batch<'b> {
        self.hashes.clear();
        self.readers.clear();
        self.txns.clear();
        self.write_hashes.clear();
        Batch {
            keys: recycle(self.keys, |_| -> &'b [u8] { &[] }),
            hashes: self.hashes,
            readers: self.readers,
            writes: recycle(self.writes, |(origin, _)| {
                let key = &[][..];
                let condition = Condition::None;
                (origin, Command::Delete { key, condition })
            }),
            write_hashes: self.write_hashes,
            operations: recycle(self.operations, |(origin, _)| {
                (origin, Operation::CloseSession { session: 0 })
            }),
            pages: recycle(self.pages, |(reader, kind, scan)| {
                (reader, kind, Scan { prefix: &[], ..scan })
            }),
            txns: self.txns,
            relaxed: self.relaxed,
            shard: self.shard,
        }
    }
}

/// Empties a vector and changes its element's lifetime. Collecting in place does not allocate when the sizes agree.
#[inline]
pub(super) fn recycle<A, B>(mut vec: Vec<A>, never: impl FnMut(A) -> B) -> Vec<B> {
    vec.clear();
    vec.into_iter().map(never).collect()
}

/// The batches of one turn, for all shards of a core.
#[derive(Debug, Default)]
pub(super) struct Batcher<'t> {
    /// The batches that are not empty.
    open: Vec<Batch<'t>>,
    /// For each shard, the index of its batch in `open`, or [`CLOSED`].
    places: Vec<u16>,
    /// Empty batches, with their memory.
    spare: Vec<Batch<'static>>,
}

/// Marks a shard that has no batch in this turn.
const CLOSED: u16 = u16::MAX;

impl<'t> Batcher<'t> {
    pub(super) fn new(shards: u16) -> Self {
        Self {
            places: vec![CLOSED; shards.into()],
            ..Self::default()
        }
    }

    pub(super) fn grow(&mut self, shards: usize) {
        self.places.resize(shards, CLOSED);
    }

    #[inline]
    pub(super) fn add_lookup(&mut self, shard: u16, member: &Member, key: &'t [u8], reader: Reader) {
        let hash = match member {
            Member::Standalone(standalone) => standalone.shard().hash_in(reader.database, key),
            // A group looks the key up after its ReadIndex round.
            Member::Group(_) | Member::Elsewhere => 0,
        };
        let batch = self.batch(shard);
        batch.keys.push(key);
        batch.hashes.push(hash);
        batch.readers.push(reader);
    }

    #[inline]
    pub(super) fn add_write(&mut self, shard: u16, member: &Member, origin: Waiter<Origin>, command: Command<'t>) {
        let batch = self.batch(shard);
        if let Member::Standalone(standalone) = member {
            batch.write_hashes.push(standalone.shard().command_hash(&command));
        }
        batch.writes.push((origin, command));
    }

    #[inline]
    pub(super) fn add_operation(&mut self, shard: u16, origin: Waiter<Origin>, operation: Operation<'t>) {
        self.batch(shard).operations.push((origin, operation));
    }

    pub(super) fn add_page(&mut self, reader: Reader, kind: PageKind, scan: Scan<'t>) {
        self.batch(scan.shard).pages.push((reader, kind, scan));
    }

    pub(super) fn add_txn(&mut self, shard: u16, reader: Reader, what: What) {
        self.batch(shard).txns.push((reader, what));
    }

    pub(super) fn add_relaxed(&mut self, shard: u16, read: Read) {
        self.batch(shard).relaxed.push(read);
    }

    /// Prefetches the index and then the entries for all batches, so that their cache misses overlap.
    pub(super) fn prefetch(&self, shards: &LocalShards) {
        let standalone = |batch: &Batch<'_>| match shards.member(batch.shard) {
            Member::Standalone(standalone) => Some(standalone.shard()),
            Member::Group(_) | Member::Elsewhere => None,
        };
        let batches = || self.open.iter().filter_map(|batch| Some((standalone(batch)?, batch)));
        // Plain writes are in database 0, and the lookups of a turn are mostly in one.
        let database = |batch: &Batch<'_>| batch.readers.first().map_or(0, |reader| reader.database);
        for (shard, batch) in batches() {
            shard.prefetch_index(0, &batch.write_hashes);
            shard.prefetch_index(database(batch), &batch.hashes);
        }
        for (shard, batch) in batches() {
            shard.prefetch_entries(0, &batch.write_hashes);
            shard.prefetch_entries(database(batch), &batch.hashes);
        }
    }

    /// Hands each batch that is not empty to `execute`, and returns the memory for the next turn.
    pub(super) fn drain<'b>(mut self, mut execute: impl FnMut(u16, &mut Batch<'t>)) -> Batcher<'b> {
        for batch in &mut self.open {
            self.places[usize::from(batch.shard)] = CLOSED;
            execute(batch.shard, batch);
        }
        // Reversing the order gives the next turn's first batch the vectors of this turn's first, and so on, so their capacities tend to
        // fit.
        while let Some(batch) = self.open.pop() {
            self.spare.push(batch.recycle());
        }
        Batcher {
            open: recycle(self.open, |_| Batch::default()),
            places: self.places,
            spare: self.spare,
        }
    }

    #[inline]
    fn batch(&mut self, shard: u16) -> &mut Batch<'t> {
        let place = match self.places[usize::from(shard)] {
            CLOSED => self.open_batch(shard),
            place => place,
        };
        &mut self.open[usize::from(place)]
    }

    #[inline(never)]
    fn open_batch(&mut self, shard: u16) -> u16 {
        let place = self.open.len() as u16;
        self.open.push(Batch {
            shard,
            ..self.spare.pop().unwrap_or_default()
        });
        self.places[usize::from(shard)] = place;
        place
    }
}
