//! A command that blocks: it is attempted, and if it finds nothing its client waits to be woken, and attempts it again.
//!
//! Each attempt is an ordinary command that does not block, so it is executed exactly once. Between attempts nothing is in flight, which
//! is why a client that has gone away takes nothing. Of keys in several slots, those of the first slot that has an element are attempted.
//!
//! A first attempt that is still on its way when its client leaves could take an element that is pushed afterwards. So a *probe* goes
//! first: the same command in a block that runs only while its keys are absent. It finds the command's errors and takes nothing, and the
//! attempt follows only if a key is there and the client still is. The slots of a command are probed together, and a leader reports a key
//! at once, without a round trip to its followers. A slot that most likely has an element is not probed: the one whose leader has woken the
//! client, or the one whose backlog its connection works off ([`Streak`]).
//!
//! Not here: the order in which clients are woken. The shards' leaders keep that, and a [`Wait`] tells them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use generation_commands::procedure::program::{Guard, Unit};
use generation_mutants::{Mutant, active};
use generation_proto::command::Outcome;

use super::pipeline::{Entry, Pipeline};
use super::queries;
use super::requests::{Wait, WaitedKey};
use super::shared::Shared;
use crate::collections::stream::read::Reading;
use crate::collections::waiting::Blocking;
use crate::command::{Command, Kind};
use crate::parser::{Args, OwnedArgs};
use crate::plan::Place;
use crate::scheduler::ConnectionId;
use crate::value::{Error, PAGE, Value};

/// Keys of one command that blocks, and their bytes.
const MAX_KEYS: usize = 1_024;
const MAX_KEY_BYTES: usize = 256 << 10;

/// The copies of a waiter's keys that its core holds: its arguments, and what the leaders are told.
const COPIES: usize = 2;

/// How many blocking commands of a connection in a row were served without waiting.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Streak {
    count: u8,
    /// The slot that served the last one.
    slot: u16,
}

impl Streak {
    /// The slot in which the next one most likely finds an element that is there already, so that a probe would only slow it down.
    fn backlog(self) -> Option<u16> {
        (self.count >= 2).then_some(self.slot)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    /// It asks for the last id of the stream at this argument, for which it was given `$`.
    Resolving(usize),
    /// It probes these places of its plan. If all are empty, it attempts the next one.
    Probing(Range<usize>),
    Attempting(usize),
    Waiting,
}

/// Whether a client that is woken may be given an element. A native client is asked first, since it may have stopped waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consent {
    Always,
    Once,
    Lacking,
}

/// Why a client is to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wake {
    /// One of its conditions holds.
    Ready {
        /// The shard whose leader says so.
        shard: u16,
    },
    /// No leader would wake it.
    Stranded,
    /// A leader has no room for it.
    OverLimit,
}

#[derive(Debug)]
pub(super) struct Blocked {
    /// Its connection in the lower half, and a serial number.
    waiter: u64,
    command: Command,
    blocking: Blocking,
    database: u8,
    deadline: Option<Instant>,
    plan: Plan,
    streak: Streak,
    phase: Phase,
    /// The places whose requests are in the pipeline.
    asked: Range<usize>,
    /// The first reply of its phase that is not that of an empty probe, with its place.
    decisive: Option<(usize, Vec<u8>)>,
    wake: Option<Wake>,
    has_waited: bool,
    consent: Consent,
}

/// The attempts of a command under one placement of its database.
#[derive(Debug)]
struct Plan {
    /// The database's slot, if it is unsharded.
    home: Option<u16>,
    /// The command for each run of keys of one slot.
    attempts: Vec<(u16, OwnedArgs)>,
    /// The whole command, if there are several.
    whole: Option<OwnedArgs>,
}

impl Plan {
    fn new(
        (command, blocking): (Command, Blocking),
        args: Args<'_>,
        database: u8,
        shared: &Shared,
    ) -> Result<Self, Error> {
        let keys: Vec<_> = command.keys(args).collect();
        if keys.len() > MAX_KEYS || keys.iter().map(|key| key.len()).sum::<usize>() > MAX_KEY_BYTES {
            return Err(format!(
                "ERR a client may block on {MAX_KEYS} keys of {MAX_KEY_BYTES} bytes together, see {PAGE}"
            )
            .into());
        }
        if keys.iter().any(|key| key.is_empty()) {
            return Err(Error::new(
                "ERR a client cannot block on the empty key: it is always absent",
            ));
        }
        let placement = &shared.context.routing.placement;
        let slot = |key: &[u8]| placement.slot_of(database, key);
        let runs: Vec<_> = keys.chunk_by(|key, next| slot(key) == slot(next)).collect();
        let attempts = runs.iter().map(|run| {
            let count = run.len().to_string();
            let (before, after) = match blocking {
                _ if runs.len() == 1 => return Ok((slot(run[0]), args.iter().collect())),
                Blocking::Pop(_) if shared.config.spans_slots() => (vec![args.at(0)], 1 + keys.len()),
                Blocking::PopMany(_) if shared.config.spans_slots() => {
                    (vec![args.at(0), args.at(1), count.as_bytes()], 3 + keys.len())
                }
                _ => return Err(Error::CROSS_SLOT),
            };
            let words = before.into_iter().chain(run.iter().copied()).chain(args.from(after));
            Ok((slot(run[0]), words.collect()))
        });
        Ok(Self {
            home: placement.home(database),
            attempts: attempts.collect::<Result<_, _>>()?,
            whole: (runs.len() > 1).then(|| args.iter().collect()),
        })
    }

    /// The phase that leads to an attempt in the first slot that `is_likely`, or else in the first of all.
    fn search(&self, is_likely: impl Fn(u16) -> bool) -> Phase {
        match self.attempts.iter().position(|(slot, _)| is_likely(*slot)) {
            None | Some(0) => Phase::Attempting(0),
            Some(place) => Phase::Probing(0..place),
        }
    }

    fn whole(&self) -> Args<'_> {
        self.whole.as_ref().unwrap_or(&self.attempts[0].1).args()
    }
}

/// The connection of a waiter.
pub(super) const fn connection_of(waiter: u64) -> ConnectionId {
    waiter as u32 as usize
}

impl Blocked {
    /// The caller has checked the keys, of which there is at least one.
    pub(super) fn new(
        (command, blocking): (Command, Blocking),
        args: Args<'_>,
        (connection, database, streak): (ConnectionId, u8, Streak),
        timeout: Option<Duration>,
        shared: &mut Shared,
    ) -> Result<Box<Self>, Error> {
        let plan = Plan::new((command, blocking), args, database, shared)?;
        let mut blocked = Box::new(Self {
            waiter: shared.draw_name() << 32 | connection as u64,
            command,
            blocking,
            database,
            deadline: timeout.and_then(|timeout| shared.now.checked_add(timeout)),
            plan,
            streak,
            phase: Phase::Waiting,
            asked: 0..0,
            decisive: None,
            wake: None,
            has_waited: false,
            consent: Consent::Always,
        });
        let takes = command.spec().kind != Kind::Read;
        blocked.phase = match streak.backlog() {
            _ if !takes => blocked.first_phase(),
            Some(backlog) => blocked.plan.search(|slot| slot == backlog),
            None => Phase::Probing(0..blocked.plan.attempts.len()),
        };
        Ok(blocked)
    }

    /// Makes it a native client's, whose first attempt needs no probe. If it has `waited` elsewhere, it goes on waiting instead.
    pub(super) fn ask_before_attempts(&mut self, waited: Duration, shared: &mut Shared) {
        self.deadline = self
            .deadline
            .map(|deadline| deadline.checked_sub(waited).unwrap_or(shared.now));
        self.phase = self.first_phase();
        if self.command.spec().kind != Kind::Read && !active(Mutant::WaitTakesElement) {
            self.consent = Consent::Once;
            if !waited.is_zero() {
                self.found_nothing(Phase::Waiting, self.plan.attempts.len(), shared);
            }
        }
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) const fn allow_attempt(&mut self) {
        self.consent = Consent::Once;
    }

    /// What its native client is told.
    pub(super) const fn outcome(&self) -> Outcome {
        match (&self.phase, self.consent, self.wake) {
            (Phase::Waiting, Consent::Lacking, Some(_)) => Outcome::Ready,
            (Phase::Waiting, Consent::Lacking | Consent::Always, _) => Outcome::Waiting,
            _ => Outcome::More,
        }
    }

    /// The memory that it holds, in bytes.
    pub(super) fn size(&self) -> usize {
        let attempts = self.plan.attempts.iter().map(|(_, args)| COPIES * args.size());
        attempts.chain(self.plan.whole.as_ref().map(OwnedArgs::size)).sum()
    }

    pub(super) fn wake(&mut self, waiter: u64, wake: Wake) {
        if waiter == self.waiter {
            self.wake = Some(wake);
        }
    }

    /// Whether nothing is in flight for it.
    pub(super) fn is_waiting(&self) -> bool {
        self.asked.is_empty()
    }

    /// Takes the replies that the pipeline has, and adds the next requests. Returns whether the command's reply is in its output.
    /// No further request is made for a client that `is_gone`, unless its command only reads and has not waited.
    pub(super) fn advance(&mut self, pipeline: &mut Pipeline, is_gone: bool, shared: &mut Shared) -> bool {
        let reply = loop {
            match self.phase {
                Phase::Waiting if is_gone => return false,
                Phase::Waiting => match self.wake.take_if(|_| self.consent != Consent::Lacking) {
                    Some(Wake::OverLimit) => {
                        break Error::new("ERR too many clients are blocked on keys of this shard").into();
                    }
                    Some(wake) => {
                        if let Err(error) = self.follow_placement(shared) {
                            break error.into();
                        }
                        let shard_of = |slot| shared.scheduler.shard_of(slot);
                        self.phase = self.plan.search(|slot| wake == Wake::Ready { shard: shard_of(slot) });
                    }
                    None if self.is_late(shared) => break Value::NilArray,
                    None => return false,
                },
                _ if !self.asked.is_empty() => {
                    pipeline.flush(|_, reply| self.note(reply));
                    if !self.asked.is_empty() {
                        return false;
                    }
                    if let Some(reply) = self.conclude(shared) {
                        break Value::Encoded(reply.into());
                    }
                }
                Phase::Attempting(_) if is_gone && self.command.spec().kind != Kind::Read => return false,
                _ => {
                    if let Err(error) = self.ask(pipeline, shared) {
                        break error.into();
                    }
                }
            }
        };
        reply.encode(pipeline.protocol, &mut pipeline.output);
        true
    }

    /// Tells the leaders that it waits no more. Returns its connection's streak.
    pub(super) fn leave(&self, shared: &mut Shared) -> Streak {
        if self.has_waited {
            shared.counters.blocked -= 1;
            shared.waits.push(self.wait(Vec::new()));
            self.timer().map(|timer| shared.timers.remove(&timer));
        }
        match self.phase {
            _ if self.has_waited => Streak::default(),
            Phase::Attempting(place) => Streak {
                count: self.streak.count.saturating_add(1),
                slot: self.plan.attempts[place].0,
            },
            _ => Streak::default(),
        }
    }

    /// Plans its attempts again if its keys have got other slots.
    fn follow_placement(&mut self, shared: &Shared) -> Result<(), Error> {
        if shared.context.routing.placement.home(self.database) != self.plan.home {
            self.plan = Plan::new((self.command, self.blocking), self.plan.whole(), self.database, shared)?;
        }
        Ok(())
    }

    fn first_phase(&self) -> Phase {
        let args = self.plan.attempts[0].1.args();
        let reading = (self.blocking == Blocking::Streams)
            .then(|| Reading::new(args).ok())
            .flatten();
        let mut keys = reading
            .iter()
            .filter(|reading| reading.reader.is_none())
            .flat_map(|reading| {
                reading
                    .keys
                    .clone()
                    .filter(|key| args.at(key + reading.keys.len()) == b"$")
            });
        keys.next().map_or(Phase::Attempting(0), Phase::Resolving)
    }

    /// Adds the requests of its phase to the pipeline: all, or none.
    fn ask(&mut self, pipeline: &mut Pipeline, shared: &mut Shared) -> Result<(), Error> {
        let places = match &self.phase {
            Phase::Probing(places) => places.clone(),
            Phase::Attempting(place) => *place..place + 1,
            Phase::Resolving(_) | Phase::Waiting => 0..1,
        };
        let entries = places.clone().map(|place| self.request(place, pipeline, shared));
        for entry in entries.collect::<Result<Vec<_>, _>>()? {
            pipeline.push(entry);
        }
        self.asked = places;
        Ok(())
    }

    fn request(&self, place: usize, pipeline: &Pipeline, shared: &mut Shared) -> Result<Entry, Error> {
        let (slot, args) = &self.plan.attempts[place];
        let target = Place::new(*slot, self.database);
        if let Phase::Probing(_) = self.phase {
            let awaited = self
                .command
                .keys(args.args())
                .zip(self.blocking.conditions(args.args()));
            let absent = awaited.map(|(key, _)| (key, 0));
            let mut unit = Unit::guarded_block(self.database, self.database, absent, Guard::Probe);
            unit.add_command(self.command, args.args());
            if unit.len_bytes() > Unit::MAX_WHOLE_BYTES {
                let limit = Unit::MAX_WHOLE_BYTES;
                return Err(format!("ERR the arguments of a command that blocks may have {limit} bytes").into());
            }
            return Ok(Entry::of_procedure(unit, target));
        }
        let Phase::Resolving(key) = self.phase else {
            return Ok(queries::entry(
                self.command,
                args.args(),
                target,
                pipeline.protocol,
                shared,
            ));
        };
        let last: OwnedArgs = [b"xrevrange", args.args().at(key), b"+", b"-", b"count", b"1"]
            .into_iter()
            .collect();
        Ok(queries::entry(
            Command::XrevRange,
            last.args(),
            target,
            pipeline.protocol,
            shared,
        ))
    }

    /// Takes the reply to the first of its requests.
    fn note(&mut self, reply: &[u8]) {
        let is_empty = matches!(self.phase, Phase::Probing(_)) && reply.strip_prefix(b"*1\r\n").is_some_and(is_nil);
        if let Some(place) = self.asked.next().filter(|_| !is_empty) {
            self.decisive.get_or_insert_with(|| (place, reply.to_vec()));
        }
    }

    /// Goes on after the requests of its phase. Returns the command's reply, if they have brought it.
    fn conclude(&mut self, shared: &mut Shared) -> Option<Vec<u8>> {
        let Some((place, reply)) = self.decisive.take() else {
            self.found_nothing(Phase::Attempting(self.asked.end), self.asked.end, shared);
            return None;
        };
        match self.phase {
            Phase::Resolving(key) if reply.starts_with(b"*") => {
                // Whatever is added later has a higher id than the last entry that is there.
                let id = reply
                    .split(|byte| *byte == b'\n')
                    .nth(3)
                    .map_or(&b"0"[..], <[u8]>::trim_ascii_end);
                let args = self.plan.attempts[0].1.args();
                let at = key + self.command.keys(args).count();
                self.plan.attempts[0].1 = args
                    .iter()
                    .enumerate()
                    .map(|(place, own)| if place == at { id } else { own })
                    .collect();
                self.phase = self.first_phase();
            }
            // The block did not run.
            Phase::Probing(_) if is_nil(&reply) => self.phase = Phase::Attempting(place),
            Phase::Probing(_) => return Some(reply.strip_prefix(b"*1\r\n").unwrap_or(&reply).to_vec()),
            Phase::Attempting(_) if is_nil(&reply) => {
                self.found_nothing(Phase::Probing(place + 1..self.plan.attempts.len()), place + 1, shared);
            }
            _ => return Some(reply),
        }
        None
    }

    /// Goes on with the `next` phase after so many places were `empty`, or waits if those are all.
    fn found_nothing(&mut self, next: Phase, empty: usize, shared: &mut Shared) {
        let is_last = empty == self.plan.attempts.len();
        self.phase = if is_last { Phase::Waiting } else { next };
        if self.is_late(shared) {
            self.wake = None;
        } else if is_last {
            self.begin_waiting(shared);
        }
    }

    fn begin_waiting(&mut self, shared: &mut Shared) {
        if self.consent == Consent::Once {
            self.consent = Consent::Lacking;
        }
        let keys = self.plan.attempts.iter().flat_map(|(slot, args)| {
            let conditions = self
                .command
                .keys(args.args())
                .zip(self.blocking.conditions(args.args()));
            conditions.map(|(key, condition)| WaitedKey {
                slot: *slot,
                key: key.to_vec(),
                condition,
            })
        });
        shared.waits.push(self.wait(keys.collect()));
        // A leader looks at the keys again when it gets this, so an earlier wake-up is not needed.
        self.wake = None;
        if !std::mem::replace(&mut self.has_waited, true) {
            shared.counters.blocked += 1;
            shared.timers.extend(self.timer());
        }
    }

    const fn wait(&self, keys: Vec<WaitedKey>) -> Wait {
        Wait {
            waiter: self.waiter,
            database: self.database,
            keys,
        }
    }

    fn timer(&self) -> Option<(Instant, ConnectionId)> {
        Some((self.deadline?, connection_of(self.waiter)))
    }

    fn is_late(&self, shared: &Shared) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= shared.now)
    }
}

pub(super) fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// Takes a connection whose wait has timed out.
pub(super) fn take_due(timers: &mut BTreeSet<(Instant, ConnectionId)>, now: Instant) -> Option<ConnectionId> {
    timers.first().filter(|(deadline, _)| *deadline <= now)?;
    timers.pop_first().map(|(_, connection)| connection)
}
