//! What `setup` says of a node's memory. It does not know the hosts' cores, on which that depends.

use bytesize::ByteSize;
use generation_host::config::Config;
use serde_json::{Value, json};

/// The numbers of processors for which sizes are shown, unless `cores` is set.
const USUAL_CORES: [u16; 4] = [2, 4, 8, 16];

struct Size {
    cores: u16,
    limit_bytes: u64,
    budget_bytes: u64,
    /// That the limit is too low for the budget.
    warning: Option<String>,
}

/// The limit and the budget of a node, for its configured cores or for the usual numbers.
pub(super) struct Sizes {
    sizes: Vec<Size>,
    is_budget_derived: bool,
}

impl Sizes {
    pub(super) fn of(mut config: Config, as_redis: bool) -> Self {
        let usual = || USUAL_CORES.map(|processors| config.default_cores(processors)).to_vec();
        let mut all = config.cores.map_or_else(usual, |cores| vec![cores]);
        all.dedup();
        let shards = config.shards;
        let is_budget_derived = config.memory.budget.is_none();
        let size = |cores| {
            config.shards = match shards {
                0 if as_redis => cores,
                0 => config.default_shards(cores),
                _ => shards,
            };
            Size {
                cores,
                limit_bytes: config.memory_bound(cores).total_bytes(),
                budget_bytes: config.budget_bytes(cores),
                warning: config.memory_warning(cores, u64::MAX),
            }
        };
        Self {
            sizes: all.into_iter().map(size).collect(),
            is_budget_derived,
        }
    }

    /// The budget with the most cores, in whole MiB if it follows from the limit.
    pub(super) fn least_budget(&self) -> u64 {
        self.sizes.last().map_or(0, |size| size.budget_bytes)
    }

    /// Why the limit is too low, with the fewest cores for which it is.
    pub(super) fn warning(&self) -> Option<String> {
        let of_size = |size: &Size| Some(format!("with `cores = {}`, {}", size.cores, size.warning.as_ref()?));
        self.sizes.iter().find_map(of_size)
    }

    pub(super) fn json(&self) -> Vec<Value> {
        let json =
            |size: &Size| json!({ "cores": size.cores, "bytes": size.limit_bytes, "budget_bytes": size.budget_bytes });
        self.sizes.iter().map(json).collect()
    }

    pub(super) fn text(&self) -> String {
        let each = |bytes: fn(&Size) -> u64| {
            let each = self.sizes.iter().map(|size| {
                let unit = if size.cores == 1 { "core" } else { "cores" };
                format!(
                    "{} with {} {unit}",
                    ByteSize::b(bytes(size)).display().iec(),
                    size.cores
                )
            });
            each.collect::<Vec<_>>().join(", ")
        };
        if self.is_budget_derived {
            format!("A node's budget for entries is {}.", each(|size| size.budget_bytes))
        } else {
            format!("A node takes at most {}.", each(|size| size.limit_bytes))
        }
    }
}
