//! A command and its arguments, encoded as they are added.

use std::borrow::Cow;
use std::fmt;
use std::io::Write as _;
use std::ops::Range;

use bytes::Bytes;

use crate::core::error::{Error, Rejected};

/// A type that can be an argument of a command. Numbers are sent as decimal text.
pub trait ToArg {
    /// The bytes of the argument.
    fn to_arg(&self) -> Cow<'_, [u8]>;
}

impl<T: ToArg + ?Sized> ToArg for &T {
    fn to_arg(&self) -> Cow<'_, [u8]> {
        (**self).to_arg()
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
arguments!(number => Cow::Owned(number.to_string().into_bytes()); i8, i16, i32, i64, isize, u8, u16, u32, u64, usize, f32, f64);

/// A Redis command that belongs to no client, for a block or a pipeline.
#[derive(Clone)]
#[must_use]
pub struct Command {
    /// Its words, as RESP bulk strings.
    words: Vec<u8>,
    count: usize,
    /// Where its first key is in `words`.
    key: Option<Range<usize>>,
}

impl Command {
    /// Begins a command with its name, such as `HSET`. A subcommand is an argument.
    pub fn new(name: impl ToArg) -> Self {
        let words = Vec::with_capacity(128);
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
        let range = self.push(&key.to_arg());
        self.key.get_or_insert(range);
        self
    }

    /// Adds an argument.
    pub fn arg(mut self, argument: impl ToArg) -> Self {
        self.push(&argument.to_arg());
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
        if self.is_one_of("multi watch select auth hello") {
            let message = "a pipeline cannot have MULTI, WATCH, SELECT, AUTH or HELLO: send a block, or use a client of that database";
            return Err(Rejected::InvalidArgument(message.to_owned()).into());
        }
        Ok(())
    }

    /// Whether its name is one of these words.
    pub(crate) fn is_one_of(&self, names: &str) -> bool {
        let own = self
            .words
            .split(|byte| *byte == b'\n')
            .nth(1)
            .unwrap_or_default()
            .trim_ascii_end();
        names.split(' ').any(|name| own.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Appends it as a RESP array.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.words.len() + 16);
        put_head(out, '*', self.count);
        out.extend_from_slice(&self.words);
    }

    fn push(&mut self, word: &[u8]) -> Range<usize> {
        self.words.reserve(word.len() + 16);
        put_head(&mut self.words, '$', word.len());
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

fn put_head(out: &mut Vec<u8>, kind: char, len: usize) {
    write!(out, "{kind}{len}\r\n").expect("invariant: a vector takes any bytes");
}
