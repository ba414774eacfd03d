//! The connections to the cores of nodes: requests and replies on one [`connection`], its pacing and its watches, the health of each node,
//! and the [`manager`] that opens, shares and replaces connections.
//!
//! Nothing here chooses the node for a request, or repeats a request.

pub(super) mod answer;
pub(super) mod connection;
pub(super) mod health;
pub(super) mod mailbox;
pub(super) mod manager;
pub(super) mod pacer;
pub(super) mod renewal;
pub(super) mod seed_routes;
mod watch_table;
