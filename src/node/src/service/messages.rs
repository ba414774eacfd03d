//! Access control and rate limits for what a Redis client does without a request of its own: joining a batch,
//! publishing, subscribing, and closing connections.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use generation_access::Permission;
use generation_env::types::mesh::Spent;
use generation_proto::keyspace::databases_in;
use generation_redis::{NO_POLICY_YET, Sender};

use super::Service;
use super::access::Caller;
use super::clients::{ClientId, Frontend};
use super::principal::Principal;

impl Service {
    /// Adds the client that follows changes for keyspace notifications and client-side caching. Their clients are authorized one by one.
    pub(crate) fn connect_notifier(&mut self) -> ClientId {
        let remote = (std::net::Ipv4Addr::UNSPECIFIED, 0).into();
        self.clients
            .connect(Frontend::Redis, Principal::unchecked("notifier"), remote)
    }

    /// Adds the client that ends an interrupted move of a key. The move's own client was authorized.
    pub(crate) fn connect_recovery(&mut self) -> ClientId {
        let remote = (std::net::Ipv4Addr::UNSPECIFIED, 0).into();
        self.clients
            .connect(Frontend::Recovery, Principal::unchecked("recovery"), remote)
    }

    /// The keys that are on their way out of the shards which this core leads.
    pub(crate) fn departures(&mut self) -> Vec<generation_engine::Departure> {
        let departures = self.shards.active().into_iter().filter_map(|shard| {
            let member = self.shards.member_mut(shard);
            let departure = member.with(|state| state.moves().departure.clone())??;
            member.leading_term().map(|_| *departure)
        });
        departures.collect()
    }

    /// The databases in which a client may watch every key or channel that begins with `start`, a bit for each.
    pub(crate) fn may_watch(&self, client: ClientId, start: &[u8]) -> u16 {
        let Some(client) = self.clients.get(client) else {
            return 0;
        };
        let grants = &client.principal.grants;
        let allowed =
            databases_in(u16::MAX).filter(|database| grants.in_database(*database).allows(Permission::Watch, start));
        allowed.fold(0, |all, database| all | 1 << database)
    }

    /// Whether a client may turn on keyspace events.
    pub(crate) fn may_add_events(&self, client: ClientId) -> bool {
        let client = self.clients.get(client);
        client.is_some_and(|client| super::access::may_add_events(&client.principal))
    }

    /// The prefixes that a client may watch, each with its databases.
    pub(crate) fn watchable(&self, client: ClientId) -> Vec<(u16, Vec<u8>)> {
        let Some(client) = self.clients.get(client) else {
            return Vec::new();
        };
        let mut prefixes = BTreeMap::<&[u8], u16>::new();
        for database in databases_in(u16::MAX) {
            for prefix in client
                .principal
                .grants
                .in_database(database)
                .prefixes(Permission::Watch)
            {
                *prefixes.entry(prefix).or_default() |= 1 << database;
            }
        }
        prefixes
            .into_iter()
            .map(|(prefix, databases)| (databases, prefix.to_vec()))
            .collect()
    }

    /// Describes a client whose commands on a database may join batches. One with a rate limit pays request by request.
    pub(crate) fn sender(&self, client: ClientId, database: u8) -> Option<Sender> {
        let client = self.clients.get(client)?;
        (client.principal.ended.is_none() && !client.account.allowance.is_limited()).then(|| Sender {
            identity: Rc::as_ptr(&client.account).addr(),
            is_restricted: !client.principal.grants.in_database(database).is_unrestricted(),
            is_sticky: client.is_sticky,
            connection: Caller::connection_at(client.remote),
        })
    }

    /// Whether a client has no grants only until this node has the cluster's policy.
    pub(crate) fn awaits_policy(&self, client: ClientId) -> bool {
        let client = self.clients.get(client);
        client.is_some_and(|client| self.access.is_withheld(&client.principal))
    }

    /// Whether a client may read a key.
    pub(crate) fn may_read(&self, client: ClientId, database: u8, key: &[u8]) -> bool {
        let client = self.clients.get(client);
        client.is_some_and(|client| {
            client
                .principal
                .grants
                .in_database(database)
                .allows(Permission::Read, key)
        })
    }

    /// [`Service::may_watch`] among `databases`. The client is closed when it loses any of them.
    pub(crate) fn begin_watching(&mut self, client: ClientId, databases: u16, start: &[u8]) -> u16 {
        let allowed = self.may_watch(client, start) & databases;
        if let Some(principal) = self.clients.get_mut(client).map(|client| &mut client.principal) {
            for database in databases_in(allowed) {
                principal.watched.add(database, start, &principal.grants);
            }
        }
        allowed
    }

    /// Whether a client's limits let it publish `len` bytes now, which are then counted. The error is the reason for refusing it.
    pub(crate) fn admit_message(
        &mut self,
        client: ClientId,
        (database, channel): (u8, &[u8]),
        len: usize,
        now: Instant,
    ) -> Result<bool, String> {
        let may_write = |principal: &Principal| {
            principal
                .grants
                .in_database(database)
                .allows(Permission::Write, channel)
        };
        let Some(found) = self.clients.get(client).filter(|found| may_write(&found.principal)) else {
            return Err(self.refuse_action(client, "Publish", &super::access::publishing(database, channel)));
        };
        let allowance = &found.account.allowance;
        if allowance.is_limited() {
            if !allowance.wait(now).is_zero() {
                self.counters.stats.requests_delayed += 1;
                return Ok(false);
            }
            let bytes = len as u64;
            allowance.spend(Spent { operations: 1, bytes });
        }
        Ok(true)
    }

    /// Audits that a client may not do something, and returns the reason.
    pub(crate) fn refuse_action(&mut self, client: ClientId, operation: &str, action: &str) -> String {
        let Some(client) = self.clients.get(client) else {
            return "the connection is closed".to_owned();
        };
        if self.access.is_withheld(&client.principal) {
            return NO_POLICY_YET.to_owned();
        }
        let reason = format!("{} may not {action}", client.principal.name);
        let who = (client.principal.name(), client.remote);
        self.access
            .refused_action(who, operation, &reason, &mut self.counters.stats);
        reason
    }

    /// Decides and logs a client's flush of one database, or with `None` of all. The error is the reason for refusing it.
    pub(crate) fn admit_flush(
        &mut self,
        client: ClientId,
        operation: &str,
        database: Option<u8>,
    ) -> Result<(), String> {
        let client = self.clients.get(client).ok_or("the connection is closed")?;
        if self.access.is_withheld(&client.principal) {
            return Err(NO_POLICY_YET.to_owned());
        }
        let who = (client.principal.name(), client.remote);
        let may_write = |number| {
            client
                .principal
                .grants
                .in_database(number)
                .allows(Permission::Write, &[])
        };
        if !databases_in(database.map_or(u16::MAX, |number| 1 << number)).any(may_write) {
            // Its deletions will be refused, and logged as that.
            return Ok(());
        }
        self.access
            .admit_flush(who, (operation, database), &mut self.counters.stats)
    }

    /// Decides whether a client may change the libraries of functions. The error is the reason for refusing it.
    pub(crate) fn admit_library_change(&mut self, client: ClientId) -> Result<(), String> {
        let found = self.clients.get(client);
        if found.is_some_and(|found| super::access::may_change_libraries(&found.principal).is_ok()) {
            return Ok(());
        }
        let action = "change the libraries of functions: that needs `read` and `write` on every key of every database";
        Err(self.refuse_action(client, "Libraries", action))
    }

    /// The bytes of the entries in this core's replicas, by database.
    pub(crate) fn used_bytes(&mut self) -> generation_redis::UsedBytes {
        let mut sums = generation_redis::UsedBytes::default();
        for member in self.shards.members_mut() {
            member.with(|shard| {
                for (database, sum) in (0..).zip(&mut sums) {
                    *sum += shard.database_stats(database).used_bytes;
                }
            });
        }
        sums
    }

    /// The numbers of libraries and of functions, if this core has a replica of their shard. That is the first one,
    /// because a shard that is split keeps its lower slots.
    pub(crate) fn count_libraries(&mut self) -> Option<[u64; 2]> {
        let first = self.shards.members_mut().first_mut()?;
        first.with(|shard| generation_commands::libraries::count(shard.catalog().bytes()))
    }

    /// Audits an administrator's command.
    pub(crate) fn audit_action(&mut self, client: ClientId, operation: &str) {
        if let Some(client) = self.clients.get(client) {
            let who = (client.principal.name(), client.remote);
            self.access.audit_action(who, operation, &mut self.counters.stats);
        }
    }
}
