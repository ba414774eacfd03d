//! Permissions, grants, and the grants of one identity compiled for the request path.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::Invalid;
use crate::prefixes::PrefixSet;

/// What a grant allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Get and scan.
    Read,
    /// Put, delete and touch.
    Write,
    /// Follow changes, with their values.
    Watch,
    /// Read the images of shards, and the policy.
    Backup,
    /// Everything.
    Admin,
}

impl Permission {
    /// Every permission.
    pub const ALL: [Self; 5] = [Self::Read, Self::Write, Self::Watch, Self::Backup, Self::Admin];

    /// Its name in policies and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Watch => "watch",
            Self::Backup => "backup",
            Self::Admin => "admin",
        }
    }

    /// Whether it can be limited to a prefix. The others reach every key.
    pub const fn takes_prefix(self) -> bool {
        matches!(self, Self::Read | Self::Write | Self::Watch)
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Permission {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let found = Self::ALL.into_iter().find(|permission| permission.name() == text);
        found.ok_or_else(|| {
            Invalid(format!(
                "unknown permission {text:?}: expected read, write, watch, backup or admin"
            ))
        })
    }
}

/// Permissions on the keys that begin with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "GrantFields", into = "GrantFields")]
pub struct Grant {
    allow: BTreeSet<Permission>,
    prefix: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GrantFields {
    allow: BTreeSet<Permission>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix_b64: Option<String>,
}

impl Grant {
    /// Allows at least one permission. An empty prefix means every key.
    pub fn new(allow: impl IntoIterator<Item = Permission>, prefix: impl Into<Vec<u8>>) -> Result<Self, Invalid> {
        let (allow, prefix) = (BTreeSet::from_iter(allow), prefix.into());
        if allow.is_empty() {
            return Err(Invalid("a grant must allow at least one permission".to_owned()));
        }
        if prefix.len() > crate::MAX_PREFIX_BYTES {
            let (len, limit) = (prefix.len(), crate::MAX_PREFIX_BYTES);
            return Err(Invalid(format!(
                "a prefix has {len} bytes, more than the limit of {limit}"
            )));
        }
        match allow.iter().find(|permission| !permission.takes_prefix()) {
            Some(permission) if !prefix.is_empty() => Err(Invalid(format!(
                "`{permission}` reaches every key and cannot be limited to a prefix: grant it without one"
            ))),
            _ => Ok(Self { allow, prefix }),
        }
    }

    pub(crate) fn on_every_key(allow: &[Permission]) -> Self {
        Self {
            allow: allow.iter().copied().collect(),
            prefix: Vec::new(),
        }
    }

    /// Its prefix.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Whether it gives a permission, on whatever keys.
    pub fn gives(&self, permission: Permission) -> bool {
        self.allow.contains(&permission) || self.allow.contains(&Permission::Admin)
    }
}

impl TryFrom<GrantFields> for Grant {
    type Error = Invalid;

    fn try_from(fields: GrantFields) -> Result<Self, Invalid> {
        let prefix = match (fields.prefix, fields.prefix_b64) {
            (Some(_), Some(_)) => return Err(Invalid("give `prefix` or `prefix_b64`, not both".to_owned())),
            (None, Some(encoded)) => STANDARD
                .decode(encoded)
                .map_err(|error| Invalid(format!("`prefix_b64` is not base64: {error}")))?,
            (text, None) => text.unwrap_or_default().into_bytes(),
        };
        Self::new(fields.allow, prefix)
    }
}

impl From<Grant> for GrantFields {
    fn from(Grant { allow, prefix }: Grant) -> Self {
        let (prefix, prefix_b64) = match String::from_utf8(prefix) {
            Ok(text) => (Some(text), None),
            Err(error) => (None, Some(STANDARD.encode(error.as_bytes()))),
        };
        Self {
            allow,
            prefix,
            prefix_b64,
        }
    }
}

impl FromStr for Grant {
    type Err = Invalid;

    /// Parses `PERMISSION[,PERMISSION…][:PREFIX]`.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (allow, prefix) = match text.split_once(':') {
            // An unset shell variable must not grant every key.
            Some((_, "")) => {
                return Err(Invalid(
                    "the prefix is empty; leave out the colon to grant every key".to_owned(),
                ));
            }
            Some(parts) => parts,
            None => (text, ""),
        };
        let allow: Result<Vec<Permission>, Invalid> = allow.split(',').map(|name| name.trim().parse()).collect();
        Self::new(allow?, prefix)
    }
}

impl fmt::Display for Grant {
    /// The prefix is escaped.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.allow.iter().map(|permission| permission.name()).collect();
        f.write_str(&names.join(", "))?;
        match std::str::from_utf8(&self.prefix) {
            Ok("") => f.write_str(" on every key"),
            Ok(text) => write!(f, " on prefix {text:?}"),
            Err(_) => write!(f, " on prefix \"{}\"", self.prefix.escape_ascii()),
        }
    }
}

/// Everything that one identity may do. It remembers its last matches, so each thread needs its own.
#[derive(Debug)]
pub struct Grants {
    /// By [`Permission`].
    prefixes: [PrefixSet; Permission::ALL.len()],
    is_unrestricted: bool,
}

impl Grants {
    /// Compiles the sum of `grants`.
    pub fn new(grants: &[Grant]) -> Self {
        let prefixes = Permission::ALL.map(|permission| {
            let giving = grants.iter().filter(|grant| grant.gives(permission));
            PrefixSet::new(giving.map(Grant::prefix).collect())
        });
        let everywhere = |permission: Permission| prefixes[permission as usize].covers(&[]);
        Self {
            is_unrestricted: everywhere(Permission::Read) && everywhere(Permission::Write),
            prefixes,
        }
    }

    /// Whether a permission holds for `key`, and so for every key that begins with it.
    #[inline]
    pub fn allows(&self, permission: Permission, key: &[u8]) -> bool {
        self.prefixes[permission as usize].covers(key)
    }

    /// The shortest prefix by which a permission holds for `key`.
    pub fn allowing(&self, permission: Permission, key: &[u8]) -> Option<&[u8]> {
        self.prefixes[permission as usize].find(key)
    }

    /// Whether a permission holds for any key.
    pub fn has(&self, permission: Permission) -> bool {
        !self.prefixes[permission as usize].is_empty()
    }

    /// Whether every key may be read and written.
    pub const fn is_unrestricted(&self) -> bool {
        self.is_unrestricted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_add_up_by_permission() {
        let grants = Grants::new(&["read,watch:a/".parse().unwrap(), "write:a/b:".parse().unwrap()]);
        assert!(grants.allows(Permission::Read, b"a/") && grants.allows(Permission::Write, b"a/b:1"));
        assert!(!grants.allows(Permission::Read, b"a") && !grants.allows(Permission::Write, b"a/c"));
        assert!(!grants.has(Permission::Backup) && !grants.has(Permission::Admin) && !grants.is_unrestricted());
        let admin = Grants::new(&["admin".parse().unwrap()]);
        assert!(admin.is_unrestricted() && Permission::ALL.iter().all(|permission| admin.allows(*permission, b"k")));
    }

    #[test]
    fn a_permission_that_reaches_every_key_takes_no_prefix() {
        for text in ["admin:a/", "read,backup:a/", "", ":a", "reed", "read:"] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_binary_prefix_travels_as_base64_and_is_shown_escaped() {
        let grant = Grant::new([Permission::Read], *b"\xff\n").unwrap();
        let json = serde_json::to_string(&grant).unwrap();
        assert_eq!(json, r#"{"allow":["read"],"prefix_b64":"/wo="}"#);
        assert_eq!(serde_json::from_str::<Grant>(&json).unwrap(), grant);
        assert_eq!(grant.to_string(), r#"read on prefix "\xff\n""#);
    }
}
