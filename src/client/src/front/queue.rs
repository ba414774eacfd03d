//! A typed job queue on a stream; see [`Queue`].
//!
//! ```no_run
//! # async fn resize(name: &str) {}
//! # async fn example(client: generation_client::Client) -> Result<(), generation_client::queue::QueueError> {
//! use generation_client::cache::Utf8;
//!
//! let images = client.queue::<Utf8>("images");
//! images.send(&"cat.png".to_owned()).await?;
//!
//! let job = images.worker().recv().await?;
//! resize(job.value()).await;
//! job.ack().await?;
//! # Ok(())
//! # }
//! ```

mod delivery;
mod job;
mod offer;
mod owner;
mod prefetch;
mod scripts;
mod search;
mod stream;
mod typed;
mod worker;

pub use self::job::{Job, QueueError};
pub use self::typed::Queue;
pub use self::worker::Worker;
