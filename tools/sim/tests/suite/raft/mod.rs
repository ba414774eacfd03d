//! Replication over the simulator: openraft's suites on its executor and disk, power cuts under the journal, resumed watches
//! and sustained load.

mod resumed_watches;
mod suites;
mod sustained;
