//! Names in a node's data directory that both the node and its tools use.

/// The directory of the controller's replica, below that of core 0.
pub const CONTROLLER_DIRECTORY: &str = "controller";

/// Where core 0 keeps, below its directory, who belongs to the cluster. A node without it belongs to none.
pub const RECORDS_FILE: &str = "cluster/records";

/// The beginning of the name of a directory, in the node's, that holds nothing of use any more.
pub const REMOVED_CORE_PREFIX: &str = "removed-core-";
