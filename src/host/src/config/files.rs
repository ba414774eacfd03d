//! How the process's open files are divided between the journals and the TCP listeners.

use super::Config;

/// Files that no listener gets, beside a sixteenth of all: for each core's rings and sockets, and for each shard's snapshots.
const FILES_PER_CORE: u64 = 16;
const FILES_PER_SHARD: u64 = 2;

/// Connections that the HTTP listeners keep beyond `http.max_connections`, for health checks and metrics.
const SPARE_CONNECTIONS: u64 = 192;

/// The replicas that a core has once its cluster has grown by itself: two shards a core, with three replicas each.
const REPLICAS_PER_CORE: u64 = 6;

/// The most connections that each listener takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// At most `http.max_connections`.
    pub http: usize,
    /// At most `redis.max_connections`.
    pub redis: usize,
}

impl Config {
    /// The listeners' limits on a node of `cores`, in a process that may have `open_files` files open.
    ///
    /// They get what the journals cannot need. HTTP is sure of a quarter of all files and Redis of a fifth, and either takes what the other
    /// leaves.
    pub fn connection_limits(&self, cores: u16, open_files: u64) -> ConnectionLimits {
        let journal = self.journal_share(cores, open_files).ok();
        let segments = journal
            .filter(|_| self.is_replicated())
            .map_or(0, |share| share.segments as u64);
        let grown = if self.cluster.is_managed() {
            u64::from(cores) * REPLICAS_PER_CORE
        } else {
            0
        };
        let own = u64::from(cores) * (segments + FILES_PER_CORE) + u64::from(self.shards).max(grown) * FILES_PER_SHARD;
        let left = open_files.saturating_sub(own + SPARE_CONNECTIONS + open_files / 16);
        let wanted_redis = self.redis.listen.map_or(0, |_| self.redis.max_connections as u64);
        let http = (self.http.max_connections as u64).min(left.saturating_sub(wanted_redis).max(open_files / 4));
        let for_redis = left.saturating_sub(self.http.listen.map_or(0, |_| http));
        ConnectionLimits {
            http: http as usize,
            redis: (self.redis.max_connections as u64).min(for_redis.max(open_files / 5)) as usize,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_listeners_get_the_files_that_the_journals_leave() {
        let limits = |text: &str, open_files| {
            let text = format!("shards = 16\nredis.listen = '127.0.0.1:1'\n{text}");
            let limits = Config::parse(Path::new("node.toml"), &text)
                .unwrap()
                .connection_limits(2, open_files);
            (limits.http, limits.redis)
        };
        let both = "http.listen = '127.0.0.1:2'";
        assert_eq!(limits(both, 65_536), (4_096, 10_000));
        assert!(matches!(limits(both, 10_240), (2_560, 6_500..7_000)));
        assert!(limits("", 10_240).1 > 9_000);
        assert_eq!(limits(&format!("{both}\nmemory.budget = '1TiB'"), 1_024), (256, 204));
    }
}
