//! Neighbouring frames of a segment that are read at once: a log of small writes has a frame for each, and a read costs
//! much the same for one as for fifty.

use std::io;

use generation_engine::journal::{Frame, Placement, Record, Run};

use super::log::from_record;
use crate::types::Entry;

/// The most bytes between two frames that are read along with them.
const GAP_BYTES: u64 = 64 << 10;

/// The entries to take from a range of a segment file.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) generation: u64,
    pub(super) offset: u64,
    pub(super) len: usize,
    /// By frame, and within one by shard.
    runs: Vec<(u32, Run)>,
}

impl Span {
    /// The frame of one run of a shard's entries.
    pub(super) fn of(shard: u32, run: Run) -> Self {
        Self {
            generation: run.frame.generation,
            offset: run.frame.offset,
            len: run.frame.len as usize,
            runs: vec![(shard, run)],
        }
    }

    /// Adds a run in its last frame, or in a later one that is near and ends within `limit` bytes. Returns whether it
    /// has.
    pub(super) fn extend(&mut self, shard: u32, run: Run, limit: usize) -> bool {
        let frame = run.frame;
        if frame.generation != self.generation || frame.offset > self.offset + self.len as u64 + GAP_BYTES {
            return false;
        }
        let len = (frame.offset + frame.len - self.offset) as usize;
        let fits = len <= limit.max(self.len);
        if fits {
            self.len = len;
            self.runs.push((shard, run));
        }
        fits
    }

    /// Its runs, with their shards.
    pub(super) fn runs(&self) -> &[(u32, Run)] {
        &self.runs
    }

    /// The entries of its runs, with their shards, in the order in which they were written. `bytes` are what was read.
    pub(super) fn entries(&self, bytes: &[u8]) -> io::Result<Vec<(u32, Entry)>> {
        let mut entries = Vec::new();
        for runs in self.runs.chunk_by(|(_, a), (_, b)| a.frame == b.frame) {
            let (shard, Run { frame, .. }) = runs[0];
            let bytes = bytes.get((frame.offset - self.offset) as usize..).unwrap_or_default();
            let mut found = of_frame(bytes, &frame, runs).map_err(|what| damaged(shard, &what))?;
            if found.len() as u64 != runs.iter().map(|(_, run)| run.last - run.first + 1).sum::<u64>() {
                return Err(damaged(shard, "is missing from its frame"));
            }
            entries.append(&mut found);
        }
        Ok(entries)
    }
}

/// The entries of `runs` in a frame, after whatever the same frame says about them.
fn of_frame(bytes: &[u8], placement: &Placement, runs: &[(u32, Run)]) -> Result<Vec<(u32, Entry)>, String> {
    let frame = Frame::parse(bytes).map_err(|fault| fault.to_string())?;
    if frame.sequence() != placement.sequence {
        return Err("is in an overwritten frame".to_owned());
    }
    let is_wanted = |shard: u32, index: u64| {
        let place = runs.binary_search_by_key(&shard, |(of, _)| *of);
        place.is_ok_and(|place| (runs[place].1.first..=runs[place].1.last).contains(&index))
    };
    let mut entries: Vec<(u32, Entry)> = Vec::new();
    for record in frame.records() {
        match record.map_err(|fault| fault.to_string())? {
            Record::Entry {
                shard,
                log_id,
                kind,
                payload,
            } if is_wanted(shard, log_id.index) => {
                let entry = from_record(log_id, kind, payload);
                entries.push((shard, entry.ok_or("holds a membership written by a newer release")?));
            }
            Record::Truncate { shard, after } => {
                let end = after.map_or(0, |after| after.index + 1);
                entries.retain(|(of, entry)| *of != shard || entry.log_id.index < end);
            }
            Record::Create { shard, .. } => entries.retain(|(of, _)| *of != shard),
            _ => {}
        }
    }
    Ok(entries)
}

pub(super) fn damaged(shard: u32, what: &str) -> io::Error {
    let message = format!("a journal entry of shard {shard} {what}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}
