//! Serves the changes of this core's shards to the Redis listeners of nodes that have no replica of them.
//!
//! A *poll* is a long-polling request with a list of *positions*. Each names a database, a shard, and the version up to which the sender
//! has received their changes. The poll is answered as soon as any position can advance, or after [`WAIT`]. No state is kept between two
//! polls, so the next may go to another replica, and a node that stops polling costs nothing.
//!
//! # Peer message
//! [`Kind::Changes`](generation_peers::Kind::Changes). Numbers are little-endian.
//! ```text
//! request:  for each position: u8 database, u16 shard, u32 epoch, u64 version (0: the present one)
//! reply:    for each position that is served: u8 database, u32 length, the notices of a Redis listener's watch
//! ```
//! A position is left out if the reply is full, or if the replica has yet to catch up with it or to fetch its history.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_engine::DATABASES;
use generation_env::types::memory::Charge;
use generation_peers::Answer;
use generation_proto::watch::{NoticeKind, Place};

use super::delivery::{Delivery, REPLY_BYTES};
use super::followers::Follower;
use super::is_uninformed;
use super::watcher::{Sink, Wanted, Watcher};
use crate::service::forward::Mailbox;
use crate::shard::local::LocalShards;

/// How long a poll waits for a change.
pub(crate) const WAIT: Duration = Duration::from_millis(250);

/// Bytes of a reply after which no further position is served.
const POLL_REPLY_BYTES: usize = 4 * REPLY_BYTES;

/// How far the changes of a database in a shard have been received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) database: u8,
    pub(crate) place: Place,
}

impl Position {
    pub(crate) fn encode(self, out: &mut BytesMut) {
        out.put_u8(self.database);
        out.put_u16_le(self.place.shard);
        out.put_u32_le(self.place.epoch);
        out.put_u64_le(self.place.after);
    }

    /// The positions of a request, up to the first that is malformed.
    fn decode_all(mut request: &[u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            Some(Self {
                database: request.try_get_u8().ok().filter(|database| *database < DATABASES)?,
                place: Place {
                    shard: request.try_get_u16_le().ok()?,
                    epoch: request.try_get_u32_le().ok()?,
                    after: request.try_get_u64_le().ok()?,
                },
            })
        })
    }
}

/// The shards that a request names.
pub(crate) fn shards_of(request: &[u8]) -> BTreeSet<u16> {
    let positions = Position::decode_all(request);
    positions.map(|position| position.place.shard).collect()
}

/// The databases of a reply, each with the notices of one shard, up to the first that is malformed.
pub(crate) fn sections(mut reply: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let database = reply.try_get_u8().ok()?;
        let len = reply.try_get_u32_le().ok()?;
        let (notices, rest) = reply.split_at_checked(len as usize)?;
        reply = rest;
        Some((database, notices))
    })
}

struct Poll {
    positions: Vec<Position>,
    shards: BTreeSet<u16>,
    answer: Answer,
    deadline: Instant,
    /// Whether the poll must be examined: it is new, one of its shards has applied entries, or its deadline has passed.
    is_due: bool,
}

/// The polls that wait on one core. The peer layer bounds their number.
pub(super) struct Polls {
    mailbox: Option<Rc<Mailbox>>,
    waiting: Vec<Poll>,
    has_due: bool,
}

impl Polls {
    pub(super) const fn new(mailbox: Option<Rc<Mailbox>>) -> Self {
        Self {
            mailbox,
            waiting: Vec::new(),
            has_due: false,
        }
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        let has_arrivals = |mailbox: &Rc<Mailbox>| !mailbox.polls.borrow().is_empty();
        self.has_due || self.mailbox.as_ref().is_some_and(has_arrivals)
    }

    /// Moves newly arrived polls from the mailbox to the waiting ones. Returns the shards that they name.
    pub(super) fn take_arrivals(&mut self, now: Instant) -> BTreeSet<u16> {
        let mut polled = BTreeSet::new();
        for request in self.mailbox.iter().flat_map(|mailbox| mailbox.polls.take()) {
            let (payload, answer) = request.into_answer();
            let shards = shards_of(&payload);
            polled.extend(&shards);
            self.waiting.push(Poll {
                positions: Position::decode_all(&payload).collect(),
                shards,
                answer,
                deadline: now + WAIT,
                is_due: true,
            });
            self.has_due = true;
        }
        polled
    }

    /// Notes that a shard has applied entries.
    pub(super) fn note_news(&mut self, shard: u16) {
        self.make_due(|poll| poll.shards.contains(&shard));
    }

    pub(super) fn tick(&mut self, now: Instant) {
        self.make_due(|poll| poll.deadline <= now);
    }

    fn make_due(&mut self, is_due: impl Fn(&Poll) -> bool) {
        for poll in self.waiting.iter_mut().filter(|poll| is_due(poll)) {
            poll.is_due = true;
            self.has_due = true;
        }
    }

    /// Examines the polls that are due, and answers those that have advanced or timed out. It stops after scanning about `scan` changes.
    /// `known` is the number of shards that this core knows of, and any other shard is reported as gone.
    pub(super) fn serve(&mut self, shards: &mut LocalShards, known: usize, scan: usize, now: Instant) {
        if !std::mem::take(&mut self.has_due) {
            return;
        }
        let mut scan_left = scan;
        for mut poll in std::mem::take(&mut self.waiting) {
            if poll.is_due && scan_left > 0 {
                poll.is_due = false;
                let (reply, has_advanced) = poll.reply(shards, known, &mut scan_left, now);
                if has_advanced || poll.deadline <= now {
                    poll.answer.reply(reply);
                    continue;
                }
            }
            self.has_due |= poll.is_due;
            self.waiting.push(poll);
        }
    }
}

impl Poll {
    /// Builds the reply from the shards' current histories. Also returns whether it advances any position or reports a shard as gone.
    fn reply(&self, shards: &mut LocalShards, known: usize, scan_left: &mut usize, now: Instant) -> (Bytes, bool) {
        let mut reply = BytesMut::new();
        let mut body = BytesMut::new();
        let mut watcher = listener();
        let mut has_advanced = false;
        for &Position { database, place } in &self.positions {
            if reply.len() >= POLL_REPLY_BYTES || *scan_left == 0 {
                break;
            }
            watcher.database = database;
            let mut follower = Follower::new(place, Bytes::new(), false);
            let before = follower.sent;
            follower.marked = place.after;
            let mut delivery = Delivery {
                watcher: &watcher,
                follower: &mut follower,
                shard: place.shard,
                end_slot: 0,
                body: &mut body,
                scan_left,
                is_held: None,
                notices: &mut 0,
                compacted: &mut 0,
            };
            let is_here = usize::from(place.shard) < known
                && !is_uninformed(shards, place.shard, now)
                && shards.with_history(place.shard, &mut |history, reached| {
                    if history
                        .as_mut()
                        .is_some_and(|history| !delivery.append(history, reached))
                    {
                        delivery.mark_position();
                    }
                });
            if !is_here {
                delivery.notice(NoticeKind::Gone, 0, 0);
            }
            if !body.is_empty() {
                has_advanced |= !is_here || follower.sent != before;
                reply.put_u8(database);
                reply.put_u32_le(body.len() as u32);
                reply.put_slice(&body);
                body.clear();
            }
        }
        (reply.freeze(), has_advanced)
    }
}

/// Returns a watcher with the options of a Redis listener's watch. It only selects and encodes changes, and nothing is sent to its sink.
fn listener() -> Watcher {
    Watcher {
        sink: Sink::Core { core: 0, number: 0 },
        credit_bytes: None,
        database: 0,
        wanted: Wanted::Prefix(Bytes::new()),
        is_routed: false,
        values: false,
        has_edits: true,
        account: Rc::default(),
        cost: Charge::default(),
        in_transit: None,
        shards: Box::default(),
        behind: Vec::new(),
        is_ready: false,
        is_waiting: false,
        relayed: Vec::new(),
        helpers: Vec::new(),
    }
}
