//! Clusters of real processes on the real disk, behind real faults: nodes that are killed, wiped and started again, directories that are
//! somebody else's, files with a flipped bit, and disks that are full or fail.

use generation_testkit::{processes, site};

mod access;
mod addresses;
mod affinity;
mod applications;
mod atomic;
mod backups;
mod budgets;
mod cache;
mod carrying;
mod clients;
mod commands;
mod consent;
mod cores;
mod databases;
mod delays;
mod directories;
mod disks;
mod faults;
mod growth;
mod hit_counts;
mod http;
mod indexes;
mod load;
mod membership;
mod memory;
mod monitoring;
mod placement;
mod policies;
mod ranges;
mod recency;
mod redis_clients;
mod reloads;
mod services;
mod settings;
mod shares;
mod snapshots;
mod splits;
mod stops;
mod tags;
mod tunnels;
mod upgrades;
mod zones;
