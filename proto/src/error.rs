//! Decoding errors, and the checks of arguments that all operations share.

use crate::limits::Limits;
use crate::opcode::Opcode;
use crate::status::Status;

/// Why a frame is not a request this node can execute. The connection goes on: the frame's boundaries were sound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The operation is not known.
    #[error(
        "unknown operation {code:#04x}; this node supports minor version {} of the protocol",
        crate::MINOR
    )]
    UnknownOperation {
        /// The frame's code.
        code: u8,
    },
    /// A verb of `Cluster`, `Backup` or `Access` is not known.
    #[error("unknown verb {0}; this node supports minor version {minor} of the protocol", minor = crate::MINOR)]
    UnknownVerb(u8),
    /// The body ends before what it must hold, or goes on after it.
    #[error("the body of {0:?} is {1} bytes long, which does not match its fields")]
    BodyLength(Opcode, usize),
    /// A text is not UTF-8.
    #[error("the client name is not UTF-8")]
    NotUtf8,
    /// A reserved field is not zero.
    #[error("a reserved field of {0:?} is not zero")]
    ReservedField(Opcode),
    /// The options end inside one.
    #[error("the options end inside an option")]
    OptionsCutShort,
    /// An option's value has a wrong length.
    #[error("option {tag:#04x} has an invalid length of {len} bytes")]
    OptionLength {
        /// The option.
        tag: u8,
        /// Its length.
        len: usize,
    },
    /// An option's value is out of range.
    #[error("option {tag:#04x}: {reason}")]
    OptionValue {
        /// The option.
        tag: u8,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// An option is there twice.
    #[error("option {tag:#04x} is given twice")]
    OptionTwice {
        /// The option.
        tag: u8,
    },
    /// Both if-absent and if-version.
    #[error("if-absent and if-version are mutually exclusive")]
    TwoConditions,
    /// An option that may not be ignored is not known.
    #[error("unknown option {tag:#04x}, and it may not be ignored")]
    UnknownOption {
        /// The option.
        tag: u8,
    },
    /// An option does not go with the operation.
    #[error("option {tag:#04x} is not valid for {opcode:?}")]
    OptionNotApplicable {
        /// The operation.
        opcode: Opcode,
        /// The option.
        tag: u8,
    },
    /// The session id that means none.
    #[error("session id 0 is not a session")]
    NoSession,
    /// The numbers of the writes of a request go past what a number can be.
    #[error("the request's session sequence numbers overflow 64 bits")]
    SequenceOverflow,
    /// The keys of a transaction are in several slots.
    #[error(
        "the keys of a transaction must be in one slot: give them the same tag in braces, as in {{user:1}}:name and \
         {{user:1}}:email, so that only the tag decides their slot; or run `generation database set N --unsharded`"
    )]
    CrossSlot,
    /// A step of a transaction cannot be executed as it is.
    #[error("{0}")]
    InvalidStep(&'static str),
    /// The key is empty.
    #[error("the key is empty; keys have 1 to 65535 bytes")]
    EmptyKey,
    /// The key is too long.
    #[error("the key has {len} bytes, more than the limit of {limit}")]
    KeyTooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// The value is too long.
    #[error("the value has {len} bytes, more than the limit of {limit}")]
    ValueTooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// A count, a limit or a length is out of range.
    #[error("{what} is {value}; it must be from {min} to {max}")]
    OutOfRange {
        /// Which.
        what: &'static str,
        /// What it is.
        value: u64,
        /// Smallest legal.
        min: u64,
        /// Largest legal.
        max: u64,
    },
}

impl RequestError {
    /// The status of the reply.
    pub const fn status(&self) -> Status {
        match self {
            Self::UnknownOperation { .. } | Self::UnknownVerb(_) => Status::UnknownOperation,
            Self::UnknownOption { .. } | Self::OptionNotApplicable { .. } => Status::UnsupportedOption,
            Self::KeyTooLarge { .. } => Status::KeyTooLarge,
            Self::ValueTooLarge { .. } => Status::ValueTooLarge,
            Self::EmptyKey
            | Self::OutOfRange { .. }
            | Self::OptionValue { .. }
            | Self::TwoConditions
            | Self::NoSession
            | Self::CrossSlot
            | Self::InvalidStep(_)
            | Self::SequenceOverflow => Status::InvalidArgument,
            _ => Status::Malformed,
        }
    }
}

/// Why a reply, or its body, cannot be read: the node is at fault, and the connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node sent a reply whose {0} cannot be read")]
pub struct ReplyError(pub &'static str);

pub(crate) fn check_key(key: &[u8], limits: &Limits) -> Result<(), RequestError> {
    if key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    if key.len() > limits.max_key_len {
        return Err(RequestError::KeyTooLarge {
            len: key.len(),
            limit: limits.max_key_len,
        });
    }
    Ok(())
}

pub(crate) fn check_value(value: &[u8], limits: &Limits) -> Result<(), RequestError> {
    if value.len() > limits.max_value_len {
        return Err(RequestError::ValueTooLarge {
            len: value.len(),
            limit: limits.max_value_len,
        });
    }
    Ok(())
}

pub(crate) fn in_range(what: &'static str, value: usize, min: usize, max: usize) -> Result<(), RequestError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(RequestError::OutOfRange {
        what,
        value: value as u64,
        min: min as u64,
        max: max as u64,
    })
}
