//! The three destinations, against a real file system, a real Postgres and a real S3 server.
//!
//! The Postgres tests start their own servers from `/usr/lib/postgresql/*/bin` or the `PATH`. The S3 test is ignored unless asked
//! for: `tests/run s3` runs it.

mod addresses;
mod conformance;
mod directory;
mod postgres;
mod postgres_server;
mod s3;
mod server;
mod shard_file;
mod support;
