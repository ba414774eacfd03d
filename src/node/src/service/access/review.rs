//! Checks connected clients again when the policy or the members change, when credentials expire, and when an authority is removed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use generation_env::types::stats::NodeStats;
use generation_proto::close_code;

use super::{Access, NO_POLICY_YET, Proof};
use crate::service::clients::{ClientId, Clients, Frontend};
use crate::service::principal::{Passport, Principal, Watched};

/// Different certificate chains that are verified in one tick. Each takes a signature check or more.
const VERIFIED_PER_TICK: usize = 256;

/// Progress in verifying the clients' certificates after an authority was removed.
#[derive(Debug, Default)]
pub(super) struct Reverification {
    /// The removals that `pending` accounts for.
    removals: u64,
    pending: Vec<ClientId>,
}

impl Access {
    /// The periodic work.
    pub(in crate::service) fn tick(&mut self, clients: &mut Clients, stats: &mut NodeStats) {
        self.follow_file();
        self.is_review_due |= self.next_expiry_ms <= self.now_ms;
        self.review(clients, stats);
        self.reverify(clients, stats);
        self.audit.tick(self.now);
    }

    /// Whether certificates wait for later ticks to be verified again.
    pub(in crate::service) const fn is_reverifying(&self) -> bool {
        !self.reverification.pending.is_empty()
    }

    /// Renews every client's grants if anything has changed, and closes those that have lost their credentials or a watch.
    pub(in crate::service) fn review(&mut self, clients: &mut Clients, stats: &mut NodeStats) {
        if !std::mem::take(&mut self.is_review_due) {
            return;
        }
        self.next_expiry_ms = u64::MAX;
        for id in clients.ids() {
            let principal = clients.get_mut(id).map(|client| &mut client.principal);
            let Some(principal) = principal.filter(|principal| principal.ended.is_none()) else {
                continue;
            };
            match self.renew(principal) {
                Err(reason) => self.end(clients, id, reason, stats),
                Ok(()) if principal.watched.is_allowed(&principal.grants) => {}
                Ok(()) => {
                    // Its other requests are still allowed, and so is connecting again.
                    principal.watched = Watched::default();
                    if self.is_withheld(principal) {
                        clients.close(id, close_code::UNAUTHORIZED, NO_POLICY_YET);
                        continue;
                    }
                    let reason = format!("{} may no longer watch keys that it was watching", principal.name);
                    self.close(clients, id, &reason, stats);
                }
            }
        }
    }

    /// Connects a Redis client that another core has authenticated, if its credentials are valid by this core's policy.
    pub(in crate::service) fn adopt(
        &mut self,
        passport: &Passport,
        remote: SocketAddr,
        clients: &mut Clients,
    ) -> Result<ClientId, String> {
        let mut principal = Principal::new(
            passport.name.clone(),
            passport.proof.clone(),
            Rc::clone(&self.no_grants),
        );
        principal.expires_ms = passport.expires_ms;
        self.renew(&mut principal)?;
        clients.accounts.follow(&self.policy);
        let client = clients.connect(Frontend::Redis, principal, remote);
        // Its last core may not have got to it.
        if self.reverification.removals > 0 {
            self.reverification.pending.push(client);
        }
        Ok(client)
    }

    fn reverify(&mut self, clients: &mut Clients, stats: &mut NodeStats) {
        let Some(check) = &self.config.certificates else { return };
        let removals = check.removals();
        if std::mem::replace(&mut self.reverification.removals, removals) != removals {
            self.reverification.pending = clients.ids();
        }
        let mut verdicts = BTreeMap::new();
        let mut failed = Vec::new();
        while verdicts.len() < VERIFIED_PER_TICK
            && let Some(id) = self.reverification.pending.pop()
        {
            if let Some(Proof::Certificate { chain, .. }) = clients.get(id).map(|client| &client.principal.proof) {
                let bytes: Vec<&[u8]> = chain.iter().map(AsRef::as_ref).collect();
                let verdict = verdicts.entry(bytes).or_insert_with(|| check.verify(chain));
                failed.extend(verdict.clone().err().map(|reason| (id, reason)));
            }
        }
        for (id, reason) in failed {
            self.end(clients, id, reason, stats);
        }
    }

    fn end(&mut self, clients: &mut Clients, id: ClientId, reason: String, stats: &mut NodeStats) {
        self.close(clients, id, &reason, stats);
        if let Some(client) = clients.get_mut(id) {
            client.principal.grants = Rc::clone(&self.no_grants);
            client.principal.ended = Some(reason);
        }
    }

    fn close(&mut self, clients: &mut Clients, id: ClientId, reason: &str, stats: &mut NodeStats) {
        let Some(client) = clients.get(id) else { return };
        stats.connections_revoked += 1;
        let who = (client.principal.name.as_str(), client.remote);
        self.audit.refusal(self.now, who, "disconnect", reason, stats);
        clients.close(id, close_code::UNAUTHORIZED, reason);
    }
}
