//! The runtime of a node: the only crate with glommio. It gives `generation_node` an `Env` per core, over UDP and io_uring or epoll, and
//! starts the cores, gossip, the listeners and the backup schedule.
//!
//! It knows nothing of keys, shards or frames. Replacing glommio touches this crate alone.

pub mod addresses;
pub mod backend;
mod backups;
pub mod env;
pub mod executors;
pub mod gossip;
pub mod http;
pub mod layout;
mod memory_thread;
pub mod net;
pub mod node;
mod program_pages;
pub mod redis;
