//! Writes whose keys are in several lanes, so that no script can apply them.
//!
//! Once all earlier writes are applied, what such a write reads is fetched, and it becomes ordinary writes: one of its destination, and
//! then perhaps one of its source, which depends on nothing else. The first has the offset before the command's end. If any of its lanes
//! has a marker at or after that, the first has been applied, and what could be read by now does not matter.

use super::listener::Listener;
use super::state::Lane;
use super::writes::{Write, needs_snapshot, refusal};
use crate::Failure;

/// Returns a key's payload and its expiry.
const READ: &str = "return {redis.call('DUMP', KEYS[1]), redis.call('PEXPIRETIME', KEYS[1])}";

/// Runs a command on copies of its keys, and deletes those. `ARGV` has their number, for each its name, payload and expiry, and then the
/// command. Returns the number, the payload and the expiry of the copy that has changed.
const COMPUTE: &str = "
local function state(at) return redis.call('DUMP', ARGV[at]), redis.call('PEXPIRETIME', ARGV[at]) end
local before, result, last = {}, {0, false, 0}, 3 * ARGV[1] + 1
for at = 2, last, 3 do
  if ARGV[at + 1] ~= '' then redis.call('RESTORE', ARGV[at], 0, ARGV[at + 1]) end
  if ARGV[at + 2] + 0 > 0 then redis.call('PEXPIREAT', ARGV[at], ARGV[at + 2]) end
  before[at] = {state(at)}
end
local reply = redis.pcall(unpack(ARGV, last + 1))
for at = 2, last, 3 do
  local payload, expiry = state(at)
  if payload ~= before[at][1] or expiry ~= before[at][2] then result = {(at + 1) / 3, payload, expiry} end
  redis.call('DEL', ARGV[at])
end
return type(reply) == 'table' and reply.err and reply or result";

/// A key in its lane.
pub(super) type Place = (Lane, Vec<u8>);

/// A key's payload unless it is absent, and its expiry if that is positive.
type Stored = (Option<Vec<u8>>, i64);

/// See the module.
#[derive(Debug)]
pub(super) struct Crossing {
    /// Where it ends in the stream.
    pub(super) offset: u64,
    pub(super) name: Vec<u8>,
    /// Its distinct keys.
    pub(super) places: Vec<Place>,
    pub(super) kind: Kind,
}

#[derive(Debug)]
pub(super) enum Kind {
    /// The second key gets the value and the expiry of the first.
    Value { is_move: bool },
    /// An element goes from an end of the first list to an end of the second.
    Element { from_left: bool, to_left: bool },
    /// A command that stores into one of its keys. Each word that is a key comes with its place among those.
    Computed(Vec<(Vec<u8>, Option<usize>)>),
}

impl Crossing {
    /// The offset of the write of its destination.
    pub(super) const fn first_offset(&self) -> u64 {
        self.offset - 1
    }

    /// Reads its keys, and returns the writes of its destination. It blocks.
    pub(super) fn destination_writes(&self, listener: &mut Listener) -> Result<Vec<Write>, Failure> {
        let ((lane, key), to) = (&self.places[0], &self.places[1]);
        let from = (lane.database, &key[..]);
        let missing = || refusal(&self.name, "because the key that it takes from is missing here");
        match &self.kind {
            Kind::Value { .. } => match listener.evaluate::<Stored>(from, READ, &[])? {
                Ok((None, _)) => Err(missing()),
                Ok(stored) => Ok(self.stores(to, stored)),
                Err(reason) => Err(needs_snapshot(
                    &self.name,
                    &format!("its value cannot go to another slot ({reason})"),
                )),
            },
            Kind::Element { from_left, to_left } => {
                let index: &[u8] = if *from_left { b"0" } else { b"-1" };
                let element = listener.evaluate::<Option<Vec<u8>>>(
                    from,
                    "return redis.call('LINDEX', KEYS[1], ARGV[1])",
                    &[index],
                )?;
                let element = element.ok().flatten().ok_or_else(missing)?;
                let push: &[u8] = if *to_left { b"LPUSH" } else { b"RPUSH" };
                Ok(vec![Write::new(to.0, self.first_offset(), &[push, &to.1, &element])])
            }
            Kind::Computed(words) => self.compute(words, listener),
        }
    }

    /// The write of its source, if it has one.
    pub(super) fn source_write(&self) -> Option<Write> {
        let name: &[u8] = match self.kind {
            Kind::Value { is_move: true } => b"DEL",
            Kind::Element { from_left: true, .. } => b"LPOP",
            Kind::Element { from_left: false, .. } => b"RPOP",
            Kind::Value { is_move: false } | Kind::Computed(_) => return None,
        };
        let (lane, key) = &self.places[0];
        Some(Write::new(*lane, self.offset, &[name, key]))
    }

    fn compute(&self, words: &[(Vec<u8>, Option<usize>)], listener: &mut Listener) -> Result<Vec<Write>, Failure> {
        let lane = self.places[0].0;
        let failed = |reason: String| {
            let database = lane.database;
            let advice = format!(
                "In an unsharded database (`generation database set {database} --unsharded`) it needs no copies of its keys"
            );
            refusal(&self.name, &format!("over several slots: {reason}. {advice}"))
        };
        let copy = |place: usize| lane.own_key(&format!("copy:{place}")).into_bytes();
        let mut arguments = vec![self.places.len().to_string().into_bytes()];
        for (place, (lane, key)) in self.places.iter().enumerate() {
            let (payload, expiry): Stored = listener.evaluate((lane.database, key), READ, &[])?.map_err(failed)?;
            arguments.extend([
                copy(place),
                payload.unwrap_or_default(),
                expiry.to_string().into_bytes(),
            ]);
        }
        arguments.extend(
            words
                .iter()
                .map(|(word, place)| place.map_or_else(|| word.clone(), copy)),
        );
        let arguments: Vec<&[u8]> = arguments.iter().map(Vec::as_slice).collect();
        let (number, payload, expiry): (usize, _, _) = listener
            .evaluate((lane.database, &copy(0)), COMPUTE, &arguments)?
            .map_err(failed)?;
        let changed = number.checked_sub(1).and_then(|place| self.places.get(place));
        Ok(changed.map_or_else(Vec::new, |to| self.stores(to, (payload, expiry))))
    }

    /// One block that gives a key this state.
    fn stores(&self, (lane, key): &Place, (payload, expiry): Stored) -> Vec<Write> {
        let offset = self.first_offset();
        let Some(payload) = payload else {
            return vec![Write::new(*lane, offset, &[b"DEL", key])];
        };
        let mut writes = vec![Write::new(
            *lane,
            offset,
            &[b"RESTORE", key, b"0", &payload, b"REPLACE"],
        )];
        if expiry > 0 {
            writes.push(Write::new(
                *lane,
                offset,
                &[b"PEXPIREAT", key, expiry.to_string().as_bytes()],
            ));
            writes[0].offset -= 1;
        }
        writes
    }
}
