//! Property tests of the whole shard against a plain reference.

mod bulk;
pub(crate) mod cache;
mod model;
mod operations;
pub(crate) mod splits;
