//! Permissions, grants, and the grants of one identity compiled for the request path.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::prefixes::PrefixSet;
use crate::{DATABASES, Databases, Invalid};

/// The longest prefix of a grant.
pub const MAX_PREFIX_BYTES: usize = 1024;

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

/// Permissions on the keys that begin with a prefix, in some databases. Unless it lists them, a grant on every key covers all databases,
/// and a grant on a prefix covers database 0.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "GrantFields", into = "GrantFields")]
pub struct Grant {
    allow: BTreeSet<Permission>,
    prefix: Vec<u8>,
    databases: Option<Databases>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GrantFields {
    allow: BTreeSet<Permission>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    databases: Option<Databases>,
}

impl Grant {
    /// Allows at least one permission. An empty prefix means every key.
    pub fn new(allow: impl IntoIterator<Item = Permission>, prefix: impl Into<Vec<u8>>) -> Result<Self, Invalid> {
        let allow = BTreeSet::from_iter(allow);
        let prefix = prefix.into();
        if allow.is_empty() {
            return Err(Invalid("a grant must allow at least one permission".to_owned()));
        }
        if prefix.len() > MAX_PREFIX_BYTES {
            let len = prefix.len();
            let limit = MAX_PREFIX_BYTES;
            return Err(Invalid(format!(
                "a prefix has {len} bytes, more than the limit of {limit}"
            )));
        }
        match allow.iter().find(|permission| !permission.takes_prefix()) {
            Some(permission) if !prefix.is_empty() => Err(Invalid(format!(
                "`{permission}` reaches every key and cannot be limited to a prefix: grant it without one"
            ))),
            _ => Ok(Self {
                allow,
                prefix,
                databases: None,
            }),
        }
    }

    /// The same grant in exactly these databases, or in the default ones.
    pub fn in_databases(self, databases: Option<Databases>) -> Result<Self, Invalid> {
        match self.allow.iter().find(|permission| !permission.takes_prefix()) {
            Some(permission) if databases.is_some() => Err(Invalid(format!(
                "`{permission}` reaches every key and cannot be limited to databases: grant it without them"
            ))),
            _ => Ok(Self { databases, ..self }),
        }
    }

    /// The databases that it lists.
    pub const fn databases(&self) -> Option<Databases> {
        self.databases
    }

    /// Whether it holds in a database.
    pub fn covers(&self, database: u8) -> bool {
        let by_default = database == 0 || self.prefix.is_empty();
        self.databases.map_or(by_default, |listed| listed.contains(database))
    }

    pub(crate) fn on_every_key(allow: &[Permission]) -> Self {
        Self {
            allow: allow.iter().copied().collect(),
            prefix: Vec::new(),
            databases: None,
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
        Self::new(fields.allow, prefix)?.in_databases(fields.databases)
    }
}

impl From<Grant> for GrantFields {
    fn from(
        Grant {
            allow,
            prefix,
            databases,
        }: Grant,
    ) -> Self {
        let (prefix, prefix_b64) = match String::from_utf8(prefix) {
            Ok(text) => (Some(text), None),
            Err(error) => (None, Some(STANDARD.encode(error.as_bytes()))),
        };
        Self {
            allow,
            prefix,
            prefix_b64,
            databases,
        }
    }
}

impl FromStr for Grant {
    type Err = Invalid;

    /// Parses `PERMISSION[,PERMISSION…][@DATABASES][:PREFIX]`.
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
        let (allow, databases) = match allow.split_once('@') {
            Some((allow, databases)) => (allow, Some(databases.parse()?)),
            None => (allow, None),
        };
        let allow: Result<Vec<Permission>, Invalid> = allow.split(',').map(|name| name.trim().parse()).collect();
        Self::new(allow?, prefix)?.in_databases(databases)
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
        }?;
        self.databases.map_or(Ok(()), |databases| write!(f, " in {databases}"))
    }
}

/// Everything that one identity may do in database 0, and through [`Grants::in_database`] in the others. It remembers its last matches, so each thread needs its own.
#[derive(Debug)]
pub struct Grants {
    /// By [`Permission`].
    prefixes: [PrefixSet; Permission::ALL.len()],
    is_unrestricted: bool,
    database: u8,
    /// Databases 1 and up; empty in each of those.
    others: Vec<Grants>,
}

impl Grants {
    /// Compiles the sum of `grants`.
    pub fn new(grants: &[Grant]) -> Self {
        Self {
            others: (1..DATABASES).map(|database| Self::compile(grants, database)).collect(),
            ..Self::compile(grants, 0)
        }
    }

    /// What the identity may do in a database.
    ///
    /// # Panics
    /// If there is no such database, or these are not the grants that [`Grants::new`] returned.
    #[inline]
    pub fn in_database(&self, database: u8) -> &Self {
        database
            .checked_sub(1)
            .map_or(self, |other| &self.others[usize::from(other)])
    }

    /// The database that these grants are about.
    pub const fn database(&self) -> u8 {
        self.database
    }

    fn compile(grants: &[Grant], database: u8) -> Self {
        let prefixes = Permission::ALL.map(|permission| {
            let giving = grants
                .iter()
                .filter(|grant| grant.gives(permission) && grant.covers(database));
            PrefixSet::new(giving.map(Grant::prefix).collect())
        });
        let everywhere = |permission: Permission| prefixes[permission as usize].covers(&[]);
        Self {
            is_unrestricted: everywhere(Permission::Read) && everywhere(Permission::Write),
            prefixes,
            database,
            others: Vec::new(),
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

    /// The prefixes under which a permission holds, in ascending order. None begins another.
    pub fn prefixes(&self, permission: Permission) -> impl Iterator<Item = &[u8]> {
        self.prefixes[permission as usize].iter()
    }

    /// Whether a permission holds for any key of any database.
    pub fn has(&self, permission: Permission) -> bool {
        !self.prefixes[permission as usize].is_empty() || self.others.iter().any(|other| other.has(permission))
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
    fn a_grant_covers_the_databases_it_lists() {
        for (text, wanted) in [
            ("read", (0..16).collect()),
            ("admin", (0..16).collect()),
            ("read:a@1", vec![0]),
            ("read@0", vec![0]),
            ("read@3,14-15:a", vec![3, 14, 15]),
        ] {
            let grant: Grant = text.parse().unwrap();
            let json = serde_json::to_string(&grant).unwrap();
            assert_eq!(json.contains("databases"), text.starts_with("read@"), "{json}");
            let grants = Grants::new(&[serde_json::from_str(&json).unwrap()]);
            let reads = |database: &u8| grants.in_database(*database).allows(Permission::Read, b"a@1");
            assert_eq!((0..DATABASES).filter(reads).collect::<Vec<u8>>(), wanted, "{text}");
            assert!(grants.has(Permission::Read));
        }
        let grants = Grants::new(&["read,write@1".parse().unwrap()]);
        assert!(!grants.is_unrestricted() && grants.in_database(1).is_unrestricted());
        for text in [
            "read@",
            "read@16",
            "read@2-1",
            "read@1,",
            "read@-1",
            "admin@1",
            "read@0-99999999999",
        ] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
        for list in ["[]", "[16]", "[-1]", "1", "[\"1\"]"] {
            let json = format!(r#"{{"allow":["read"],"databases":{list}}}"#);
            assert!(serde_json::from_str::<Grant>(&json).is_err(), "{json}");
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
