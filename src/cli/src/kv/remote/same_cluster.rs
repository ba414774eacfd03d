//! Refuses a copy whose URL leads back to the cluster of the client configuration.
//!
//! Addresses do not show that, because of host names and proxies. Neither do a cluster's name, its node ids or its directories, which
//! a restored or cloned cluster can share. So the check identifies the running process, at the URL and at each primary that it announces:
//!
//! 1. `INFO server` names the software, and for Generation the node. A node answers it for every valid credential, so a server that
//!    denies it with `NOPERM` is not one.
//! 2. That node's traffic counters are read with the native protocol, then with `INFO stats`, then natively again. They only grow, and
//!    the `INFO` adds to them. So the second reading lies between the other two if, and barring a coincidence only if, it is of the same
//!    process. This needs no permission and writes nothing.
//! 3. If a proxy hides `INFO`, or the cluster's node of that id does not answer, a probe key is written to the cluster, looked for at
//!    the server, and deleted. If that fails too, the copy is refused.

use std::time::Duration;

use generation_client::{Client, NodeStats};
use generation_proto::keyspace::DATABASES;
use tokio::runtime::Handle;

use super::{Address, Link, Role, Server, info_field, refusal};
use crate::{Exit, Failure};

/// The longest wait for a node's counters, after which the probe key decides.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

/// The time to live of a probe key, which an interrupted command leaves behind.
const PROBE_TTL: Duration = Duration::from_mins(5);

/// The traffic counters, by their names in `INFO` and in the native protocol. The first counts the bytes of the `INFO` itself.
const COUNTERS: [(&str, &str); 4] = [
    ("total_net_input_bytes", "node.redis_received_bytes"),
    ("total_net_output_bytes", "node.redis_sent_bytes"),
    ("total_commands_processed", "node.redis_commands"),
    ("total_connections_received", "node.redis_connections_accepted"),
];

impl Server {
    /// Fails if this server, or a primary that it announces, is a node of `client`'s cluster, or if that cannot be ruled out. Returns
    /// whether it has written a probe key.
    pub(crate) async fn require_other_cluster(&self, client: &Client) -> Result<bool, Failure> {
        let check = Check {
            server: self.clone(),
            client: client.clone(),
            runtime: Handle::current(),
        };
        let result = tokio::task::spawn_blocking(move || check.run()).await;
        result.map_err(|error| Failure::new(Exit::Rejected, format!("internal error: {error}")))?
    }
}

/// The cluster of a server, relative to the client's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Same,
    Other,
    /// Undecided, for this reason.
    Unknown(&'static str),
}

/// One reading of [`COUNTERS`].
#[derive(Debug, Clone, Copy)]
struct Traffic([u64; COUNTERS.len()]);

impl Traffic {
    /// Returns `None` also for the zeros that a node reports when it is too busy to gather its counters.
    fn of_info(info: &str) -> Option<Self> {
        Self::read(|(name, _)| info_field(info, name)?.parse().ok()).filter(|traffic| traffic.0[0] > 0)
    }

    fn of_stats(stats: &NodeStats) -> Option<Self> {
        Self::read(|(_, name)| stats.get(name))
    }

    fn read(counter: impl Fn((&str, &str)) -> Option<u64>) -> Option<Self> {
        let values: Option<Vec<u64>> = COUNTERS.into_iter().map(counter).collect();
        values?.try_into().ok().map(Self)
    }

    /// Compares a server's reading with those of a node before and after it.
    fn compare(self, before: Self, after: Self) -> Verdict {
        let is_at_most = |low: Self, high: Self| low.0.iter().zip(high.0).all(|(low, high)| *low <= high);
        if !is_at_most(before, after) {
            Verdict::Unknown("a node of this cluster has restarted")
        } else if before.0[0] < self.0[0] && is_at_most(before, self) && is_at_most(self, after) {
            Verdict::Same
        } else {
            Verdict::Other
        }
    }
}

/// The check of one URL. Its methods block.
struct Check {
    server: Server,
    client: Client,
    runtime: Handle,
}

impl Check {
    fn run(&self) -> Result<bool, Failure> {
        let (_, mut primaries) = self.server.primaries()?;
        primaries.remove(&self.server.address);
        let mut undecided = Vec::new();
        for address in [&self.server.address].into_iter().chain(&primaries) {
            match self.identify(&mut self.server.connect(address, 0)?)? {
                Verdict::Same => return Err(self.same_cluster(address)),
                Verdict::Other => {}
                Verdict::Unknown(reason) => undecided.push((address, reason)),
            }
        }
        for &(address, reason) in &undecided {
            let has_probe = self.probe(address).map_err(|failure| {
                let problem = format!(
                    "cannot tell whether it is a listener of this cluster: {reason}, and the check with a probe key failed: {}\nNothing \
                     was copied. Name a server or another node directly, or copy through a dump file",
                    failure.message
                );
                refusal(failure.exit, address, &problem).with_code("unidentified_server")
            })?;
            if has_probe {
                return Err(self.same_cluster(address));
            }
        }
        Ok(!undecided.is_empty())
    }

    /// Steps 1 and 2.
    fn identify(&self, link: &mut Link) -> Result<Verdict, Failure> {
        const ANONYMOUS: Verdict = Verdict::Unknown("its INFO does not identify it");
        const SILENT: Verdict = Verdict::Unknown("this cluster's node of the same id does not answer");
        let info: String = match link.try_ask(&["INFO", "server"]) {
            Ok(info) => info,
            Err(error) if error.code() == Some("NOPERM") => return Ok(Verdict::Other),
            Err(error) if error.code() == Some("NOAUTH") || error.is_timeout() => {
                return Err(link.failure("INFO", &error));
            }
            // Some proxies close the connection at a command that they lack.
            Err(_) => return Ok(ANONYMOUS),
        };
        if info_field(&info, "server_name") != Some("generation") {
            return Ok(info_field(&info, "run_id").map_or(ANONYMOUS, |_| Verdict::Other));
        }
        let Some(node) = node_of(&info) else {
            return Ok(ANONYMOUS);
        };
        let map = self.runtime.block_on(self.client.map())?;
        if map.nodes.iter().all(|member| member.id != node) {
            return Ok(Verdict::Other);
        }
        let Some(before) = self.traffic(node) else {
            return Ok(SILENT);
        };
        let info: String = link.try_ask(&["INFO", "server", "stats"]).unwrap_or_default();
        // A proxy may send each command to another node.
        let Some(between) = Traffic::of_info(&info).filter(|_| node_of(&info) == Some(node)) else {
            return Ok(ANONYMOUS);
        };
        Ok(self
            .traffic(node)
            .map_or(SILENT, |after| between.compare(before, after)))
    }

    fn traffic(&self, node: u64) -> Option<Traffic> {
        let stats = async { tokio::time::timeout(STATS_TIMEOUT, self.client.stats_of(node)).await };
        Traffic::of_stats(&self.runtime.block_on(stats).ok()?.ok()?)
    }

    /// Step 3: returns whether the server has a key that was just written to the cluster.
    fn probe(&self, address: &Address) -> Result<bool, Failure> {
        // The database that the copy uses at the server, so that the URL's user may read it.
        let database = self.server.database.unwrap_or(self.client.database().into());
        let Some(own) = u8::try_from(database).ok().filter(|number| *number < DATABASES) else {
            // No listener selects it.
            return Ok(false);
        };
        let mut link = self.server.connect(address, database)?;
        let nonce =
            getrandom::u64().map_err(|error| Failure::new(Exit::Rejected, format!("no random numbers: {error}")))?;
        let client = self.client.in_database(own);
        let key = format!("generation:probe:{nonce:016x}");
        self.runtime
            .block_on(client.put(&key, "").ttl(PROBE_TTL).into_future())?;
        let is_found = has_key(&mut link, &key);
        let deleted = self.runtime.block_on(client.delete(&key).into_future())?;
        match is_found? {
            false if !deleted.found => Err(Failure::new(Exit::Unavailable, "the cluster has evicted it")),
            is_found => Ok(is_found),
        }
    }

    fn same_cluster(&self, address: &Address) -> Failure {
        let (direction, end) = match self.server.role {
            Role::Target => ("exported to", "write to"),
            Role::Source => ("imported from or compared with", "read from"),
        };
        let problem = format!(
            "it is a listener of the cluster that the configuration names, and a cluster cannot be {direction} itself. Nothing was \
             changed\nGive the URL of the server to {end}, or the other cluster's --config. To copy between two databases of one \
             cluster, export to a file and import that"
        );
        refusal(Exit::Usage, address, &problem).with_code("same_cluster")
    }
}

fn node_of(info: &str) -> Option<u64> {
    info_field(info, "generation_node")?.parse().ok()
}

fn has_key(link: &mut Link, key: &str) -> Result<bool, Failure> {
    match link.try_ask::<String>(&["TYPE", key]) {
        Ok(kind) if kind != "none" => Ok(true),
        // A database may allow stale reads, but a script reads at the leader. A listener runs scripts for whoever may read the key.
        Ok(_) => Ok(link
            .try_ask(&["EVAL", "return redis.call('EXISTS', KEYS[1])", "1", key])
            .unwrap_or(false)),
        // The primary of the key's slot has its own check.
        Err(error) if error.code() == Some("MOVED") => Ok(false),
        Err(error) => Err(link.failure("TYPE", &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reading_between_the_nodes_own_is_of_that_node() {
        let before = Traffic([100, 500, 7, 2]);
        let after = Traffic([140, 900, 8, 2]);
        assert_eq!(Traffic([140, 500, 8, 2]).compare(before, after), Verdict::Same);
        for other in [[141, 500, 8, 2], [140, 499, 8, 2], [140, 500, 9, 2], [140, 500, 8, 1]] {
            assert_eq!(Traffic(other).compare(before, after), Verdict::Other, "{other:?}");
        }
        // An idle node with the same history has not received the INFO.
        assert_eq!(before.compare(before, before), Verdict::Other);
        let restarted = Traffic([0; 4]);
        assert!(matches!(after.compare(before, restarted), Verdict::Unknown(_)));
    }

    #[test]
    fn missing_counters_and_zeros_are_no_reading() {
        let info = |value: u64| COUNTERS.map(|(name, _)| format!("{name}:{value}\r\n"));
        assert!(Traffic::of_info(&info(1).concat()).is_some());
        assert!(Traffic::of_info(&info(1)[..3].concat()).is_none());
        assert!(Traffic::of_info(&info(0).concat()).is_none());
    }
}
