//! Applies a [`Crossing`]: a write whose keys are in several lanes, so that no block can hold it.
//!
//! Once all earlier writes are applied, what such a write reads is fetched, and it becomes ordinary writes: one of its destination, and
//! then perhaps one of its source, which depends on nothing else. The first has the offset before the command's end. If any of its lanes
//! has a marker at or after that, the first has been applied, and what could be read by now does not matter.

use generation_commands::procedure::follower::Routine;

use super::leaders::Leaders;
use super::writes::{Crossing, Kind, Place, SYNTAX_ERROR, Write, lacks_option, needs_snapshot, refusal};
use crate::Failure;

/// A key's payload unless it is absent, and its expiry if that is positive.
type Stored = (Option<Vec<u8>>, i64);

impl Crossing {
    /// The offset of the write of its destination.
    pub(super) const fn first_offset(&self) -> u64 {
        self.offset - 1
    }

    /// Reads its keys, and returns the writes of its destination. It blocks.
    pub(super) fn destination_writes(&self, leaders: &Leaders) -> Result<Vec<Write>, Failure> {
        let from = &self.places[0];
        let to = &self.places[1];
        let missing = || refusal(&self.name, "because the key that it takes from is missing here");
        match &self.kind {
            Kind::Value { .. } => match read(from, leaders)? {
                Ok((None, _)) => Err(missing()),
                Ok(stored) => Ok(self.stores(to, stored)),
                Err(reason) => Err(self.immovable(&reason)),
            },
            Kind::Element { from_left, to_left } => {
                let index: &[u8] = if *from_left { b"0" } else { b"-1" };
                let read = leaders.read(from.0, |block| block.add(&[b"LINDEX", &from.1[..], index]))?;
                let (element,): (Option<Vec<u8>>,) = read.map_err(|reason| self.immovable(&reason))?;
                let element = element.ok_or_else(missing)?;
                let push: &[u8] = if *to_left { b"LPUSH" } else { b"RPUSH" };
                Ok(vec![Write::new(to.0, self.first_offset(), &[push, &to.1, &element])])
            }
            Kind::Computed(words) => self.compute(words, leaders),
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

    fn immovable(&self, reason: &str) -> Failure {
        needs_snapshot(&self.name, &format!("its value cannot go to another slot ({reason})"))
    }

    fn compute(&self, words: &[(Vec<u8>, Option<usize>)], leaders: &Leaders) -> Result<Vec<Write>, Failure> {
        let lane = self.places[0].0;
        let failed = |reason: String| {
            if reason.starts_with(SYNTAX_ERROR) {
                return lacks_option(&self.name);
            }
            let database = lane.database;
            let advice = format!(
                "In an unsharded database (`generation database set {database} --unsharded`) it needs no copies of its keys"
            );
            refusal(&self.name, &format!("over several slots: {reason}. {advice}"))
        };
        let copy = |place: usize| lane.own_key(&format!("copy:{place}")).into_bytes();
        let mut arguments = vec![self.places.len().to_string().into_bytes()];
        for (place, from) in self.places.iter().enumerate() {
            let (payload, expiry) = read(from, leaders)?.map_err(failed)?;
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
        let ((number, payload, expiry),): ((usize, _, _),) = leaders
            .read(lane, |block| block.add_routine(Routine::OnCopies, &arguments))?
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

fn read((lane, key): &Place, leaders: &Leaders) -> Result<Result<Stored, String>, Failure> {
    leaders.read(*lane, |block| {
        block.add(&[b"DUMP", &key[..]]);
        block.add(&[b"PEXPIRETIME", &key[..]]);
    })
}
