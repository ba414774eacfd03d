//! The policy document, its rules, and what it gives an identity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use crate::{Denial, Grant, Invalid, Kind, Name, Permission, RateLimits, Serial, Subject, Token, TokenHash};

/// The longest policy, as compact JSON. It must fit one record of the controller.
pub const MAX_POLICY_BYTES: usize = 250 << 10;

/// The identity of the administrator's token that a node's configuration can define.
pub const BOOTSTRAP: &str = "token/bootstrap";

static DEFAULT: LazyLock<Policy> = LazyLock::new(|| {
    use Permission::{Admin, Read, Watch, Write};
    let mut policy = Policy::empty();
    for (name, allow) in [("admin", &[Admin][..]), ("client", &[Read, Write, Watch])] {
        let role: Name = name.parse().expect("invariant: it is a name");
        let subject = format!("{name}/*").parse().expect("invariant: it is a pattern");
        policy.bindings.insert(subject, [role.clone()].into());
        policy.roles.insert(role, vec![Grant::on_every_key(allow)]);
    }
    policy
});

/// Who may do what. The default lets every `client/*` read, write and watch every key, and every `admin/*` administer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The grants of each role.
    #[serde(default)]
    pub roles: BTreeMap<Name, Vec<Grant>>,
    /// The limits of the roles that have any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<Name, RateLimits>,
    /// What each role is denied, for those that are denied anything.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deny: BTreeMap<Name, BTreeSet<Denial>>,
    /// The roles of certificates, by name or pattern.
    #[serde(default)]
    pub bindings: BTreeMap<Subject, BTreeSet<Name>>,
    /// The tokens.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<Name, Token>,
    /// Who cannot connect.
    #[serde(default, skip_serializing_if = "Revoked::is_empty")]
    pub revoked: Revoked,
}

/// Credentials that are refused whatever their roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Revoked {
    /// Identities.
    pub names: BTreeSet<Subject>,
    /// Certificates, of whatever authority.
    pub serials: BTreeSet<Serial>,
}

/// What decides an identity's grants. Identities with the same entitlement can share their compiled grants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entitlement {
    /// Its roles.
    pub roles: BTreeSet<Name>,
    /// What it may do by what it is.
    pub(crate) built_in: Option<Grant>,
}

impl Revoked {
    fn is_empty(&self) -> bool {
        self.names.is_empty() && self.serials.is_empty()
    }
}

impl Default for Policy {
    fn default() -> Self {
        DEFAULT.clone()
    }
}

impl Policy {
    /// The policy that grants nothing.
    pub fn empty() -> Self {
        Self {
            roles: BTreeMap::new(),
            limits: BTreeMap::new(),
            deny: BTreeMap::new(),
            bindings: BTreeMap::new(),
            tokens: BTreeMap::new(),
            revoked: Revoked::default(),
        }
    }

    /// Whether it is the default policy.
    pub fn is_default(&self) -> bool {
        *self == *DEFAULT
    }

    /// Checks what parsing cannot: that its parts agree, that it fits, and that it leaves an administrator.
    pub fn validate(&self) -> Result<(), Invalid> {
        let bound = self
            .bindings
            .iter()
            .map(|(subject, roles)| (subject.to_string(), roles));
        let tokens = self.tokens.iter();
        for (holder, roles) in bound.chain(tokens.map(|(name, token)| (format!("token/{name}"), &token.roles))) {
            if let Some(role) = roles.iter().find(|role| !self.roles.contains_key(*role)) {
                return Err(Invalid(format!("{holder} has the role `{role}`, which is not defined")));
            }
        }
        let limited = self.limits.keys().map(|role| ("limits", role));
        let mut named = limited.chain(self.deny.keys().map(|role| ("deny", role)));
        if let Some((section, role)) = named.find(|(_, role)| !self.roles.contains_key(*role)) {
            return Err(Invalid(format!(
                "`{section}` names the role `{role}`, which is not defined"
            )));
        }
        if let Some(subject) = self.bindings.keys().find(|subject| subject.kind() == Kind::Token) {
            return Err(Invalid(format!(
                "{subject} is under `bindings`; a token lists its roles under `tokens`"
            )));
        }
        self.validate_tokens()?;
        for subject in &self.revoked.names {
            if subject.is_pattern() {
                return Err(Invalid(format!(
                    "the pattern {subject} cannot be revoked: remove its binding"
                )));
            }
            if subject.kind() == Kind::Node {
                return Err(Invalid(format!(
                    "{subject} cannot be revoked by name: remove the node from the cluster, or revoke its certificate's serial number"
                )));
            }
        }
        let len = self.to_json().len();
        if len > MAX_POLICY_BYTES {
            return Err(Invalid(format!(
                "the policy takes {len} bytes, more than the limit of {MAX_POLICY_BYTES}: remove unused roles, tokens and revocations"
            )));
        }
        if !self.has_lasting_administrator() {
            return Err(Invalid(
                "the policy would lock out the last administrator: give a role with `admin` to a certificate that is not revoked, \
                 or to a token that does not expire"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// A number from 2^31 to 2^32 - 1 that depends on the contents. It is the version of a policy that comes from a file.
    pub fn fingerprint(&self) -> u64 {
        let hash = ring::digest::digest(&ring::digest::SHA256, &self.to_json());
        let head = hash.as_ref().first_chunk().copied().unwrap_or_default();
        u64::from(u32::from_be_bytes(head) | 1 << 31)
    }

    /// The token with this hash. Every token is compared.
    pub fn token(&self, hash: &TokenHash) -> Option<(&Name, &Token)> {
        let tokens = self.tokens.iter();
        tokens.fold(
            None,
            |found, entry| if entry.1.sha256 == *hash { Some(entry) } else { found },
        )
    }

    /// Why an identity, with the certificate of this serial number if it has one, cannot connect.
    pub fn revocation(&self, identity: &str, serial: Option<&Serial>) -> Option<String> {
        if self.revoked.names.contains(identity) {
            return Some(format!("{identity} is revoked"));
        }
        let serial = serial.filter(|serial| self.revoked.serials.contains(*serial))?;
        Some(format!(
            "the certificate of {identity} with serial number {serial} is revoked"
        ))
    }

    /// The bindings that apply to an identity: its own, and those of patterns.
    pub fn bindings_of(&self, identity: &str) -> impl Iterator<Item = (&Subject, &BTreeSet<Name>)> {
        let starts = (0..=identity.len()).filter_map(|len| identity.get(..len));
        let subjects = starts.map(|start| format!("{start}*")).chain([identity.to_owned()]);
        subjects.filter_map(|subject| self.bindings.get_key_value(subject.as_str()))
    }

    /// What an identity is entitled to, if it is not revoked. A node must be a member of the cluster.
    pub fn entitlement(&self, identity: &str) -> Entitlement {
        use Permission::{Admin, Backup, Read, Watch, Write};
        let token = identity.strip_prefix("token/").and_then(|name| self.tokens.get(name));
        let bound = self.bindings_of(identity).map(|(_, roles)| roles);
        let roles = bound.chain(token.map(|token| &token.roles)).flatten();
        let built_in: Option<&[Permission]> = match Kind::of(identity) {
            Some(Kind::Node) if self.is_default() => Some(&[Read, Write, Watch, Backup]),
            Some(Kind::Node) => Some(&[Read, Watch, Backup]),
            _ if identity == BOOTSTRAP => Some(&[Admin]),
            _ => None,
        };
        Entitlement {
            roles: roles.cloned().collect(),
            built_in: built_in.map(Grant::on_every_key),
        }
    }

    /// The grants of an entitlement.
    pub fn grants(&self, entitlement: &Entitlement) -> Vec<Grant> {
        let of_roles = entitlement.roles.iter().filter_map(|role| self.roles.get(role));
        entitlement.built_in.iter().chain(of_roles.flatten()).cloned().collect()
    }

    /// An identity's limits: the lowest that any of its roles sets. A node has none.
    pub fn limits_of(&self, identity: &str) -> RateLimits {
        if self.limits.is_empty() || Kind::of(identity) == Some(Kind::Node) {
            return RateLimits::default();
        }
        let roles = self.entitlement(identity).roles;
        let limits = roles.iter().filter_map(|role| self.limits.get(role));
        limits.fold(RateLimits::default(), RateLimits::lowest)
    }

    /// A role of an identity that is denied an action, if it has one.
    pub fn denying_role(&self, identity: &str, denial: Denial) -> Option<Name> {
        let mut roles = self.entitlement(identity).roles.into_iter();
        roles.find(|role| self.deny.get(role).is_some_and(|denied| denied.contains(&denial)))
    }

    /// Whether an identity may administer, leaving expiry aside.
    pub fn is_administrator(&self, identity: &str, serial: Option<&Serial>) -> bool {
        let grants = self.grants(&self.entitlement(identity));
        self.revocation(identity, serial).is_none() && grants.iter().any(|grant| grant.gives(Permission::Admin))
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("invariant: all keys are strings")
    }

    fn validate_tokens(&self) -> Result<(), Invalid> {
        let mut hashes = BTreeMap::new();
        for (name, token) in &self.tokens {
            if format!("token/{name}") == BOOTSTRAP {
                return Err(Invalid(format!(
                    "{BOOTSTRAP} is reserved for the token in a node's configuration"
                )));
            }
            if let Some(other) = hashes.insert(token.sha256.to_hex(), name) {
                return Err(Invalid(format!("token/{other} and token/{name} have the same hash")));
            }
        }
        Ok(())
    }

    fn has_lasting_administrator(&self) -> bool {
        let mut certificates = self.bindings.keys().map(Subject::to_string);
        let lasting = self.tokens.iter().filter(|(_, token)| token.expires.is_none());
        let mut tokens = lasting.map(|(name, _)| format!("token/{name}"));
        let is_administrator = |identity: String| self.is_administrator(&identity, None);
        certificates.any(is_administrator) || tokens.any(is_administrator)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Grants;

    pub(crate) fn example() -> Value {
        json!({
            "roles": {
                "admin": [{ "allow": ["admin"] }],
                "app": [{ "allow": ["read", "write"], "prefix": "app/" }],
                "logs": [{ "allow": ["read"], "prefix": "logs/" }],
            },
            "bindings": { "admin/ops": ["admin"], "client/web-*": ["app"], "client/web-1": ["logs"] },
            "tokens": {
                "ci": { "sha256": TokenHash::of("secret").to_hex(), "roles": ["app"], "expires": "2030-01-01T00:00:00Z" },
            },
            "revoked": { "names": ["client/web-9"], "serials": ["0A:0B"] },
        })
    }

    pub(crate) fn policy(value: Value) -> Policy {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn an_identity_has_the_roles_of_its_name_and_of_every_pattern() {
        let policy = policy(example());
        assert_eq!(policy.validate(), Ok(()));
        let reads = |identity: &str, key: &str| {
            Grants::new(&policy.grants(&policy.entitlement(identity))).allows(Permission::Read, key.as_bytes())
        };
        assert!(reads("client/web-1", "app/x") && reads("client/web-1", "logs/x") && reads("client/web-", "app/x"));
        assert!(!reads("client/web-10", "logs/x") && !reads("client/web", "app/x") && !reads("admin/web-1", "app/x"));
        assert!(reads("token/ci", "app/x") && !reads("token/other", "app/x") && !reads("client/ci", "app/x"));
        assert!(reads("node/1", "x") && reads(BOOTSTRAP, "x"));
        assert_eq!(policy.token(&TokenHash::of("secret")).unwrap().0.as_str(), "ci");
        assert_eq!(policy.token(&TokenHash::of("Secret")), None);
    }

    #[test]
    fn members_write_only_under_the_default_policy() {
        for (policy, writes) in [(Policy::default(), true), (policy(example()), false)] {
            let grants = Grants::new(&policy.grants(&policy.entitlement("node/1")));
            assert_eq!(grants.has(Permission::Write), writes);
            assert!(grants.has(Permission::Backup) && !grants.has(Permission::Admin));
        }
    }

    #[test]
    fn a_policy_whose_parts_disagree_is_refused() {
        let token = json!({ "sha256": TokenHash::of("secret").to_hex(), "roles": [] });
        let long = json!({ "allow": ["read"], "prefix": "x".repeat(crate::MAX_PREFIX_BYTES) });
        for (section, key, value, wanted) in [
            ("bindings", "client/a", json!(["nope"]), "not defined"),
            ("bindings", "token/ci", json!(["app"]), "under `tokens`"),
            ("bindings", "admin/ops", json!(["app"]), "last administrator"),
            ("revoked", "names", json!(["admin/ops"]), "last administrator"),
            ("revoked", "names", json!(["client/*"]), "remove its binding"),
            ("revoked", "names", json!(["node/1"]), "serial number"),
            ("tokens", "twin", token.clone(), "same hash"),
            ("tokens", "bootstrap", token, "reserved"),
            ("roles", "large", json!(vec![long; 250]), "more than the limit"),
        ] {
            let mut changed = example();
            changed[section][key] = value;
            let error = policy(changed).validate().unwrap_err();
            assert!(error.0.contains(wanted), "{section}.{key}: {error}");
        }
    }

    #[test]
    fn a_token_that_expires_is_not_a_lasting_administrator() {
        let mut changed = example();
        changed["bindings"] = json!({});
        changed["tokens"]["ci"]["roles"] = json!(["admin"]);
        assert!(policy(changed.clone()).validate().is_err());
        changed["tokens"]["ci"]["expires"] = Value::Null;
        assert_eq!(policy(changed).validate(), Ok(()));
    }

    #[test]
    fn one_denied_role_is_enough_and_a_policy_without_denials_reads_as_before() {
        assert!(!String::from_utf8(policy(example()).to_json()).unwrap().contains("deny"));
        let mut denying = example();
        denying["deny"] = json!({ "logs": ["flush"] });
        let is_denied = |identity| policy(denying.clone()).denying_role(identity, Denial::Flush).is_some();
        assert_eq!(
            ["client/web-1", "client/web-2", "admin/ops"].map(is_denied),
            [true, false, false]
        );
        denying["deny"]["typo"] = json!(["flush"]);
        assert!(policy(denying).validate().unwrap_err().0.contains("`typo`"));
    }

    #[test]
    fn an_identity_has_the_lowest_limits_of_its_roles() {
        let mut limited = example();
        assert!(
            !String::from_utf8(policy(example()).to_json())
                .unwrap()
                .contains("limits")
        );
        limited["limits"] = json!({
            "app": { "operations_per_second": 100, "bytes_per_second": 5 },
            "logs": { "operations_per_second": 10 },
        });
        let of = |identity| policy(limited.clone()).limits_of(identity).to_string();
        assert_eq!(of("client/web-1"), "10 operations and 5 bytes a second");
        assert_eq!(of("token/ci"), "100 operations and 5 bytes a second");
        assert_eq!(of("admin/ops"), "none");

        limited["limits"]["typo"] = json!({ "bytes_per_second": 1 });
        assert!(policy(limited.clone()).validate().unwrap_err().0.contains("`typo`"));
        limited["limits"] = json!({ "app": { "bytes_per_second": 0 } });
        assert!(serde_json::from_value::<Policy>(limited).is_err());
    }
}
