//! Why a policy does or does not allow something.

use serde::Serialize;

use crate::changes::list;
use crate::{BOOTSTRAP, Grant, Grants, Kind, Permission, Policy, Serial};

/// May this identity do this?
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// Such as `client/web`.
    pub identity: &'a str,
    /// The serial number of its certificate, if that is known.
    pub serial: Option<&'a Serial>,
    /// What it wants.
    pub permission: Permission,
    /// The key, or the prefix of a scan or a watch.
    pub key: &'a [u8],
    /// The time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

/// The answer to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The verdict.
    pub allowed: bool,
    /// The grants that allow it. Otherwise what forbids it, or what the identity has instead.
    pub reasons: Vec<String>,
}

impl Policy {
    /// Answers as a node would for database 0.
    pub fn explain(&self, question: &Question<'_>) -> Explanation {
        self.explain_in(0, question)
    }

    /// Answers as a node would for a database below [`crate::DATABASES`].
    pub fn explain_in(&self, database: u8, question: &Question<'_>) -> Explanation {
        let &Question {
            identity,
            permission,
            key,
            ..
        } = question;
        if let Some(reason) = self.obstacle(question) {
            return Explanation {
                allowed: false,
                reasons: vec![reason],
            };
        }
        let entitlement = self.entitlement(identity);
        let allowed = Grants::new(&self.grants(&entitlement))
            .in_database(database)
            .allows(permission, key);
        let is_relevant = |grant: &&Grant| {
            !allowed || (grant.gives(permission) && grant.covers(database) && key.starts_with(grant.prefix()))
        };
        let mut reasons = Vec::new();
        if !allowed {
            let key = key.escape_ascii();
            let place = if database == 0 {
                String::new()
            } else {
                format!(" in database {database}")
            };
            reasons.push(match question.key {
                [] if permission.takes_prefix() => {
                    format!("no grant of {identity} allows {permission} on every key{place}")
                }
                _ if permission.takes_prefix() => {
                    format!("no grant of {identity} allows {permission} on \"{key}\"{place}")
                }
                _ => format!("no grant of {identity} allows {permission}"),
            });
        }
        if let Some(grant) = entitlement.built_in.iter().find(is_relevant) {
            reasons.push(match Kind::of(identity) {
                Some(Kind::Node) => format!("a node that is a member of the cluster has {grant}"),
                _ => format!("{BOOTSTRAP} has {grant} at the nodes whose configuration defines it"),
            });
        }
        for role in &entitlement.roles {
            let bindings = self.bindings_of(identity).filter(|(_, roles)| roles.contains(role));
            let source = match Kind::of(identity) {
                Some(Kind::Token) => format!("of {identity}"),
                _ => format!("bound to {}", list(bindings.map(|(subject, _)| subject), " and ")),
            };
            let grants = self.roles.get(role).into_iter().flatten().filter(is_relevant);
            reasons.extend(grants.map(|grant| format!("role `{role}`, {source}, grants {grant}")));
        }
        if entitlement.roles.is_empty() && entitlement.built_in.is_none() {
            reasons.push(format!("{identity} has no role"));
        }
        Explanation { allowed, reasons }
    }

    /// Why the identity cannot even connect.
    fn obstacle(&self, question: &Question<'_>) -> Option<String> {
        let identity = question.identity;
        self.revocation(identity, question.serial).or_else(|| {
            let name = identity.strip_prefix("token/").filter(|_| identity != BOOTSTRAP)?;
            let Some(token) = self.tokens.get(name) else {
                return Some(format!("{identity} does not exist"));
            };
            let expiry = token.expires.filter(|expiry| expiry.unix_ms() <= question.now_ms)?;
            Some(format!("{identity} expired at {expiry}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::tests::{example, policy};

    #[test]
    fn an_explanation_names_what_decides() {
        let policy = policy(example());
        let serial = Serial::of(&[10, 11]);
        for (identity, serial, key, now_ms, allowed, wanted) in [
            (
                "client/web-1",
                None,
                "app/x",
                0,
                true,
                "role `app`, bound to client/web-*, grants read, write",
            ),
            (
                "client/web-1",
                None,
                "other",
                0,
                false,
                "role `logs`, bound to client/web-1",
            ),
            ("client/web-1", Some(&serial), "app/x", 0, false, "a0b is revoked"),
            ("client/web-9", None, "app/x", 0, false, "client/web-9 is revoked"),
            ("client/db", None, "app/x", 0, false, "has no role"),
            ("token/ci", None, "app/x", 0, true, "of token/ci"),
            ("token/ci", None, "app/x", u64::MAX, false, "expired at 2030"),
            ("token/cd", None, "app/x", 0, false, "does not exist"),
            ("node/2", None, "x", 0, true, "member"),
        ] {
            let explanation = policy.explain(&Question {
                identity,
                serial,
                permission: Permission::Read,
                key: key.as_bytes(),
                now_ms,
            });
            assert_eq!(explanation.allowed, allowed, "{identity} {key}");
            assert!(explanation.reasons.concat().contains(wanted), "{explanation:?}");
        }
    }
}
