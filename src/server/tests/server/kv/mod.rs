//! `generation kv` against a real node: every command, every exit code, files in and out. All through processes and pipes, as a
//! shell would.

mod as_redis;
mod commands;
mod configuration;
mod dumps;
mod files;
mod follow;
mod follow_equality;
mod follow_lifecycle;
mod full_restores;
mod holdings;
mod losses;
mod mistakes;
mod node;
mod redis;
mod same_cluster;
mod shared_server;
mod valkey;
