//! What the jobs that were taken from a full database allow their takers to put back. It is a leader's soft state.
//!
//! A job earns credit three times: for its connection, for that connection's identity, and for its database. The first is for a worker that
//! puts its own job back, and nobody can take it away. The second is for one that does so on another connection. The third is for
//! what is not pushed to a queue: a retry in a sorted set, or a result.
//!
//! A connection that is refused is *barred* from the credit of others until its identity has taken as many jobs as it had refusals. So a
//! producer that pushes faster than the workers take gets none.

use std::collections::BTreeMap;

use crate::config::DATABASES;
use crate::mutants::{Mutant, active};

/// The accounts of connections, and those of identities, that a shard keeps. A new one replaces any other.
const MAX_ACCOUNTS: usize = 4_096;

/// The most jobs that an account has in hand, and that a connection is barred for.
const MAX_JOBS: u64 = 1_024;

/// Who has sent a unit. Both are hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Claimant {
    /// Its identity.
    pub identity: u64,
    /// Its connection, which is unique among all identities.
    pub connection: u64,
}

/// What a unit adds to a full database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Addition {
    /// A job in a list or a stream.
    Push,
    /// A job in a sorted set.
    Schedule,
    /// The result of a job.
    Result,
}

/// Whose credit pays for an addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payer {
    Connection,
    Identity,
    Database,
}

#[derive(Debug, Clone, Copy, Default)]
struct Account {
    bytes: u64,
    /// The jobs that it has taken and not put back, and all that it has taken.
    jobs: u64,
    taken: u64,
    /// Of a connection: how many jobs its identity must have taken for it not to be barred.
    barred_until: u64,
}

impl Account {
    const fn covers(&self, bytes: u64) -> bool {
        self.jobs > 0 && self.bytes >= bytes
    }

    const fn spend(&mut self, bytes: u64) {
        (self.jobs, self.bytes) = (self.jobs.saturating_sub(1), self.bytes.saturating_sub(bytes));
    }
}

/// By database and hash.
#[derive(Debug, Default)]
struct Accounts(BTreeMap<(u8, u64), Account>);

impl Accounts {
    fn get(&self, key: (u8, u64)) -> Account {
        self.0.get(&key).copied().unwrap_or_default()
    }

    fn open(&mut self, key: (u8, u64)) -> &mut Account {
        if self.0.len() >= MAX_ACCOUNTS && !self.0.contains_key(&key) {
            let next = self.0.range(key..).chain(&self.0).next().map(|(key, _)| *key);
            next.and_then(|next| self.0.remove(&next));
        }
        self.0.entry(key).or_default()
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(in crate::shard) struct Credits {
    /// The databases that have accounts, a bit for each.
    databases: u16,
    bytes: [u64; DATABASES as usize],
    identities: Accounts,
    connections: Accounts,
}

impl Credits {
    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.databases == 0
    }

    /// Credits a job. No account grows beyond `most_bytes`, unless this one job earns more.
    pub(super) fn earn(&mut self, database: u8, claimant: Claimant, bytes: u64, most_bytes: u64) {
        let add = |held: u64| (held + bytes).min(most_bytes.max(bytes).max(held));
        self.databases |= 1 << database;
        self.bytes[usize::from(database)] = add(self.bytes[usize::from(database)]);
        for account in [
            self.identities.open((database, claimant.identity)),
            self.connections.open((database, claimant.connection)),
        ] {
            (account.bytes, account.jobs) = (add(account.bytes), MAX_JOBS.min(account.jobs + 1));
            account.taken += 1;
        }
    }

    /// Whose credit covers an addition of so many bytes, if anybody's does.
    pub(super) fn payer(&self, database: u8, claimant: Claimant, addition: Addition, bytes: u64) -> Option<Payer> {
        let own = self.connections.get((database, claimant.connection));
        let identity = self.identities.get((database, claimant.identity));
        let is_barred = own.barred_until > identity.taken && !active(Mutant::ProducerBorrows);
        let shared_bytes = self.bytes[usize::from(database)];
        match addition {
            Addition::Result => (shared_bytes >= bytes).then_some(Payer::Database),
            _ if own.covers(bytes) => Some(Payer::Connection),
            // A worker's pool of connections may take a job on one, and schedule its retry on another.
            Addition::Schedule if own.taken > 0 && own.bytes.max(identity.bytes) >= bytes => Some(Payer::Connection),
            _ if is_barred => None,
            _ if identity.covers(bytes) => Some(Payer::Identity),
            Addition::Schedule => (shared_bytes >= bytes).then_some(Payer::Database),
            Addition::Push => None,
        }
    }

    /// Debits an addition that stays. One that has fitted its limits only settles a job of its own connection.
    pub(super) fn spend(&mut self, database: u8, claimant: Claimant, addition: Addition, bytes: u64, has_fitted: bool) {
        let own = self.connections.0.get_mut(&(database, claimant.connection));
        if has_fitted && (addition == Addition::Result || own.as_ref().is_none_or(|own| own.jobs == 0)) {
            return;
        }
        if addition != Addition::Result {
            let identity = self.identities.0.get_mut(&(database, claimant.identity));
            own.into_iter().chain(identity).for_each(|account| account.spend(bytes));
        }
        let shared_bytes = &mut self.bytes[usize::from(database)];
        *shared_bytes = shared_bytes.saturating_sub(bytes);
    }

    /// Bars a connection for one more job.
    pub(super) fn note_refusal(&mut self, database: u8, claimant: Claimant) {
        let taken = self.identities.get((database, claimant.identity)).taken;
        let own = self.connections.open((database, claimant.connection));
        own.barred_until = (own.barred_until.max(taken) + 1).min(taken + MAX_JOBS);
        self.databases |= 1 << database;
    }

    /// Forgets a database that has room again.
    pub(super) fn close(&mut self, database: u8) {
        if self.databases >> database & 1 == 1 {
            self.databases &= !(1 << database);
            self.bytes[usize::from(database)] = 0;
            for accounts in [&mut self.identities, &mut self.connections] {
                accounts.0.retain(|(own, _), _| *own != database);
            }
        }
    }
}
