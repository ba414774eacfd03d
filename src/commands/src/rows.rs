//! A reply of any length. Its values are encoded as they come, so that it can be built in slices, and is one allocation.

use bytes::Bytes;
use generation_proto::Limits;

use crate::rope::Insert;
use crate::value::{Error, PAGE, Protocol, Value, put_length};

/// The memory for a command's reply, and for each sequence of elements that it keeps, unless two of the longest values need more.
pub(crate) const ROOM_BYTES: usize = 128 << 20;

/// What encoding a value counts as, in Lua instructions, and the bytes that count as one.
const VALUE_WORK: usize = 6;
const BYTES_PER_WORK: usize = 16;

/// What a command may keep however little memory is free. The node's reserve covers it.
pub const LEAST_ROOM_BYTES: usize = 16 << 20;

/// The copies of a reply or a sequence that may exist at once: its source, itself, and the buffer that it has outgrown.
pub const COPIES: usize = 3;

/// Checks the size of what a command keeps in memory, on a node that had `free_bytes` when it began.
#[inline]
pub fn check_room(len_bytes: usize, limits: Limits, free_bytes: usize) -> Result<(), Error> {
    if len_bytes <= LEAST_ROOM_BYTES {
        return Ok(());
    }
    check_large(len_bytes, 2 * limits.max_txn_len(), free_bytes)
}

#[cold]
fn check_large(len_bytes: usize, least_bytes: usize, free_bytes: usize) -> Result<(), Error> {
    let limit = ROOM_BYTES.max(least_bytes);
    if len_bytes > limit {
        let limit = limit >> 20;
        return Err(format!("ERR the command needs more than {limit} MiB of memory and has changed nothing: take fewer elements at a time, see {PAGE}").into());
    }
    if len_bytes <= least_bytes {
        return Ok(());
    }
    check_copies(len_bytes, free_bytes)
}

/// Checks that the node has memory for the copies of so many bytes.
#[cold]
pub(crate) fn check_copies(len_bytes: usize, free_bytes: usize) -> Result<(), Error> {
    if len_bytes > free_bytes / COPIES {
        let reason = format!(
            "the command needs more than the {free_bytes} bytes that the node has free, and has changed nothing: try again, take less at a time, or raise `memory.limit`"
        );
        return Err(Error::lacks_memory(&reason));
    }
    Ok(())
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Rows {
    out: Vec<u8>,
    /// The long strings that it shares with the store.
    inserts: Vec<Insert>,
    count: usize,
    protocol: Protocol,
    limits: Limits,
    /// The node's free memory when its command began.
    free_bytes: usize,
    /// The bytes of its longest value. One long value may exceed the room.
    longest_bytes: usize,
}

impl Rows {
    pub(crate) const fn new(protocol: Protocol, limits: Limits, free_bytes: usize) -> Self {
        Self {
            out: Vec::new(),
            inserts: Vec::new(),
            count: 0,
            protocol,
            limits,
            free_bytes,
            longest_bytes: 0,
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) const fn len_bytes(&self) -> usize {
        self.out.len()
    }

    /// Adds a value. Returns the work, in Lua instructions.
    pub(crate) fn push(&mut self, value: &Value<'_>) -> Result<usize, Error> {
        self.push_sharing(value, &|_| None)
    }

    /// [`Rows::push`] without a copy of the strings that `share` gives.
    pub(crate) fn push_sharing(
        &mut self,
        value: &Value<'_>,
        share: &impl Fn(&[u8]) -> Option<Bytes>,
    ) -> Result<usize, Error> {
        let before = self.out.len();
        value.encode_sharing(self.protocol, (&mut self.out, &mut self.inserts), share);
        self.count += 1;
        if self.out.len() - before > self.limits.max_txn_len() {
            self.longest_bytes = self.longest_bytes.max(self.out.len() - before);
        }
        check_room(self.out.len() - self.longest_bytes, self.limits, self.free_bytes)?;
        let work = match value {
            // Printing takes the time.
            Value::Double(_) => 4 * VALUE_WORK,
            Value::Array(values) | Value::Map(values) => (1 + values.len()) * VALUE_WORK,
            _ => VALUE_WORK,
        };
        Ok(work + (self.out.len() - before) / BYTES_PER_WORK)
    }

    /// Adds two values, which RESP3 has as an array.
    pub(crate) fn push_pair(&mut self, first: &Value<'_>, second: &Value<'_>) -> Result<usize, Error> {
        self.push_both(first, second, self.protocol == Protocol::Resp3)
    }

    /// Adds a name and a value of a map, which RESP2 has as an array.
    pub(crate) fn push_keyed(&mut self, name: &Value<'_>, value: &Value<'_>) -> Result<usize, Error> {
        self.push_both(name, value, self.protocol == Protocol::Resp2)
    }

    fn push_both(&mut self, first: &Value<'_>, second: &Value<'_>, is_nested: bool) -> Result<usize, Error> {
        if is_nested {
            put_length(&mut self.out, b'*', 2);
        }
        let work = self.push(first)? + self.push(second)?;
        self.count -= usize::from(is_nested);
        Ok(work)
    }

    pub(crate) fn array(self) -> Value<'static> {
        self.finish(b'*', 1)
    }

    pub(crate) fn set(self) -> Value<'static> {
        self.finish(b'~', 1)
    }

    /// Its values are names and values in turn.
    pub(crate) fn map(self) -> Value<'static> {
        self.finish(b'%', 2)
    }

    fn finish(mut self, marker: u8, width: usize) -> Value<'static> {
        let mut head = Vec::new();
        match self.protocol {
            Protocol::Resp2 => put_length(&mut head, b'*', self.count),
            Protocol::Resp3 => put_length(&mut head, marker, self.count / width),
        }
        let len = self.out.len();
        self.out.extend_from_slice(&head);
        self.out.copy_within(..len, head.len());
        self.out[..head.len()].copy_from_slice(&head);
        self.inserts.iter_mut().for_each(|insert| insert.at += head.len());
        Value::of_parts(self.out, self.inserts)
    }
}
