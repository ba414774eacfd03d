//! Receiving a leader's snapshot, chunk by chunk, into a file.

use std::io::{self, ErrorKind};
use std::rc::Rc;

use generation_engine::snapshot_file::Decoder;
use generation_env::disk::{Disk, File, Open};
use generation_env::types::failpoints;
use generation_mutants::mutants::{Mutant, active};

use super::{DIRECTORY, Pace, SYNC_BYTES, SnapshotFile, damaged, meta, path, read_chunk, remove, split_chunk};
use crate::runtime::pass;

/// In the name of a file that is being received.
const RECEIVING: &str = "-incoming-";

/// In its name when the node has started again: the same snapshot may be sent once more.
const INTERRUPTED: &str = "-interrupted-";

/// The name that a file which was being received has after a start.
pub(super) fn interrupted(name: &str) -> Option<String> {
    name.contains(RECEIVING).then(|| name.replace(RECEIVING, INTERRUPTED))
}

/// Makes room for the replica's own snapshot, with which it needs nobody else's.
pub async fn remove_interrupted(disk: &Disk, shard: u32) -> io::Result<()> {
    remove(disk, &format!("{shard:05}{INTERRUPTED}")).await
}

/// What a receiver waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// The chunk at this offset.
    Offset(u64),
    /// Nothing: it is complete.
    Complete,
}

/// A snapshot on its way in.
pub struct Incoming {
    disk: Disk,
    cluster: u128,
    shard: u32,
    path: String,
    file: File,
    decoder: Decoder,
    id: u128,
    offset: u64,
    /// Up to where it is durable.
    synced: u64,
}

impl Incoming {
    /// Begins one, or goes on where a restart has interrupted it. `id` tells it from others. What this start has begun and given up is begun
    /// anew in another file: it may be that this one cannot be written.
    pub(crate) async fn begin(disk: &Disk, cluster: u128, shard: u32, id: u128) -> io::Result<Self> {
        disk.create_directory(DIRECTORY).await?;
        let begun = [RECEIVING, INTERRUPTED].map(|state| format!("{shard:05}{state}"));
        let mut names = disk.list(DIRECTORY).await?;
        names.retain(|name| begun.iter().any(|begun| name.starts_with(begun)));
        let [path, interrupted] = begun.map(|begun| format!("{begun}{id:032x}.new"));
        let is_interrupted = names.contains(&interrupted);
        for name in names.iter().filter(|name| **name != interrupted) {
            // What cannot be removed takes room, and is tried again with the next.
            let _ = disk.remove(&format!("{DIRECTORY}/{name}")).await;
        }
        let path = format!("{DIRECTORY}/{path}");
        let file = if is_interrupted {
            disk.rename(&format!("{DIRECTORY}/{interrupted}"), &path).await?;
            disk.open(&path, Open::Write).await?
        } else {
            disk.open(&path, Open::CreateNew).await?
        };
        let mut incoming = Self {
            disk: disk.clone(),
            cluster,
            shard,
            path,
            file,
            decoder: Decoder::expecting(id),
            id,
            offset: 0,
            synced: 0,
        };
        incoming.go_on().await?;
        Ok(incoming)
    }

    /// Takes what the file has already, up to the first chunk that is not sound. All of it is written once more: nobody knows any more
    /// whether it was synced, and whether that was in vain.
    async fn go_on(&mut self) -> io::Result<()> {
        let mut pace = Pace::new(&|| false);
        while let Expected::Offset(offset) = self.expected()
            && let Ok(Some(chunk)) = read_chunk(&self.file, offset).await
        {
            match self.take(offset, &chunk).await {
                Err(error) if error.kind() == ErrorKind::InvalidData => break,
                taken => taken?,
            }
            pace.rest().await;
        }
        Ok(())
    }

    /// Which one it is.
    pub(crate) fn id(&self) -> u128 {
        self.id
    }

    /// The bytes taken so far.
    pub(crate) fn end(&self) -> u64 {
        self.offset
    }

    /// What comes next.
    pub(crate) fn expected(&self) -> Expected {
        match self.decoder.summary() {
            Some(_) => Expected::Complete,
            None => Expected::Offset(self.offset),
        }
    }

    /// Takes whole chunks that lie at `offset`. Those that do not come next are passed over: the sender learns from
    /// [`Incoming::expected`] where to go on.
    pub(crate) async fn take(&mut self, offset: u64, chunks: &[u8]) -> io::Result<()> {
        if self.expected() != Expected::Offset(offset) {
            return Ok(());
        }
        let mut rest = chunks;
        while !rest.is_empty() {
            let chunk = split_chunk(&mut rest)?;
            self.decoder.chunk(chunk).map_err(|fault| damaged(&fault.to_string()))?;
        }
        self.file.write_at(offset, chunks).await?;
        pass(failpoints::RECEIVED_SLICE);
        self.offset += chunks.len() as u64;
        if self.offset - self.synced >= SYNC_BYTES && !active(Mutant::ReceivedUnsynced) {
            self.file.sync_data().await?;
            self.synced = self.offset;
        }
        Ok(())
    }

    /// Makes what is complete durable.
    pub(crate) async fn finish(self) -> io::Result<SnapshotFile> {
        let summary = self.decoder.summary().ok_or_else(|| damaged("it is not complete"))?;
        let meta = meta(&summary.header, self.cluster, self.shard)?;
        if !active(Mutant::ReceivedUnsynced) {
            self.file.sync_data().await?;
        }
        self.file.close().await?;
        let index = meta.last_log_id.as_ref().map(|log_id| log_id.index);
        let path = path(self.shard, index, summary.id);
        pass(failpoints::RECEIVED_SYNCED);
        self.disk.rename(&self.path, &path).await?;
        pass(failpoints::RECEIVED_RENAMED);
        self.disk.sync_directory(DIRECTORY).await?;
        Ok(SnapshotFile {
            disk: self.disk,
            path: path.into(),
            id: summary.id,
            meta,
            damage: Rc::default(),
            live: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::snapshot_file::{ChunkKind, Encoder, SnapshotHeader, verify};

    use super::*;
    use crate::snapshot::{encode_membership, find};
    use crate::testing::{Bench, MemoryDisk};

    const ID: u128 = 77;

    /// The chunks of a snapshot, some of entries among them.
    fn chunks() -> Vec<Vec<u8>> {
        let header = SnapshotHeader {
            cluster: 1,
            shard: 0,
            epoch: 1,
            last_log_id: None,
            membership: encode_membership(&crate::types::StoredMembership::default()),
        };
        let mut chunks = vec![Vec::new()];
        let mut encoder = Encoder::begin(ID, &header, &mut chunks[0]).unwrap();
        for number in 0..6 {
            let mut chunk = Vec::new();
            let entries = |out: &mut Vec<u8>| out.extend([number; 6_000]);
            encoder.chunk(ChunkKind::Entries, &mut chunk, entries).unwrap();
            chunks.push(chunk);
        }
        let mut footer = Vec::new();
        encoder.finish(5, &mut footer);
        chunks.push(footer);
        chunks
    }

    /// Takes chunks and stops then, as a node that is killed does.
    async fn receive(disk: &MemoryDisk, chunks: &[Vec<u8>]) -> u64 {
        let mut incoming = Incoming::begin(&disk.handle(), 1, 0, ID).await.unwrap();
        for chunk in chunks {
            incoming.take(incoming.end(), chunk).await.unwrap();
        }
        incoming.end()
    }

    #[test]
    fn a_snapshot_is_gone_on_with_after_a_restart() {
        let bench = Bench::new();
        let disk = MemoryDisk::on(&bench);
        let chunks = chunks();
        bench.run(async {
            let received = receive(&disk, &chunks[..5]).await;
            assert!(find(&disk.handle(), 1, 0).await.unwrap().is_none());
            let incoming = Incoming::begin(&disk.handle(), 1, 0, ID).await.unwrap();
            assert_eq!(incoming.expected(), Expected::Offset(received));
            drop(incoming);

            // What the disk has corrupted is sent again, and what is behind it.
            assert!(find(&disk.handle(), 1, 0).await.unwrap().is_none());
            let path = disk.paths().pop().unwrap();
            disk.file(&path).borrow_mut()[chunks[0].len() + chunks[1].len() + 100] ^= 1;
            let mut incoming = Incoming::begin(&disk.handle(), 1, 0, ID).await.unwrap();
            assert_eq!(incoming.end(), (chunks[0].len() + chunks[1].len()) as u64);
            for chunk in &chunks[2..] {
                incoming.take(incoming.end(), chunk).await.unwrap();
            }
            assert_eq!(incoming.expected(), Expected::Complete);
            let file = incoming.finish().await.unwrap();
            assert_eq!(verify(&disk.file(&file.path).borrow()).unwrap().id, ID);
            assert_eq!(disk.paths(), [file.path.to_string()]);
        });
    }

    #[test]
    fn what_was_interrupted_goes_when_it_is_not_sent_again() {
        let bench = Bench::new();
        let disk = MemoryDisk::on(&bench);
        let chunks = chunks();
        bench.run(async {
            // With the second start, with another snapshot, and with the replica's own.
            receive(&disk, &chunks[..3]).await;
            for left in [1, 0] {
                assert!(find(&disk.handle(), 1, 0).await.unwrap().is_none());
                assert_eq!(disk.paths().len(), left);
            }
            receive(&disk, &chunks[..3]).await;
            let again = Incoming::begin(&disk.handle(), 1, 0, ID).await.unwrap();
            assert_eq!(again.end(), 0, "there was no restart");
            drop(again);
            let other = Incoming::begin(&disk.handle(), 1, 0, ID + 1).await.unwrap();
            assert_eq!((other.end(), disk.paths().len()), (0, 1));
            remove_interrupted(&disk.handle(), 0).await.unwrap();
            assert_eq!(disk.paths().len(), 1, "it is being received");
            find(&disk.handle(), 1, 0).await.unwrap();
            remove_interrupted(&disk.handle(), 0).await.unwrap();
            assert_eq!(disk.paths().len(), 0);
        });
    }

    #[test]
    fn chunks_of_another_snapshot_are_refused() {
        let bench = Bench::new();
        let disk = MemoryDisk::on(&bench);
        bench.run(async {
            let mut incoming = Incoming::begin(&disk.handle(), 1, 0, ID + 1).await.unwrap();
            let refused = incoming.take(0, &chunks()[0]).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::InvalidData);
        });
    }
}
