//! Replaces peer connections after a certificate was renewed, without losing a call.
//!
//! A connection is judged by the certificates that it was made with, so it would be cut when they expire or their authority is removed.
//! The node with the new certificate therefore *retires* its connections and dials again, and its peers retire theirs when they see that
//! certificate. A retired connection carries new messages until its successor is greeted, and is closed once it is quiet.
//!
//! A [relayed](super::relay) connection is replaced by a direct one in the same way.

use std::time::{Duration, Instant};

use generation_proto::close_code;
use generation_quic::{ConnectionKey, Driver};

use super::connector::{Connector, Retired};
use crate::lane::{BULK, PROMPT};

/// For how long a retired connection must have been unused.
const QUIET: Duration = Duration::from_secs(1);

/// After this, one that has a successor is closed even if it is in use.
const LIMIT: Duration = Duration::from_mins(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// The renewals of this node's certificate that have been acted on.
    seen: u64,
    /// Connections with this node's old certificate. Each is retired once it is greeted.
    outdated: Vec<ConnectionKey>,
}

impl Renewal {
    /// The periodic work. `renewals` counts the changes of this node's certificate.
    pub(super) fn follow_renewals(
        &mut self,
        connector: &mut Connector,
        now: Instant,
        driver: &mut Driver,
        renewals: u64,
    ) {
        if std::mem::replace(&mut self.seen, renewals) != renewals {
            self.outdated = connector
                .connections
                .iter()
                .map(|(_, connection)| connection.key)
                .collect();
        }
        for key in std::mem::take(&mut self.outdated) {
            connector.now = now;
            match connector
                .connections
                .index_of(key)
                .map(|index| connector.connections[index].greeted)
            {
                Some(true) => connector.retire(key),
                Some(false) => self.outdated.push(key),
                None => {}
            }
        }
        for mut retired in std::mem::take(&mut connector.retired) {
            connector.now = now;
            let Some(index) = connector.connections.index_of(retired.key) else {
                continue;
            };
            let connection = &connector.connections[index];
            let is_quiet = connection.last_used.max(retired.at) + QUIET <= now
                && connection.incoming + connection.waiting(PROMPT) + connection.waiting(BULK) == 0
                && !connector.calls.any_on(retired.key);
            if !connector.has_successor(retired.link) {
                retired.at = now;
                if !connector.awaits_repair(retired.link) {
                    // Does nothing if the link has a dial in progress, or rests after a failure.
                    connector.dial(driver, retired.link);
                }
            } else if is_quiet || retired.at + LIMIT <= now {
                connector.close(driver, retired.key, close_code::NONE, "replaced by another connection");
                continue;
            }
            connector.retired.push(retired);
        }
    }
}

impl Connector {
    /// Retires the connections of a link on which the peer showed another certificate than on `newest`.
    pub(super) fn retire_outdated(&mut self, driver: &mut Driver, link: usize, newest: ConnectionKey) {
        for key in [self.links[link].dialled, self.links[link].accepted]
            .into_iter()
            .flatten()
        {
            let is_greeted = self
                .connections
                .index_of(key)
                .is_some_and(|index| self.connections[index].greeted);
            if is_greeted && driver.peer_certificates(key) != driver.peer_certificates(newest) {
                self.retire(key);
            }
        }
    }

    /// The retired connection that a link still sends on, if there is one.
    pub(super) fn stand_in(&self, link: usize) -> Option<ConnectionKey> {
        let mut newest_first = self.retired.iter().rev();
        let retired =
            newest_first.find(|retired| retired.link == link && self.connections.index_of(retired.key).is_some())?;
        (!self.has_successor(link)).then_some(retired.key)
    }

    pub(super) fn has_successor(&self, link: usize) -> bool {
        let keys = [self.links[link].dialled, self.links[link].accepted]
            .into_iter()
            .flatten();
        keys.filter_map(|key| self.connections.index_of(key))
            .any(|index| self.connections[index].greeted)
    }

    /// Takes a connection from its link, which then dials a successor.
    pub(super) fn retire(&mut self, key: ConnectionKey) {
        let Some(link) = self
            .connections
            .index_of(key)
            .and_then(|index| self.connections[index].link)
        else {
            return;
        };
        let own = &mut self.links[link];
        let is_key = |held: &mut ConnectionKey| *held == key;
        if own
            .dialled
            .take_if(is_key)
            .or_else(|| own.accepted.take_if(is_key))
            .is_some()
        {
            self.retired.push(Retired {
                key,
                link,
                at: self.now,
            });
        }
    }
}
