//! `MONITOR`. At every tick, a monitor's core collects from all cores the commands that they have recorded for it.
//!
//! A core records only while it has been asked lately. It does that through a [mode](crate::gateway::dispatch) of each
//! connection, so a command costs nothing more at other times. Whatever finds no room is counted and left out, so no
//! client waits for a monitor.
//!
//! # Format
//! It follows the verb of the [broadcast](crate::gateway::messages::outbox). Numbers are little-endian.
//! ```text
//! request  u64 id of the monitor's client, u8 1 to record or 0 to stop
//! record   u8 0, u64 Unix milliseconds, u32 length and a line; u8 1, u64 commands that were left out;
//!          u8 2: there are too many monitors
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Buf as _;
use generation_commands::procedure::program::{put_string, take_string};

use crate::command::{Command, Flags};
use crate::gateway::messages::outbox::{MONITOR, Outbox, Scope, Waiting};
use crate::parser::Args;
use crate::scheduler::ConnectionId;

/// The monitors of a cluster.
pub(crate) const MAX_MONITORS: usize = 4;

/// What the cores of a node keep for one monitor between two collections, in bytes.
const NODE_BYTES: usize = 1 << 20;

/// The bytes of a command's arguments that are shown. Each argument counts for three more.
const SHOWN_BYTES: usize = 1 << 10;

/// For how long a core records for a monitor that no longer asks. A collection may wait for a node that has just
/// failed.
const LEASE: Duration = Duration::from_secs(10);

const LINE: u8 = 0;
const LEFT_OUT: u8 = 1;
const REFUSED: u8 = 2;

/// What a core holds for one monitor.
#[derive(Debug)]
struct Recording {
    records: Vec<u8>,
    left_out: u64,
    until: Instant,
}

/// The commands that this core records, by the ids of their monitors.
#[derive(Debug)]
pub(crate) struct Recorder {
    recordings: BTreeMap<u64, Recording>,
    max_bytes: usize,
}

impl Recorder {
    pub(crate) fn new(cores: u16) -> Self {
        Self {
            recordings: BTreeMap::new(),
            max_bytes: NODE_BYTES / usize::from(cores),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.recordings.is_empty()
    }

    /// Executes a monitor's request, and appends the records for it.
    pub(crate) fn answer(&mut self, mut request: &[u8], now: Instant, answer: &mut Vec<u8>) {
        let (Ok(monitor), Ok(goes_on)) = (request.try_get_u64_le(), request.try_get_u8()) else {
            return;
        };
        if let Some(mut recording) = self.recordings.remove(&monitor) {
            answer.append(&mut recording.records);
            if recording.left_out > 0 {
                answer.push(LEFT_OUT);
                answer.extend(recording.left_out.to_le_bytes());
            }
        }
        if goes_on == 1 && self.recordings.len() == MAX_MONITORS {
            answer.push(REFUSED);
        } else if goes_on == 1 {
            let recording = Recording {
                records: Vec::new(),
                left_out: 0,
                until: now + LEASE,
            };
            self.recordings.insert(monitor, recording);
        }
    }

    /// Forgets the monitors that no longer ask.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.recordings.retain(|_, recording| now < recording.until);
    }

    /// Records a command that a client has sent from a database.
    pub(crate) fn record(&mut self, unix_ms: u64, client: (u8, SocketAddr), command: Command, args: Args<'_>) {
        let mut text = None;
        for recording in self.recordings.values_mut() {
            if recording.records.len() >= self.max_bytes {
                recording.left_out += 1;
                continue;
            }
            let text = text.get_or_insert_with(|| line(client, command, args));
            recording.records.push(LINE);
            recording.records.extend(unix_ms.to_le_bytes());
            put_string(&mut recording.records, text.as_bytes());
        }
    }
}

/// What Redis shows after the time.
fn line((database, remote): (u8, SocketAddr), command: Command, args: Args<'_>) -> String {
    let mut text = format!("[{database} {remote}]");
    let mut room = SHOWN_BYTES;
    for (place, word) in args.iter().enumerate() {
        if place > 0 && command.has(Flags::SECRET) {
            text.push_str(" \"(redacted)\"");
            break;
        }
        if room == 0 {
            let _ = write!(text, " \"... ({} more arguments)\"", args.len() - place);
            break;
        }
        let (head, rest) = word.split_at(word.len().min(room));
        room = room.saturating_sub(head.len() + 3);
        text.push_str(" \"");
        for &byte in head {
            let _ = match byte {
                b'\'' => text.write_char('\''),
                0x07 => text.write_str("\\a"),
                0x08 => text.write_str("\\b"),
                _ => write!(text, "{}", byte.escape_ascii()),
            };
        }
        if !rest.is_empty() {
            let _ = write!(text, "... ({} more bytes)", rest.len());
        }
        text.push('"');
    }
    text
}

/// The answers of all cores to one request.
#[derive(Debug, Default)]
pub(crate) struct Collected<'a> {
    /// Each with its time, the oldest first.
    lines: Vec<(u64, &'a [u8])>,
    left_out: u64,
    pub(crate) is_refused: bool,
}

impl<'a> Collected<'a> {
    pub(crate) fn decode(mut answers: &'a [u8]) -> Self {
        let mut all = Self::default();
        while let Ok(kind) = answers.try_get_u8() {
            match kind {
                LINE => all
                    .lines
                    .extend(answers.try_get_u64_le().ok().zip(take_string(&mut answers))),
                LEFT_OUT => all.left_out += answers.try_get_u64_le().unwrap_or(0),
                _ => all.is_refused = true,
            }
        }
        all.lines.sort_by_key(|(unix_ms, _)| *unix_ms);
        all
    }
}

/// A connection that has sent `MONITOR`.
#[derive(Debug)]
struct Monitor {
    /// Its client's id.
    number: u64,
    scope: Scope,
    is_collecting: bool,
    /// The commands that it has missed since it was last told.
    left_out: u64,
}

/// The monitors among this core's connections.
#[derive(Debug, Default)]
pub(crate) struct Monitors(BTreeMap<ConnectionId, Monitor>);

impl Monitors {
    /// The request that makes cores record for the client with this id, or stop that.
    pub(crate) fn request(number: u64, goes_on: bool) -> Vec<u8> {
        [&[MONITOR][..], &number.to_le_bytes(), &[goes_on.into()]].concat()
    }

    /// Adds a connection for which the cores of `scope` have begun to record.
    pub(crate) fn add(&mut self, id: ConnectionId, number: u64, scope: Scope) {
        let monitor = Monitor {
            number,
            scope,
            is_collecting: false,
            left_out: 0,
        };
        self.0.insert(id, monitor);
    }

    /// Removes a connection if it is a monitor, and has the cores stop recording for it.
    pub(crate) fn remove(&mut self, id: ConnectionId, outbox: &mut Outbox) {
        if let Some(Monitor { number, scope, .. }) = self.0.remove(&id) {
            outbox.ask(scope, Self::request(number, false), Waiting::Nobody);
        }
    }

    /// Starts a collection for each that has none under way.
    pub(crate) fn collect(&mut self, outbox: &mut Outbox) {
        for (&id, monitor) in &mut self.0 {
            if !std::mem::replace(&mut monitor.is_collecting, true) {
                let waiting = Waiting::Monitor(id, monitor.number);
                outbox.ask(monitor.scope, Self::request(monitor.number, true), waiting);
            }
        }
    }

    /// Whether a connection is the monitor with this id.
    pub(crate) fn has(&self, id: ConnectionId, number: u64) -> bool {
        self.0.get(&id).is_some_and(|monitor| monitor.number == number)
    }

    /// Ends a monitor's collection, and returns its output. Unless it `has_room`, the commands are only counted.
    pub(crate) fn collected(&mut self, id: ConnectionId, all: &Collected<'_>, has_room: bool, now_ms: u64) -> Vec<u8> {
        let mut output = Vec::new();
        let Some(monitor) = self.0.get_mut(&id) else {
            return output;
        };
        monitor.is_collecting = false;
        monitor.left_out += all.left_out;
        if !has_room {
            monitor.left_out += all.lines.len() as u64;
            return output;
        }
        let left_out = Some(std::mem::take(&mut monitor.left_out)).filter(|count| *count > 0);
        let note = left_out.map(|count| format!("[0 generation:0] \"({count} commands were left out)\""));
        let note = note.as_ref().map(|text| (now_ms, text.as_bytes()));
        for (unix_ms, line) in all.lines.iter().copied().chain(note) {
            output.extend(format!("+{}.{:03}000 ", unix_ms / 1_000, unix_ms % 1_000).bytes());
            output.extend_from_slice(line);
            output.extend_from_slice(b"\r\n");
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parser::OwnedArgs;

    fn record(recorder: &mut Recorder, words: &[&[u8]]) {
        let args: OwnedArgs = words.iter().copied().collect();
        let command = Command::of(args.args()).unwrap();
        recorder.record(1_500, (3, ([127, 0, 0, 1], 9).into()), command, args.args());
    }

    fn ask(recorder: &mut Recorder, number: u64, now: Instant) -> Vec<u8> {
        let mut answer = Vec::new();
        recorder.answer(&Monitors::request(number, true)[1..], now, &mut answer);
        answer
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn what_a_core_holds_for_monitors_is_bounded() {
        let mut recorder = Recorder::new(256);
        let now = Instant::now();
        let refused =
            (0..=MAX_MONITORS as u64).map(|number| Collected::decode(&ask(&mut recorder, number, now)).is_refused);
        assert_eq!(refused.collect::<Vec<_>>(), [false, false, false, false, true]);
        for _ in 0..100 {
            record(&mut recorder, &[b"mset", b"a", &[b'x'; 5_000], b"b", b"c"]);
        }
        let answer = ask(&mut recorder, 0, now);
        let all = Collected::decode(&answer);
        assert_eq!((all.lines.len(), all.left_out), (4, 96));
        assert!(
            all.lines[0]
                .1
                .ends_with(br#"xx... (3987 more bytes)" "... (2 more arguments)""#)
        );

        let mut monitors = Monitors::default();
        monitors.add(0, 0, Scope::Cluster);
        assert!(monitors.collected(0, &all, false, 0).is_empty());
        let note = monitors.collected(0, &Collected::default(), true, 2_001);
        assert_eq!(note, b"+2.001000 [0 generation:0] \"(100 commands were left out)\"\r\n");
        recorder.expire(now + LEASE);
        assert!(!recorder.is_on());
    }
}
