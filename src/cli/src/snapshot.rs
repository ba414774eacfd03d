//! `generation snapshot`: has the nodes take snapshots, and reads those in a node's data directory, without the node.

mod now;

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use generation_backup::DataDirectory;
use generation_engine::snapshot_file::{CHUNK_HEADER_BYTES, ChunkFault, ReadFault, Reader, Summary, chunk_len};
use generation_env::types::paths::CONTROLLER_DIRECTORY;
use serde_json::{Value, json};

use self::now::Now;
use super::{Exit, Failure, Globals, serve};

/// What the name of a complete snapshot ends with.
const ENDING: &str = "snapshot";

/// Options of `generation snapshot`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation snapshot now\n  \
    generation snapshot now --shard 3 --json\n  \
    generation snapshot list generation-data\n  \
    generation snapshot verify generation-data\n  \
    generation snapshot verify generation-data/core-0/snapshots/*.snapshot --json\n\n\
    Nodes take snapshots automatically; use `now` just before you back up a disk. `verify` exits with code 7 if a \
    snapshot is corrupt; a node with a corrupt snapshot resyncs the shard from its peers.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Take a snapshot of every shard on every node, and wait until the snapshots are durable.
    Now(Now),
    /// List snapshots, reading only their headers.
    List(Paths),
    /// Verify that snapshots are complete and that all checksums match.
    Verify(Paths),
}

#[derive(Debug, clap::Args)]
struct Paths {
    /// Snapshot files, or directories to search, such as a node's data directory.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
}

/// Runs `generation snapshot`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let (paths, whole) = match &args.command {
        Command::Now(now) => return now.run(globals),
        Command::List(Paths { paths }) => (paths, false),
        Command::Verify(Paths { paths }) => (paths, true),
    };
    let mut files = Vec::new();
    for path in paths {
        find(path, &mut files).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    }
    files.sort();
    if whole && files.is_empty() {
        return Err(Failure::usage(
            "no snapshots found to verify; a node stores them under core-N/snapshots in its data directory",
        ));
    }
    let mut damaged = Vec::new();
    for file in &files {
        match read(file, whole) {
            Ok(snapshot) => {
                serve::print(&if globals.json {
                    format!("{}\n", snapshot.json(file))
                } else {
                    format!("{}\n", snapshot.text(file))
                })?;
            }
            Err(ReadError::Damaged { fault, offset }) => {
                damaged.push(format!("{}: {fault} at offset {offset}", file.display()));
            }
            Err(ReadError::Io(error)) => {
                return Err(Failure::new(Exit::Rejected, format!("{}: {error}", file.display())));
            }
        }
    }
    if damaged.is_empty() {
        return Ok(Exit::Ok);
    }
    Err(Failure::new(Exit::Corruption, damaged.join("\n")))
}

/// Adds the snapshots at a path: itself, those of a data directory, or those in any other directory and below.
fn find(path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    if !fs::metadata(path)?.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }
    let cores = DataDirectory::cores(path);
    if !cores.is_empty() {
        let of_core = |core: &PathBuf| {
            [
                core.join("snapshots"),
                core.join(CONTROLLER_DIRECTORY).join("snapshots"),
            ]
        };
        for directory in cores.iter().flat_map(of_core) {
            let entries = match fs::read_dir(directory) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                files.extend(Some(entry?.path()).filter(|path| DataDirectory::is_snapshot(path)));
            }
        }
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let (entry, kind) = entry.and_then(|entry| Ok((entry.path(), entry.file_type()?)))?;
        // Symbolic links are not followed, so the search ends.
        if !kind.is_dir() {
            files.extend(Some(entry).filter(|path| path.extension().is_some_and(|ending| ending == ENDING)));
        } else if let Err(error) = fs::read_dir(&entry) {
            eprintln!("warning: skipping {}: {error}", entry.display());
        } else {
            find(&entry, files)?;
        }
    }
    Ok(())
}

/// What was read of a snapshot.
struct Snapshot {
    reader: Reader,
    len_bytes: u64,
}

/// Why a snapshot was not read.
#[derive(Debug)]
enum ReadError {
    Io(io::Error),
    Damaged { fault: ReadFault, offset: u64 },
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Reads a snapshot chunk by chunk, as a restore does: the first one, or all.
fn read(path: &Path, whole: bool) -> Result<Snapshot, ReadError> {
    let mut file = File::open(path)?;
    let len_bytes = file.metadata()?.len();
    let mut reader = Reader::settled();
    let mut offset = 0;
    let mut chunk = Vec::new();
    loop {
        let damaged = |fault| ReadError::Damaged { fault, offset };
        let left = len_bytes.saturating_sub(offset);
        chunk.resize(CHUNK_HEADER_BYTES.min(usize::try_from(left).unwrap_or(usize::MAX)), 0);
        file.read_exact(&mut chunk)?;
        // Bounded before anything is allocated for it.
        let len = chunk_len(&chunk).map_err(|fault| damaged(fault.into()))?;
        if len as u64 > left {
            return Err(damaged(ChunkFault::Length.into()));
        }
        file.seek(SeekFrom::Start(offset))?;
        chunk.resize(len, 0);
        file.read_exact(&mut chunk)?;
        reader.chunk(&chunk).map_err(damaged)?;
        offset += len as u64;
        let complete = reader.decoder().summary().is_some();
        if complete && offset < len_bytes {
            let fault = ChunkFault::Length.into();
            return Err(ReadError::Damaged { fault, offset });
        }
        if complete || !whole {
            return Ok(Snapshot { reader, len_bytes });
        }
    }
}

impl Snapshot {
    fn summary(&self) -> Option<Summary> {
        self.reader.decoder().summary()
    }

    fn json(&self, path: &Path) -> Value {
        let header = self.reader.decoder().header();
        let last = header.and_then(|header| header.last_log_id);
        let summary = self.summary();
        json!({
            "file": path,
            "shard": header.map(|header| header.shard),
            "epoch": header.map(|header| header.epoch),
            "cluster": header.map(|header| format!("{:032x}", header.cluster)),
            "index": last.map_or(0, |last| last.index).to_string(),
            "term": last.map_or(0, |last| last.term).to_string(),
            "bytes": self.len_bytes.to_string(),
            "chunks": summary.as_ref().map(|summary| summary.chunks.to_string()),
            "state_hash": summary.map(|summary| format!("{:032x}", summary.state_hash)),
        })
    }

    fn text(&self, path: &Path) -> String {
        let header = self.reader.decoder().header();
        let last = header.and_then(|header| header.last_log_id);
        let mut text = format!(
            "{}: shard {}, index {}, term {}, {}",
            path.display(),
            header.map_or(0, |header| header.shard),
            last.map_or(0, |last| last.index),
            last.map_or(0, |last| last.term),
            ByteSize::b(self.len_bytes).display().iec(),
        );
        if let Some(summary) = self.summary() {
            use std::fmt::Write as _;
            // Writing to a string cannot fail.
            let _ = write!(
                text,
                ", valid, {} chunks, state hash {:032x}",
                summary.chunks, summary.state_hash
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::ShardConfig;
    use generation_engine::machine::Machine;
    use generation_engine::session::SessionLimits;
    use generation_engine::snapshot_file::payload::encode_state;
    use generation_engine::snapshot_file::{ChunkKind, Encoder, SnapshotHeader};

    use super::*;

    fn encoded() -> Vec<u8> {
        let header = SnapshotHeader {
            cluster: 7,
            shard: 3,
            epoch: 1,
            last_log_id: None,
            membership: Vec::new(),
        };
        let mut bytes = Vec::new();
        let mut encoder = Encoder::begin(9, &header, &mut bytes).unwrap();
        let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 2);
        let entries = machine.shard_mut().snapshot_begin().unwrap();
        let state = |payload: &mut Vec<u8>| encode_state(&entries, &machine.head(), payload);
        encoder.chunk(ChunkKind::State, &mut bytes, state).unwrap();
        let sessions = |payload: &mut Vec<u8>| payload.extend([1; 5000]);
        encoder.chunk(ChunkKind::Sessions, &mut bytes, sessions).unwrap();
        encoder.finish(0xabc, &mut bytes);
        bytes
    }

    #[test]
    fn a_sound_snapshot_is_found_and_summed_up() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("core-0/snapshots");
        fs::create_dir_all(&inner).unwrap();
        let path = inner.join(format!("00003-{:012x}-{:032x}.snapshot", 0, 9));
        fs::write(&path, encoded()).unwrap();
        fs::write(inner.join("b.snapshot.new"), "unfinished").unwrap();
        let lost = directory.path().join("lost+found");
        fs::create_dir(&lost).unwrap();
        for foreign in [&inner, &lost] {
            fs::write(foreign.join("notes.snapshot"), "not ours").unwrap();
        }
        let mut files = Vec::new();
        find(directory.path(), &mut files).unwrap();
        assert_eq!(files, std::slice::from_ref(&path));
        let listed = read(&path, false).unwrap().json(&path);
        assert_eq!((&listed["shard"], &listed["chunks"]), (&json!(3), &Value::Null));
        let verified = read(&path, true).unwrap().json(&path);
        assert_eq!(verified["chunks"], "4");
        assert!(verified["state_hash"].as_str().unwrap().ends_with("abc"));
    }

    #[test]
    fn any_flipped_byte_and_any_cut_is_damage() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.snapshot");
        let good = encoded();
        for at in (0..good.len()).step_by(97) {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&path, bad).unwrap();
            assert!(matches!(read(&path, true), Err(ReadError::Damaged { .. })), "byte {at}");
            fs::write(&path, &good[..at]).unwrap();
            assert!(
                matches!(read(&path, true), Err(ReadError::Damaged { .. })),
                "cut at {at}"
            );
        }
        fs::write(&path, [&good[..], &[0; 4096]].concat()).unwrap();
        assert!(
            matches!(read(&path, true), Err(ReadError::Damaged { .. })),
            "more behind it"
        );
    }
}
