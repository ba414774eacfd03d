//! *Credit* lets the workers of a queue put jobs back into a full database, while producers are refused. It is local to
//! a leader, and is lost when the leader changes. [`super::reserve`] decides when credit is earned and how much room it
//! gives.
//!
//! A worker that takes a job from a nearly full database earns credit in three accounts:
//!
//! - That of its **connection**, for a worker that puts its own job back. No other connection can spend it.
//! - That of its **identity**, for a worker that puts the job back on another connection.
//! - That of the **database**, for writes other than pushes to a queue: a retry that is scheduled in a sorted set, or a
//!   job's result.
//!
//! A producer may have the same identity as the workers. So a connection whose job is refused is *barred* from the
//! other two accounts, until its identity has taken one more job for each refusal. A producer that pushes faster than
//! the workers take thus gets no credit. The bar applies only to jobs: a barred connection may still store a result
//! with the database's credit.

use std::collections::BTreeMap;

use generation_mutants::mutants::{Mutant, active};

use crate::config::DATABASES;

/// Maximum number of accounts of connections in a shard, and separately of identities. At the limit, a new account
/// replaces an arbitrary one.
const MAX_ACCOUNTS: usize = 4_096;

/// Maximum number of outstanding jobs in an account, and of jobs for which a connection is barred.
const MAX_JOBS: u64 = 1_024;

/// The client that sent a unit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Claimant {
    /// Hash of the client's authenticated identity.
    pub identity: u64,
    /// Hash that identifies the client's connection, among those of all identities.
    pub connection: u64,
}

/// The kind of data that a unit adds to a full database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Addition {
    /// A job that is pushed to a list or a stream.
    Push,
    /// A job that is added to a sorted set, as for a retry.
    Schedule,
    /// The result of a job.
    Result,
}

/// The account whose credit pays for an addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payer {
    Connection,
    Identity,
    Database,
}

/// The credit of one connection or identity in one database.
#[derive(Debug, Clone, Copy, Default)]
struct Account {
    /// Number of bytes that may still be put back.
    bytes: u64,
    /// Number of jobs that were taken and not put back.
    jobs: u64,
    /// Number of jobs that were ever taken.
    taken: u64,
    /// For a connection: it is barred until its identity's `taken` reaches this number.
    barred_until: u64,
}

impl Account {
    /// Returns whether the account can pay for one job of this size.
    const fn covers(&self, bytes: u64) -> bool {
        self.jobs > 0 && self.bytes >= bytes
    }

    const fn spend(&mut self, bytes: u64) {
        (self.jobs, self.bytes) = (self.jobs.saturating_sub(1), self.bytes.saturating_sub(bytes));
    }
}

/// Accounts by database and by the hash of a connection or an identity.
#[derive(Debug, Default)]
struct Accounts(BTreeMap<(u8, u64), Account>);

impl Accounts {
    fn get(&self, key: (u8, u64)) -> Account {
        self.0.get(&key).copied().unwrap_or_default()
    }

    /// Returns an account, and creates it if necessary. At the limit, it first drops the next account in key order.
    fn open(&mut self, key: (u8, u64)) -> &mut Account {
        if self.0.len() >= MAX_ACCOUNTS && !self.0.contains_key(&key) {
            let next = self.0.range(key..).chain(&self.0).next().map(|(key, _)| *key);
            next.and_then(|next| self.0.remove(&next));
        }
        self.0.entry(key).or_default()
    }
}

/// All credit accounts of one shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Credits {
    /// Mask of the databases that have accounts.
    databases: u16,
    /// Each database's own credit, in bytes.
    bytes: [u64; DATABASES as usize],
    identities: Accounts,
    connections: Accounts,
}

impl Credits {
    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.databases == 0
    }

    /// Credits `bytes` for one job to all three accounts. No account grows beyond `most_bytes`, unless this one job
    /// earns more.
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

    /// Returns the account that can pay for an addition of `bytes`, if any can.
    pub(super) fn payer(&self, database: u8, claimant: Claimant, addition: Addition, bytes: u64) -> Option<Payer> {
        let own = self.connections.get((database, claimant.connection));
        let identity = self.identities.get((database, claimant.identity));
        let is_barred = own.barred_until > identity.taken && !active(Mutant::ProducerBorrows);
        let shared_bytes = self.bytes[usize::from(database)];
        match addition {
            Addition::Result => (shared_bytes >= bytes).then_some(Payer::Database),
            _ if own.covers(bytes) => Some(Payer::Connection),
            // A worker with a pool of connections may take a job on one connection, and schedule its retry on another.
            Addition::Schedule if own.taken > 0 && own.bytes.max(identity.bytes) >= bytes => Some(Payer::Connection),
            _ if is_barred => None,
            _ if identity.covers(bytes) => Some(Payer::Identity),
            Addition::Schedule => (shared_bytes >= bytes).then_some(Payer::Database),
            Addition::Push => None,
        }
    }

    /// Debits an addition that takes effect. If it fitted the limits without the reserve (`has_fitted`), it is debited
    /// only if it puts back an outstanding job of its own connection.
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

    /// Records a refusal, which bars the connection until its identity has taken one more job.
    pub(super) fn note_refusal(&mut self, database: u8, claimant: Claimant) {
        let taken = self.identities.get((database, claimant.identity)).taken;
        let own = self.connections.open((database, claimant.connection));
        own.barred_until = (own.barred_until.max(taken) + 1).min(taken + MAX_JOBS);
        self.databases |= 1 << database;
    }

    /// Drops all accounts of a database, because it has room again.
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
