//! An authenticated client's identity, proof and grants. [`super::access`] makes and renews it.

use std::collections::BTreeSet;
use std::rc::Rc;

use generation_access::{Grants, Permission, Serial, TokenHash};
use rustls::pki_types::CertificateDer;

/// A client's watches are remembered exactly up to this count and length.
const EXACT_WATCHES: usize = 32;
const EXACT_BYTES: usize = 256;

/// The keys and prefixes that a client has watched, with their databases. Beyond a few, the prefixes of the grants that allowed them stand
/// in.
#[derive(Debug, Default)]
pub(super) struct Watched(BTreeSet<(u8, Box<[u8]>)>);

impl Watched {
    pub(super) fn add(&mut self, database: u8, start: &[u8], grants: &Grants) {
        let has_room = self.0.len() < EXACT_WATCHES && start.len() <= EXACT_BYTES;
        let is_exact = has_room || self.0.contains(&(database, start.into()));
        let granted = grants
            .in_database(database)
            .allowing(Permission::Watch, start)
            .filter(|_| !is_exact);
        self.0.insert((database, granted.unwrap_or(start).into()));
    }

    pub(super) fn is_allowed(&self, grants: &Grants) -> bool {
        self.0
            .iter()
            .all(|(database, start)| grants.in_database(*database).allows(Permission::Watch, start))
    }
}

/// An authenticated client, and what it may do.
#[derive(Debug)]
pub(crate) struct Principal {
    /// Such as `client/web`.
    pub(super) name: String,
    pub(super) proof: Proof,
    pub(super) expires_ms: Option<u64>,
    pub(super) grants: Rc<Grants>,
    pub(super) watched: Watched,
    /// Why its credentials have ended, once they have.
    pub(super) ended: Option<String>,
}

/// What another core needs to serve an authenticated client. It has no grants: each core has those of its own policy.
#[derive(Debug)]
pub(crate) struct Passport {
    pub(super) name: String,
    pub(super) proof: Proof,
    pub(super) expires_ms: Option<u64>,
}

#[derive(Debug, Clone)]
pub(super) enum Proof {
    Certificate {
        chain: Vec<CertificateDer<'static>>,
        serial: Option<Serial>,
        /// The id, if it is a node's.
        node: Option<u64>,
    },
    Token(TokenHash),
    /// The node's own process.
    Local,
    /// The forwarder or the notifier, whose requests were authorized on another channel.
    Forwarder,
}

impl Principal {
    pub(super) fn new(name: String, proof: Proof, grants: Rc<Grants>) -> Self {
        Self {
            name,
            proof,
            expires_ms: None,
            grants,
            watched: Watched::default(),
            ended: None,
        }
    }

    /// That of a part of the node whose clients were authorized elsewhere.
    pub(super) fn unchecked(name: &str) -> Self {
        let everything = generation_access::Grant::new([Permission::Admin], []);
        let grants = Grants::new(&[everything.expect("invariant: it has no prefix")]);
        Self::new(name.to_owned(), Proof::Forwarder, Rc::new(grants))
    }

    /// Such as `client/web`.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// `None` if its credentials have ended.
    pub(super) fn passport(&self) -> Option<Passport> {
        self.ended.is_none().then(|| Passport {
            name: self.name.clone(),
            proof: self.proof.clone(),
            expires_ms: self.expires_ms,
        })
    }

    /// Whether it is a member of the cluster, or this node's own process.
    pub(super) fn is_node(&self) -> bool {
        self.ended.is_none() && matches!(self.proof, Proof::Local | Proof::Certificate { node: Some(_), .. })
    }

    pub(super) fn serial(&self) -> Option<&Serial> {
        match &self.proof {
            Proof::Certificate { serial, .. } => serial.as_ref(),
            Proof::Token(_) | Proof::Local | Proof::Forwarder => None,
        }
    }
}
