//! How much of a machine's CPU time and memory is in use, by any process.

use generation_bench::system::{allowed_cpus, available_memory_bytes};
use serde::{Deserialize, Serialize};

/// A reading of a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// Clock ticks since the machine's start, of the CPUs that the run may use.
    pub(crate) ticks: u64,
    /// Those in which they had nothing to run.
    pub(crate) idle_ticks: u64,
    pub(crate) available_bytes: u64,
}

impl Usage {
    pub(super) fn read() -> Self {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        Self::parse(&stat, &allowed_cpus(), available_memory_bytes())
    }

    fn parse(stat: &str, cpus: &[usize], available_bytes: u64) -> Self {
        let mut usage = Self {
            available_bytes,
            ..Self::default()
        };
        for (cpu, ticks) in stat
            .lines()
            .filter_map(|line| line.strip_prefix("cpu")?.split_once(' '))
        {
            if cpu.parse().is_ok_and(|cpu| cpus.contains(&cpu)) {
                // They are user, nice, system, idle, iowait, irq, softirq and steal.
                let ticks = ticks.split(' ').take(8).filter_map(|ticks| ticks.parse::<u64>().ok());
                usage.idle_ticks += ticks.clone().skip(3).take(2).sum::<u64>();
                usage.ticks += ticks.sum::<u64>();
            }
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cpus_of_the_run_count() {
        let stat = "cpu  9 9 9 9 9 9 9 9 0 0\ncpu0 9 9 9 9 9 9 9 9 0 0\ncpu1 50 1 20 7 3 0 4 15 40 0\nintr 5\n";
        let usage = Usage::parse(stat, &[1], 0);
        assert_eq!((usage.ticks, usage.idle_ticks), (100, 10));
    }
}
