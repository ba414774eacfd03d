//! Any Redis command over the native protocol: collections, scripts, functions, blocking pops and messages.
//!
//! ```no_run
//! # async fn example(client: generation_client::Client) -> Result<(), generation_client::command::CommandError> {
//! let count: i64 = client.command("HINCRBY").key("cart").arg("tea").arg(1).fetch().await?;
//!
//! // Neither lost nor doubled, whichever node fails.
//! let jobs = client.exactly_once();
//! jobs.command("RPUSH").key("jobs").arg("resize 7").run().await?;
//! let job: Option<(String, String)> = jobs.command("BLPOP").key("jobs").arg(30).fetch().await?;
//! # Ok(())
//! # }
//! ```

mod call;
mod execution;
mod pipeline;
mod requests;
mod short;
mod subscription;
mod zone_read;

pub(super) use self::execution::take_until;
pub use self::requests::{Batch, Encoded, Request};
pub(super) use self::subscription::is_transient;
pub use self::subscription::{Event, Message, Subscription};
pub use crate::core::command::{Command, CommandError, FromValue, ServerError, ToArg, Value};
