//! One node and its command line. They are one binary, because each binary links the server again.

mod backends;
mod certs;
mod connection_string;
mod env;
mod kv;
mod log;
mod node;
mod raft;
mod secrets;
mod setup;
mod version;
