//! Reading entries: the newest from memory, older ones from their frames.

use std::io;
use std::rc::Rc;

use generation_engine::journal::Run;
use generation_env::disk::File;

use super::log::bytes_of;
use super::span::{Span, damaged};
use super::{Journal, State};
use crate::types::Entry;

/// The most bytes that are read at once, unless one frame is longer.
const SPAN_BYTES: usize = 1 << 20;

/// Where the next entries are to be had.
enum Source {
    Memory(Vec<Entry>),
    Disk(Rc<File>, Span),
}

/// The entries from `start` to before `end` that the log has, without their commands. `None`: they are in memory.
#[inline]
pub(super) fn outlines(journal: &Journal, shard: u32, start: u64, end: u64) -> Option<Vec<Entry>> {
    let state = journal.0.state.borrow();
    let log = state.logs.get(shard)?;
    let start = start.max(log.first);
    (start < log.first_kept()).then(|| (start..end).map_while(|index| log.outlined(index)).collect())
}

/// Reads the entries from `start` to before `end` that the log has, in order; stops after the one that passes `limit` bytes.
/// The first is later than `start` if that was purged, and the others follow it without a gap.
pub(super) async fn entries(
    journal: &Journal,
    shard: u32,
    mut start: u64,
    end: u64,
    limit: usize,
) -> io::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut bytes = 0;
    loop {
        let source = {
            let state = journal.0.state.borrow();
            let Some(log) = state.logs.get(shard) else {
                return Ok(entries);
            };
            let last = log.last.map_or(0, |last| last.index + 1);
            // A hole would be taken for the end of the log.
            if entries.is_empty() {
                start = start.max(log.first);
            }
            if start < log.first || start >= end.min(last) || bytes >= limit {
                return Ok(entries);
            }
            source(&state, shard, start, end, limit - bytes)
        };
        match source? {
            Source::Memory(newest) if entries.is_empty() => return Ok(newest),
            Source::Memory(mut newest) => {
                entries.append(&mut newest);
                return Ok(entries);
            }
            Source::Disk(file, span) => {
                let read = file.read_at(span.offset, span.len).await?;
                // What was truncated meanwhile must not be taken, and the file may have been used again.
                if !is_current(&journal.0.state.borrow(), &span) {
                    continue;
                }
                for (_, entry) in span.entries(&read)? {
                    if bytes < limit {
                        bytes += bytes_of(&entry);
                        start += 1;
                        entries.push(entry);
                    }
                }
            }
        }
    }
}

fn source(state: &State, shard: u32, start: u64, end: u64, limit: usize) -> io::Result<Source> {
    let log = state.logs.get(shard).expect("invariant: the caller has found the log");
    if start >= log.first_kept() {
        let mut bytes = 0;
        let mut newest = Vec::with_capacity((end - start).min(64) as usize);
        for entry in log.kept(start, end) {
            if bytes >= limit {
                break;
            }
            bytes += bytes_of(entry);
            newest.push(entry.clone());
        }
        return Ok(Source::Memory(newest));
    }
    // The index may still know entries that the log has truncated since; none of those is below what is kept.
    let end = end.min(log.first_kept());
    let runs = state.writer.index().runs(shard, start);
    let mut runs = runs.take_while(|run| run.first < end).map(|run| Run {
        first: run.first.max(start),
        last: run.last.min(end - 1),
        frame: run.frame,
    });
    let first = runs.next().filter(|run| run.first == start);
    let mut span = Span::of(shard, first.ok_or_else(|| damaged(shard, "is not in any frame"))?);
    while runs
        .next()
        .is_some_and(|run| span.extend(shard, run, limit.min(SPAN_BYTES)))
    {}
    let segment = state.segments.get(&span.generation);
    let segment = segment.ok_or_else(|| damaged(shard, "is in a missing segment"))?;
    Ok(Source::Disk(Rc::clone(&segment.file), span))
}

/// Whether the entries of a span are still those of their logs, and still lie there.
fn is_current(state: &State, span: &Span) -> bool {
    span.runs().iter().all(|(shard, wanted)| {
        let run = state.writer.index().runs(*shard, wanted.first).next();
        state.logs.get(*shard).is_some_and(|log| wanted.last < log.first_kept())
            && run.is_some_and(|run| run.frame == wanted.frame && run.last >= wanted.last)
    })
}
