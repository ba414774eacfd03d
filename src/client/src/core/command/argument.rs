//! A command and its arguments, encoded as they are added.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use super::words::take_word;
use crate::core::error::{Error, Rejected};

/// The commands around a block, in RESP.
#[cfg(feature = "_front")]
pub(crate) const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
#[cfg(feature = "_front")]
pub(crate) const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";

/// The most bytes of a line such as `*3`, which has the length of an array or a string.
const HEAD_BYTES: usize = 23;

/// A type that can be an argument of a command. Numbers are sent as decimal text.
pub trait ToArg {
    /// The bytes of the argument.
    fn to_arg(&self) -> Cow<'_, [u8]>;

    /// Passes those bytes to `take`, which lets an integer do without an allocation.
    #[doc(hidden)]
    fn lend_arg(&self, take: &mut dyn FnMut(&[u8])) {
        take(&self.to_arg());
    }
}

impl<T: ToArg + ?Sized> ToArg for &T {
    fn to_arg(&self) -> Cow<'_, [u8]> {
        (**self).to_arg()
    }

    fn lend_arg(&self, take: &mut dyn FnMut(&[u8])) {
        (**self).lend_arg(take);
    }
}

impl<const N: usize> ToArg for [u8; N] {
    fn to_arg(&self) -> Cow<'_, [u8]> {
        Cow::Borrowed(self)
    }
}

macro_rules! arguments {
    ($this:ident => $bytes:expr; $($kind:ty),+) => {
        $(impl ToArg for $kind {
            fn to_arg(&self) -> Cow<'_, [u8]> {
                let $this = self;
                $bytes
            }
        })+
    };
}

arguments!(bytes => Cow::Borrowed(bytes); [u8], Vec<u8>, Bytes);
arguments!(text => Cow::Borrowed(text.as_bytes()); str, String);
arguments!(number => Cow::Owned(number.to_string().into_bytes()); f32, f64);

macro_rules! integers {
    ($($kind:ty),+) => {
        $(impl ToArg for $kind {
            fn to_arg(&self) -> Cow<'_, [u8]> {
                Cow::Owned(self.to_string().into_bytes())
            }

            fn lend_arg(&self, take: &mut dyn FnMut(&[u8])) {
                take(self.format_into(&mut NumBuffer::new()).as_bytes());
            }
        })+
    };
}

integers!(i8, i16, i32, i64, isize, u8, u16, u32, u64, usize);

/// A Redis command that belongs to no client, for a block or a pipeline.
#[derive(Clone)]
#[must_use]
pub struct Command {
    /// [`HEAD_BYTES`] of room for the head of the array, and then its words as RESP bulk strings.
    words: Vec<u8>,
    count: usize,
    /// Where its first key is in `words`.
    key: Option<Range<usize>>,
}

impl Command {
    /// Begins a command with its name, such as `HSET`. A subcommand is an argument.
    pub fn new(name: impl ToArg) -> Self {
        let mut words = Vec::with_capacity(128);
        words.resize(HEAD_BYTES, 0);
        let count = 0;
        let key = None;
        Self { words, count, key }.arg(name)
    }

    /// Makes a command of its words, of which the second is taken for its key. A wrong guess costs a round trip.
    pub fn of_words(words: impl IntoIterator<Item = impl ToArg>) -> Option<Self> {
        let mut words = words.into_iter();
        let name = Self::new(words.next()?);
        Some(words.fold(name, Self::key))
    }

    /// Adds an argument that is a key. The first one chooses the node and the core.
    pub fn key(mut self, key: impl ToArg) -> Self {
        key.lend_arg(&mut |key| {
            let range = self.push(key);
            self.key.get_or_insert(range);
        });
        self
    }

    /// Adds an argument.
    pub fn arg(mut self, argument: impl ToArg) -> Self {
        argument.lend_arg(&mut |argument| _ = self.push(argument));
        self
    }

    /// Adds several arguments.
    pub fn args(self, arguments: impl IntoIterator<Item = impl ToArg>) -> Self {
        arguments.into_iter().fold(self, Self::arg)
    }

    /// The first argument that was added as a key.
    pub fn first_key(&self) -> Option<&[u8]> {
        Some(&self.words[self.key.clone()?])
    }

    /// Refuses a command that would change the meaning of those after it in a pipeline. They would run without it.
    pub fn check_for_pipeline(&self) -> Result<(), Error> {
        check_for_pipeline(self.name())
    }

    /// Its first word.
    pub(crate) fn name(&self) -> &[u8] {
        take_word(&mut &self.words[HEAD_BYTES..]).unwrap_or_default()
    }

    /// An upper bound of the bytes that [`Command::encode`] appends.
    pub(crate) const fn max_encoded_len(&self) -> usize {
        self.words.len()
    }

    /// Appends it as a RESP array.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.max_encoded_len());
        put_head(out, b'*', self.count);
        out.extend_from_slice(&self.words[HEAD_BYTES..]);
    }

    /// Returns it as a RESP array without copying its words, and its first key.
    #[cfg(feature = "_front")]
    pub(crate) fn encode_in_place(&mut self) -> (&[u8], Option<&[u8]>) {
        let mut digits = NumBuffer::new();
        let mut start = HEAD_BYTES;
        for part in ["\r\n", self.count.format_into(&mut digits), "*"] {
            self.words[start - part.len()..start].copy_from_slice(part.as_bytes());
            start -= part.len();
        }
        (&self.words[start..], self.first_key())
    }

    fn push(&mut self, word: &[u8]) -> Range<usize> {
        self.words.reserve(word.len() + 16);
        put_head(&mut self.words, b'$', word.len());
        let start = self.words.len();
        self.words.extend_from_slice(word);
        self.words.extend_from_slice(b"\r\n");
        self.count += 1;
        start..start + word.len()
    }
}

/// Leaves out the arguments, which may be secret or long.
impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Command")
            .field("words", &self.count)
            .finish_non_exhaustive()
    }
}

/// As [`Command::check_for_pipeline`], for the command of this name.
pub(crate) fn check_for_pipeline(name: &[u8]) -> Result<(), Error> {
    if is_one_of(name, &["multi", "watch", "select", "auth", "hello"]) {
        let message = "a pipeline cannot have MULTI, WATCH, SELECT, AUTH or HELLO: send a block, or use a client of that database";
        return Err(Rejected::InvalidArgument(message.to_owned()).into());
    }
    Ok(())
}

/// Whether a command's name is one of `names`, in any case.
pub(crate) fn is_one_of(name: &[u8], names: &[&str]) -> bool {
    names.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

fn put_head(out: &mut Vec<u8>, kind: u8, len: usize) {
    out.push(kind);
    out.extend_from_slice(len.format_into(&mut NumBuffer::new()).as_bytes());
    out.extend_from_slice(b"\r\n");
}

#[cfg(all(test, feature = "_front"))]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_are_an_array_of_the_words() {
        let mut command = Command::new("X").arg(i64::MIN).key(7_u8).key("").args([0.5; 6]);
        let halves = "$3;0.5;".repeat(6);
        let expected = format!("*10;$1;X;$20;-9223372036854775808;$1;7;$0;;{halves}").replace(';', "\r\n");
        assert_eq!(command.encode_in_place(), (expected.as_bytes(), Some(&b"7"[..])));
        let mut appended = Vec::new();
        command.encode(&mut appended);
        assert_eq!((&appended[..], command.name()), (expected.as_bytes(), &b"X"[..]));
    }
}
