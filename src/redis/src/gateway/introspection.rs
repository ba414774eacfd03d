//! What a core reports about its own clients and commands.

pub(super) mod clients;
pub(super) mod fill;
pub(super) mod monitor;
pub(super) mod slot_stats;
