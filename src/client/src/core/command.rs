//! Redis commands over the native protocol: their arguments, their replies, and the requests that carry them.

mod argument;
mod convert;
mod error;
mod exchange;
mod reads;
mod streams;
mod value;
mod words;

pub use self::argument::{Command, ToArg};
#[cfg(feature = "_front")]
pub(crate) use self::argument::{EXEC, MULTI, check_for_pipeline, is_one_of};
pub use self::convert::FromValue;
pub use self::error::CommandError;
pub use self::exchange::{Exchange, Step, job};
pub use self::reads::{only_reads, only_reads_keys};
pub use self::streams::StreamEnds;
pub use self::value::{ServerError, Value};
#[cfg(feature = "_front")]
pub(crate) use self::words::{channel_of, name_of, take_head, take_words};
