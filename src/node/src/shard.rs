//! One shard on this core, standalone or replicated: executing and proposing its log entries, and moving it to another core.

pub(crate) mod allotment;
pub(crate) mod assignment;
pub(crate) mod balancer;
pub(crate) mod beat;
pub(crate) mod bundled;
pub(crate) mod confirmer;
pub(crate) mod entry;
mod evictions;
pub(crate) mod group;
pub(crate) mod local;
mod meter;
pub(crate) mod proposer;
pub(crate) mod redistribution;
pub(crate) mod relocator;
pub(crate) mod standalone;
pub(crate) mod timing;
pub(crate) mod unlogged;
pub(crate) mod upkeep;
pub(crate) mod writer;
