//! Options and types that the request builders share.

use std::pin::Pin;

use generation_proto::RequestOptions;

pub(crate) use crate::core::transaction::whole_ms as ttl_ms;

/// The boxed future of an awaited request. Calling `send` instead avoids the allocation.
pub(crate) type Sending<'c, T> = Pin<Box<dyn Future<Output = T> + Send + 'c>>;

/// The options of a request that only names its database.
pub(crate) fn in_database(database: u8) -> RequestOptions {
    RequestOptions {
        database,
        ..RequestOptions::default()
    }
}

/// Options every request has.
macro_rules! common_options {
    () => {
        /// The timeout of this request, including its retries.
        pub const fn timeout(mut self, timeout: Duration) -> Self {
            self.timeout = Some(timeout);
            self
        }
    };
}

/// Options every read has.
macro_rules! read_options {
    () => {
        /// The consistency level of the read.
        pub fn consistency(mut self, consistency: Consistency) -> Self {
            self.consistency = Some(consistency);
            self
        }

        /// The read sees every write that was acknowledged to any client before it began. This is the default, unless the client sets
        /// another.
        pub fn linearizable(self) -> Self {
            self.consistency(Consistency::Linearizable)
        }

        /// The read sees a state at least as recent as `token`.
        pub fn session(self, token: SessionToken) -> Self {
            self.consistency(Consistency::Session(token))
        }

        /// The read sees this client's own writes, and nothing older than the client has already seen.
        pub fn read_your_writes(self) -> Self {
            self.consistency(Consistency::ReadYourWrites)
        }

        /// The read may see a state up to `max_age` old, from any replica.
        pub fn stale(self, max_age: Duration) -> Self {
            self.consistency(Consistency::Stale(max_age))
        }
    };
}

/// The option of plain reads.
macro_rules! miss_option {
    () => {
        /// In a cache, the read fails with `no_quorum` where it would be a [failure miss](crate::GetReply::is_failure_miss).
        pub const fn no_failure_miss(mut self) -> Self {
            self.takes_failure_miss = false;
            self
        }
    };
}

/// The option of requests that can name a numbered database.
macro_rules! database_option {
    () => {
        /// The database of the keys, from 0 to 15, instead of [the client's](crate::Client::in_database).
        pub const fn database(mut self, database: u8) -> Self {
            self.database = database;
            self
        }
    };
}

pub(crate) use {common_options, database_option, miss_option, read_options};
