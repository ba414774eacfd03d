//! The harness against servers that misbehave, and against real nodes.

mod accounting;
mod compare;
mod console;
mod dev;
mod harness;
mod native;
mod percentiles;
mod reconnect;
mod replay;
mod restart;
mod workloads;
