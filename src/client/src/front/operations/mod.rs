//! The builders of reads and writes that [`Client`](crate::Client) returns: for one key, several keys, transactions, collections, long
//! values and deletions by prefix.

pub(super) mod collection;
mod long;
pub(super) mod multi;
pub(super) mod ops;
pub(super) mod prefix;
pub(super) mod staging;
pub(super) mod transaction;
mod upload;
