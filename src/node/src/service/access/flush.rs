//! Decides and logs the requests that empty a database: `FLUSHDB`, `FLUSHALL`, and a deletion by the empty prefix.
//!
//! The decision needs only the sender's name, so the leader that runs a script can take it as well as the node that was sent a command.

use std::net::SocketAddr;

use generation_access::Denial;
use generation_env::types::stats::NodeStats;

use super::Access;

/// The address in the log for a client of another node.
pub(in crate::service) const UNKNOWN_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 0);

impl Access {
    /// Checks that no role of an identity is denied flushing. The error is the reason for refusing it, which has been logged.
    #[cold]
    pub(in crate::service) fn check_flush(
        &mut self,
        who: (&str, SocketAddr),
        operation: &str,
        stats: &mut NodeStats,
    ) -> Result<(), String> {
        let Some(role) = self.policy.denying_role(who.0, Denial::Flush) else {
            return Ok(());
        };
        let reason = format!(
            "{} may not empty a database: its role `{role}` is denied `flush`",
            who.0
        );
        self.refused_action(who, operation, &reason, stats);
        Err(reason)
    }

    /// [Checks](Self::check_flush) a flush of one database, or with `None` of all, and logs it.
    pub(in crate::service) fn admit_flush(
        &mut self,
        who: (&str, SocketAddr),
        (operation, database): (&str, Option<u8>),
        stats: &mut NodeStats,
    ) -> Result<(), String> {
        self.check_flush(who, operation, stats)?;
        let detail = database.map_or_else(|| "all databases".to_owned(), |number| format!("database {number}"));
        self.audit.flush(self.now, who, operation, &detail, stats);
        Ok(())
    }
}
