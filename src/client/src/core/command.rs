//! Redis commands over the native protocol: their arguments, their replies, and the requests that carry them.

mod argument;
mod convert;
mod error;
mod exchange;
mod value;

pub use self::argument::{Command, ToArg};
pub use self::convert::FromValue;
pub use self::error::CommandError;
pub use self::exchange::{Exchange, Step};
pub use self::value::{ServerError, Value};
