//! Machines with network namespaces of their own, and a router between them, for the programs `faults` and `soak`.

pub mod machine;
pub mod router;
