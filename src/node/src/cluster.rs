//! What the nodes decide together: the controller, the agreed format and settings, fitness, leader placement and affinity, and the quiescing of
//! idle groups.

pub(crate) mod affinity;
pub(crate) mod agreement;
pub(crate) mod budgets;
pub(crate) mod controller;
pub(crate) mod databases;
pub(crate) mod fitness;
mod inheritance;
pub(crate) mod leadership;
pub(crate) mod leases;
pub(crate) mod notices;
pub(crate) mod quiescer;
mod quota_groups;
pub(crate) mod splitter;
