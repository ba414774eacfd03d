//! The cluster as records, and the rules of its controller: who has a replica of what, who leads, and what to change next.
//!
//! The controller is Raft group 0, a group like any shard's whose entries are **records** ([`records`]): one key, one value,
//! changed only by compare-and-swap on the entry's version. Membership is *desired state* in records. A shard's record names the
//! nodes that are to have a replica (its targets), and the shard's own leader drives the actual members there; the
//! [`planner`] on group 0's leader changes nothing but records.
//!
//! Every node keeps a copy of all records, a [`Cluster`], and computes from it alone what must be the same everywhere: routing's
//! [`Cluster::epoch`] and [`leaders`].
//!
//! # What holds
//! - Everything here is a function of its arguments: the same records and the same observations give the same answer on every
//!   node and in every release that shares the format.
//! - **Records are never deleted.** A node that is gone keeps its record, so its id is never another's, and a copy is brought up
//!   to date by "all records with a version above mine" alone.
//! - **Liveness is no record.** It is observed, differently by different nodes, and only an argument.
//!
//! Not here: storing records, asking for them, observing nodes, changing a group's members.

pub mod acceptance;
pub mod admission;
mod allowance;
pub mod cache;
pub mod databases;
pub mod declared;
pub mod departures;
pub mod growth;
mod leaders;
mod load;
pub mod memory;
mod observed;
mod old_formats;
pub mod placement;
pub mod planner;
pub mod preflight;
pub mod records;
pub mod remains;
mod rendezvous;
mod shares;
pub mod splits;
mod step;
pub mod stops;
pub mod survivor;
mod view;
pub mod zones;

pub use leaders::{LeaderChoice, leaders};
pub use load::rate_of;
pub use observed::{GroupSeen, NodeSeen, Observed, ShardReport, Storage};
pub use step::{Draft, Step};
pub use view::{ACCESS_POLICY_KEY, ApplyError, Changed, Cluster, DeltaError, name_key};
