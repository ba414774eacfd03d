//! Redis commands from native clients: the one public program of `Job`, and the body of its reply.
//!
//! The requests that carry one command, block or pipeline and fetch its reply are an *exchange*. Most have one request. `PROTOCOL.md`
//! has the rules.

use std::time::Duration;

use crate::error::ReplyError;
use crate::frame::Frame;
use crate::opcode::Opcode;

/// How long a node holds a request whose command is running, and one whose command waits for an element or a message.
pub const RUNNING_HOLD: Duration = Duration::from_millis(400);
/// See [`RUNNING_HOLD`].
pub const WAITING_HOLD: Duration = Duration::from_secs(5);

/// The most bytes of commands in one request, and of replies in one reply.
pub const PIECE_BYTES: usize = 256 << 10;

/// The first byte of the program.
const MARK: u8 = 1;

/// Where the program begins in the body of `Job`.
const PROGRAM_AT: usize = 8;

/// What a request does to its exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verb {
    /// Opens it with the first piece of its commands.
    Begin = 0,
    /// Asks for more of the reply. After [`Outcome::Next`] it has the next piece.
    Continue = 1,
    /// After [`Outcome::Ready`]: lets a blocking command take an element.
    Take = 2,
    /// Ends it.
    Cancel = 3,
}

/// The program of a `Job` that belongs to an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program<'a> {
    /// What it does.
    pub verb: Verb,
    /// A set of the flags below.
    pub flags: u8,
    /// Names the exchange on its connection.
    pub exchange: u64,
    /// The part of a blocking command's timeout that earlier exchanges have used, in milliseconds.
    pub waited_ms: u32,
    /// A piece of the commands, which are RESP arrays of bulk strings.
    pub bytes: &'a [u8],
}

impl<'a> Program<'a> {
    /// More pieces follow.
    pub const UNFINISHED: u8 = 1;
    /// An earlier exchange may have executed the commands.
    pub const REPEATED: u8 = 2;
    /// There may be several commands, each with a reply.
    pub const PIPELINE: u8 = 4;
    /// Replies are in RESP2 instead of RESP3.
    pub const RESP2: u8 = 8;

    /// Whether it has a flag.
    pub const fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Appends it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(15 + self.bytes.len());
        out.extend([MARK, self.verb as u8, self.flags]);
        out.extend(self.exchange.to_le_bytes());
        out.extend(self.waited_ms.to_le_bytes());
        out.extend_from_slice(self.bytes);
    }

    /// Reads it, unless it is cut short or has an unknown verb or flag.
    pub fn decode(program: &'a [u8]) -> Option<Self> {
        let [MARK, verb, flags @ ..16, rest @ ..] = program else {
            return None;
        };
        let (exchange, rest) = rest.split_first_chunk()?;
        let (waited_ms, bytes) = rest.split_first_chunk()?;
        Some(Self {
            verb: *[Verb::Begin, Verb::Continue, Verb::Take, Verb::Cancel].get(usize::from(*verb))?,
            flags: *flags,
            exchange: u64::from_le_bytes(*exchange),
            waited_ms: u32::from_le_bytes(*waited_ms),
            bytes,
        })
    }
}

/// Whether the program of a `Job` is a [`Program`].
#[inline]
pub fn is_program(program: &[u8]) -> bool {
    program.first() == Some(&MARK)
}

/// Whether a request that has not been decoded has a [`Program`].
#[inline]
pub fn is_in(frame: &Frame) -> bool {
    frame.opcode == Opcode::Job.code() && frame.payload.get(usize::from(frame.options_len) + PROGRAM_AT) == Some(&MARK)
}

/// The first byte of a reply's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The rest of the reply follows, and the exchange has ended.
    Done = 0,
    /// A part of the reply follows, which may be empty.
    More = 1,
    /// The same, and the node takes the next piece of the commands.
    Next = 2,
    /// A blocking command has found nothing, and takes nothing until [`Verb::Take`].
    Waiting = 3,
    /// It may find something.
    Ready = 4,
    /// A part of a subscription's messages follows, which may be empty.
    Listening = 5,
    /// Nothing was executed, because a write in a session is for another slot. That follows as a u16.
    OtherSlot = 6,
    /// This exchange has executed nothing, because its number is used up. A repetition gets that number's result.
    Used = 7,
    /// Nothing was or will be executed under the number of a repetition.
    Void = 8,
    /// The result of the exchange that was repeated cannot be found out. The reason follows.
    Unknown = 9,
    /// There is no such exchange any more, and this request has had no effect.
    Gone = 10,
}

impl Outcome {
    /// All of them, in the order of their codes.
    pub const ALL: &'static [Self] = &[
        Self::Done,
        Self::More,
        Self::Next,
        Self::Waiting,
        Self::Ready,
        Self::Listening,
        Self::OtherSlot,
        Self::Used,
        Self::Void,
        Self::Unknown,
        Self::Gone,
    ];

    /// Splits the body of a reply.
    pub fn decode(body: &[u8]) -> Result<(Self, &[u8]), ReplyError> {
        let split = body.split_first();
        split
            .and_then(|(code, rest)| Some((*Self::ALL.get(usize::from(*code))?, rest)))
            .ok_or(ReplyError("outcome of a command"))
    }
}
