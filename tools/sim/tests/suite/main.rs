//! Tests of whole nodes in the simulator. They are one binary, because each binary compiles and links the node again.

mod affinity;
mod backups;
mod bad_input;
mod bad_peers;
mod beat;
mod broken_links;
mod chains;
mod changes;
mod common;
mod databases;
mod disk;
mod faults;
mod fitness;
mod flushes;
mod follower_reads;
mod forwarding;
mod gossip;
mod histories;
mod idempotency;
mod in_place;
mod large;
mod leaders;
mod links;
mod long_units;
mod managed;
mod mistakes;
mod moving;
mod peers;
mod raft;
mod redis;
mod regressions;
mod relocation;
mod replicated;
mod reserve;
mod rounds;
mod runner;
mod runs;
mod serving;
mod sessions;
mod shares;
mod splits;
mod transactions;
mod unconfirmed;
mod watches;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
