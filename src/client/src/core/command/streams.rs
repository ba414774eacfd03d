//! Replaces `$` in a blocking `XREAD` by the id that it stands for when the command begins.
//!
//! A node reads `$` as the end of the stream at that moment. A command that goes on waiting at another node would skip the entries that
//! were added in between.

use super::argument::Command;
use super::value::{ServerError, Value};
use super::words::{name_of, take_words};

/// A blocking `XREAD` that has `$` among its ids.
#[derive(Debug)]
pub struct StreamEnds<'c> {
    words: Vec<&'c [u8]>,
    /// The position of each `$`, with its stream.
    ends: Vec<(usize, &'c [u8])>,
}

impl<'c> StreamEnds<'c> {
    /// `None` for any other commands in RESP, and for an `XREAD` that a node will refuse.
    pub fn of(mut commands: &'c [u8]) -> Option<Self> {
        if !name_of(commands).eq_ignore_ascii_case(b"xread") {
            return None;
        }
        let words = take_words(&mut commands).filter(|_| commands.is_empty())?;
        // Each option has one value.
        let option = |name: &[u8]| {
            (1..words.len())
                .step_by(2)
                .find(|at| words[*at].eq_ignore_ascii_case(name))
        };
        let block = option(b"block")?;
        let streams = option(b"streams")?;
        let count = (words.len() - streams - 1) / 2;
        let ids = (words.len() - count..words.len()).filter(|at| words[*at] == b"$");
        let ends: Vec<_> = ids.map(|at| (at, words[at - count])).collect();
        (block < streams && streams + 1 + 2 * count == words.len() && !ends.is_empty()).then_some(Self { words, ends })
    }

    /// The first stream whose end is asked for.
    pub fn key(&self) -> &'c [u8] {
        self.ends[0].1
    }

    /// The command, or for several streams the block, that reads their last entries.
    pub fn lookup(&self) -> Vec<u8> {
        let last = |(_, key): &(usize, &[u8])| Command::new("XREVRANGE").key(key).args(["+", "-", "COUNT", "1"]);
        let around = |name| (self.ends.len() > 1).then(|| Command::new(name));
        let mut bytes = Vec::new();
        for command in around("MULTI")
            .into_iter()
            .chain(self.ends.iter().map(last))
            .chain(around("EXEC"))
        {
            command.encode(&mut bytes);
        }
        bytes
    }

    /// The `XREAD` with ids, from the reply to [`StreamEnds::lookup`], or else the error in that reply.
    pub fn resolve(&self, reply: &Value) -> Result<Vec<u8>, ServerError> {
        if let Some(error) = reply.first_error() {
            return Err(error.clone());
        }
        let mut words = self.words.clone();
        for (n, (at, _)) in self.ends.iter().enumerate() {
            let entries = if self.ends.len() > 1 {
                item(reply, n)
            } else {
                Some(reply)
            };
            // Whatever is added later has a higher id than the last entry that is there.
            words[*at] = match entries.and_then(|entries| item(item(entries, 0)?, 0)) {
                Some(Value::Bytes(id)) => id,
                _ => b"0",
            };
        }
        let mut bytes = Vec::new();
        Command::new(words[0]).args(&words[1..]).encode(&mut bytes);
        Ok(bytes)
    }
}

fn item(array: &Value, n: usize) -> Option<&Value> {
    match array {
        Value::Array(items) => items.get(n),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(line: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        Command::of_words(line.split(' ')).unwrap().encode(&mut bytes);
        bytes
    }

    fn resolved(line: &str, reply: &str) -> Result<Vec<u8>, ServerError> {
        let reply = Value::decode(reply.replace(';', "\r\n").as_bytes()).unwrap();
        StreamEnds::of(&encoded(line)).unwrap().resolve(&reply)
    }

    #[test]
    fn only_the_ids_of_a_blocking_read_are_replaced() {
        assert_eq!(
            resolved("xread block 0 streams $ $", "*1;*2;+7-1;*0;"),
            Ok(encoded("xread block 0 streams $ 7-1"))
        );
        assert_eq!(
            resolved("XREAD COUNT 2 BLOCK 9 STREAMS a b c $ 5 $", "*2;*0;*1;*2;+8-0;*0;"),
            Ok(encoded("XREAD COUNT 2 BLOCK 9 STREAMS a b c 0 5 8-0"))
        );
        assert_eq!(
            resolved("XREAD BLOCK 0 STREAMS a b $ $", "*2;*0;-WRONGTYPE x;")
                .unwrap_err()
                .code(),
            "WRONGTYPE"
        );
        for other in [
            "XREAD STREAMS a $",
            "XREAD STREAMS a block $ $",
            "XREAD BLOCK 0 STREAMS $ 1",
            "XREAD BLOCK 0 STREAMS a b $",
            "GET $",
        ] {
            assert!(StreamEnds::of(&encoded(other)).is_none(), "{other}");
        }
    }
}
