//! The format of a shard's file, through a directory: its bytes, and that no damage goes unnoticed.

use std::fs;
use std::sync::Arc;

use generation_backup::destination::Destination;
use generation_backup::{Entry, Error};
use generation_health::BackupId;
use proptest::collection::vec;
use proptest::prelude::*;
use tempfile::TempDir;

use crate::directory;
use crate::support::{assert_fails, assert_holds, entries, entry, id, read, store};

const HEADER_LEN: usize = 43;
const FIELDS_LEN: usize = 20;

/// A backup whose one file is replaced.
struct Sample {
    place: Arc<dyn Destination>,
    id: BackupId,
    path: String,
    original: Vec<u8>,
    _root: TempDir,
}

impl Sample {
    async fn new(entries: &[Entry]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let place = directory::at(root.path());
        let id = id(0);
        store(&*place, &id, entries).await;
        let path = place.part(&id, Some(0));
        Self {
            original: fs::read(&path).unwrap(),
            place,
            id,
            path,
            _root: root,
        }
    }

    async fn read(&self, bytes: &[u8]) -> Result<Vec<Entry>, Error> {
        // Truncating a file in place would make ext4 flush it.
        fs::remove_file(&self.path).unwrap();
        fs::write(&self.path, bytes).unwrap();
        read(&*self.place, &self.id, 0).await
    }

    /// A file of one block with valid checksums, written from the format's description.
    fn craft(&self, format: u32, raw: &[u8], raw_len: usize, entries: u32) -> Vec<u8> {
        let mut file = Vec::new();
        let mut chain = 0;
        let mut put = |fields: &[&[u8]], frame: &[u8]| {
            chain = crc32c::crc32c_append(chain, &fields.concat());
            file.extend([&fields.concat(), &chain.to_le_bytes()[..], frame].concat());
        };
        let frame = zstd::bulk::compress(raw, 1).unwrap();
        let block = [raw_len as u32, frame.len() as u32, entries, crc32c::crc32c(&frame)];
        put(
            &[b"GENSHARD", &format.to_le_bytes(), self.id.as_str().as_bytes(), &[0, 0]],
            &[],
        );
        put(&[&block.map(u32::to_le_bytes).concat()], &frame);
        put(&[&[0, 0, 0, 0, 1, 0, 0, 0], &u64::from(entries).to_le_bytes()], &[]);
        file
    }
}

/// The key `k` with the value `vv`, version 7 and no expiry.
const RAW: &[u8] = b"\x01\0\x02\0\0\0\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0kvv";

/// Three blocks of one length, each a few dozen bytes.
fn three_blocks() -> [Entry; 3] {
    ["a", "b", "c"].map(|key| entry(key, vec![0; 600_000]))
}

#[tokio::test]
async fn the_bytes_are_as_documented() {
    let sample = Sample::new(&[entry("k", "vv")]).await;
    assert_eq!(sample.original, sample.craft(1, RAW, RAW.len(), 1));

    let sample = Sample::new(&[Entry {
        database: 3,
        ..entry("k", "vv")
    }])
    .await;
    let extended = |fields: [u8; 2]| {
        let raw = [&RAW[..5], &[0x80], &RAW[6..22], &fields, &RAW[22..]].concat();
        sample.craft(1, &raw, raw.len(), 1)
    };
    assert_eq!(sample.original, extended([3, 0]));
    for impossible in [[16, 0], [3, 1], [3, 2]] {
        assert_fails!(sample.read(&extended(impossible)).await, Corrupt, &sample.path);
    }
}

#[tokio::test]
async fn a_newer_format_is_not_called_damaged() {
    let sample = Sample::new(&[]).await;
    assert_fails!(
        sample.read(&sample.craft(2, RAW, RAW.len(), 1)).await,
        Usage,
        &sample.path,
        "format 2"
    );
}

#[tokio::test]
async fn every_truncation_and_every_changed_byte_is_noticed() {
    let sample = Sample::new(&three_blocks()).await;
    for at in 0..sample.original.len() {
        assert_fails!(
            sample.read(&sample.original[..at]).await,
            Corrupt,
            &sample.path,
            "truncated"
        );
        let mut changed = sample.original.clone();
        changed[at] ^= 1 << (at % 8);
        assert_fails!(sample.read(&changed).await, Corrupt, &sample.path);
    }
    assert_fails!(
        sample.read(&[&sample.original[..], &[0]].concat()).await,
        Corrupt,
        "after its trailer"
    );
}

#[tokio::test]
async fn misplaced_blocks_and_files_are_noticed() {
    let sample = Sample::new(&three_blocks()).await;
    let (header, rest) = sample.original.split_at(HEADER_LEN);
    let (body, trailer) = rest.split_at(rest.len() - FIELDS_LEN);
    let blocks: Vec<_> = body.chunks(body.len() / 3).collect();
    let file = |order: &[usize]| {
        let body: Vec<_> = order.iter().map(|&index| blocks[index]).collect();
        [header, &body.concat(), trailer].concat()
    };
    assert_eq!(sample.read(&file(&[0, 1, 2])).await.unwrap().len(), 3);
    for order in [&[1, 0, 2][..], &[0, 1], &[0, 0, 2], &[]] {
        assert_fails!(sample.read(&file(order)).await, Corrupt);
    }

    fs::write(sample.place.part(&sample.id, Some(1)), &sample.original).unwrap();
    assert_fails!(read(&*sample.place, &sample.id, 1).await, Corrupt, "holds shard 0");
    let other = id(1);
    store(&*sample.place, &other, &entries(1)).await;
    let foreign = fs::read(sample.place.part(&other, Some(0))).unwrap();
    assert_fails!(sample.read(&foreign).await, Corrupt, other.as_str());
}

#[tokio::test]
async fn lengths_are_not_trusted_for_their_checksums() {
    let sample = Sample::new(&[]).await;
    let bomb = vec![0; 2 << 20];
    let twice = RAW.repeat(2);
    for (raw, raw_len, entries) in [
        (RAW, u32::MAX as usize, 1),
        (RAW, RAW.len() + 1, 1),
        (RAW, RAW.len(), u32::MAX),
        (RAW, RAW.len(), 0),
        (&RAW[..RAW.len() - 1], RAW.len() - 1, 1),
        (&twice, twice.len(), 1),
        (&bomb, 1000, 1),
    ] {
        assert_fails!(
            sample.read(&sample.craft(1, raw, raw_len, entries)).await,
            Corrupt,
            &sample.path
        );
    }
}

fn any_entry() -> impl Strategy<Value = Entry> {
    let value_len = prop_oneof![9 => 0..100_usize, 1 => 300_000..1_200_000_usize];
    let expires_at_ms = proptest::option::of(1..=u64::MAX);
    (vec(any::<u8>(), 1..20), value_len, any::<u64>(), expires_at_ms).prop_map(|(key, len, version, expires_at_ms)| {
        Entry {
            version,
            expires_at_ms,
            ..entry(key, vec![version as u8; len])
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_entries_come_back(entries in vec(any_entry(), 0..40)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let sample = Sample::new(&entries).await;
            assert_holds(&*sample.place, &sample.id, 0, &entries).await;
        });
    }
}
