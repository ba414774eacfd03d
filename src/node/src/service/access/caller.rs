//! The identity and the grants that travel with a procedure. A script names keys while it runs, so only the leader can check them.
//!
//! # Format
//! A *string* is a little-endian u16 length and as many bytes.
//! ```text
//! u16 0xffff, and a u64 hash of the client's address, which stands for its connection
//! the identity as a string, and nothing more if it may use all keys of the procedure's databases
//! its address as a string; then in ascending order: u8 database * 2, plus 1 for writing, and a prefix as a string
//! ```

use std::net::{IpAddr, SocketAddr};

use bytes::{Buf as _, BufMut as _, Bytes};
use generation_access::Permission;
use generation_commands::procedure::Access;
use generation_engine::Claimant;
use generation_proto::keyspace::databases_in;
use generation_proto::txn::{Step, Txn};

use super::{Principal, rules};

/// Stands where the length of the identity would, and says that the connection comes first.
const CONNECTION: [u8; 2] = [0xff; 2];

/// Who has sent a procedure, and which keys they may use.
#[derive(Debug)]
pub(in crate::service) struct Caller {
    pub(super) name: String,
    pub(super) remote: SocketAddr,
    /// In ascending order. No prefix begins another of its kind.
    prefixes: Vec<(u8, Bytes)>,
}

impl Caller {
    /// What to append to a procedure on these databases.
    pub(in crate::service) fn encode(principal: &Principal, remote: SocketAddr, databases: u16) -> Vec<u8> {
        let grants = || databases_in(databases).map(|database| principal.grants.in_database(database));
        let mut out = Vec::with_capacity(12 + principal.name.len());
        out.put_slice(&CONNECTION);
        out.put_u64_le(Self::connection_at(remote));
        put_string(&mut out, principal.name.as_bytes());
        if grants().all(generation_access::Grants::is_unrestricted) {
            return out;
        }
        put_string(&mut out, remote.to_string().as_bytes());
        for grants in grants() {
            for permission in [Permission::Read, Permission::Write] {
                for prefix in grants.prefixes(permission) {
                    out.push(kind(grants.database(), permission));
                    put_string(&mut out, prefix);
                }
            }
        }
        out
    }

    /// The number that stands for the connection of a client with this address.
    pub(in crate::service) fn connection_at(remote: SocketAddr) -> u64 {
        match remote.ip() {
            IpAddr::V4(ip) => mix(remote.port().into(), &ip.octets()),
            IpAddr::V6(ip) => mix(remote.port().into(), &ip.octets()),
        }
    }

    /// Removes the connection from what was appended to a procedure. It is 0 for a procedure without a caller.
    pub(in crate::service) fn take_connection(bytes: &mut Bytes) -> u64 {
        if !bytes.starts_with(&CONNECTION) {
            return 0;
        }
        bytes.advance(CONNECTION.len());
        bytes.try_get_u64_le().unwrap_or(0)
    }

    /// Whom the jobs are credited to that a connection of an identity takes.
    pub(in crate::service) fn claimant(name: &str, connection: u64) -> Claimant {
        Self::claimant_of(mix(0, name.as_bytes()), connection)
    }

    /// The claimant for a connection of the identity with this hash.
    pub(in crate::service) const fn claimant_of(identity: u64, connection: u64) -> Claimant {
        Claimant {
            identity,
            connection: identity ^ connection,
        }
    }

    /// The identity in what was appended to a procedure, and whether grants follow it. A procedure without either belongs to nobody.
    pub(in crate::service) fn identity(bytes: &[u8]) -> Option<(&str, bool)> {
        let Some((len, rest)) = bytes.split_first_chunk() else {
            return bytes.is_empty().then_some(("", false));
        };
        let (name, grants) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        Some((str::from_utf8(name).ok()?, !grants.is_empty()))
    }

    pub(in crate::service) fn decode(mut bytes: Bytes) -> Option<Self> {
        let name = String::from_utf8(take_string(&mut bytes)?.into()).ok()?;
        let remote = str::from_utf8(&take_string(&mut bytes)?).ok()?.parse().ok()?;
        let mut prefixes = Vec::new();
        while let Ok(kind) = bytes.try_get_u8() {
            prefixes.push((kind, take_string(&mut bytes)?));
        }
        Some(Self { name, remote, prefixes })
    }

    /// Checks a transaction as admission would. The error is the reason for refusing it.
    pub(in crate::service) fn check(&self, database: u8, txn: Txn<'_>) -> Result<(), String> {
        let allows = |permission, key: &[u8]| self.allows(database, permission, key);
        rules::check_txn(database, txn, allows).map_err(|lack| lack.message(&self.name))
    }

    /// Checks a step likewise.
    pub(in crate::service) fn check_step(&self, database: u8, step: &Step<'_>) -> Result<(), String> {
        let allows = |permission, key: &[u8]| self.allows(database, permission, key);
        rules::check_keys(database, rules::needs_of(|| std::iter::once(*step)), allows)
            .map_err(|lack| lack.message(&self.name))
    }

    /// Checks a command's use of a key likewise.
    pub(in crate::service) fn check_key(&self, database: u8, key: &[u8], access: Access) -> Result<(), String> {
        let needed = [
            (access != Access::Read).then_some(Permission::Write),
            (access != Access::Write).then_some(Permission::Read),
        ];
        let needed = needed.into_iter().flatten().map(|permission| (permission, key));
        let allows = |permission, key: &[u8]| self.allows(database, permission, key);
        rules::check_keys(database, needed, allows).map_err(|lack| lack.message(&self.name))
    }

    /// Checks a listing of the keys with a prefix likewise.
    pub(in crate::service) fn check_listing(&self, database: u8, prefix: &[u8]) -> Result<(), String> {
        let reason = || {
            format!(
                "{} may not read all keys of database {database} that the pattern can match",
                self.name
            )
        };
        self.allows(database, Permission::Read, prefix)
            .then_some(())
            .ok_or_else(reason)
    }

    /// Checks a message likewise.
    pub(in crate::service) fn check_publish(&self, database: u8, channel: &[u8]) -> Result<(), String> {
        let reason = || format!("{} may not {}", self.name, rules::publishing(database, channel));
        self.allows(database, Permission::Write, channel)
            .then_some(())
            .ok_or_else(reason)
    }

    fn allows(&self, database: u8, permission: Permission, key: &[u8]) -> bool {
        let wanted = (kind(database, permission), key);
        let after = self
            .prefixes
            .partition_point(|(kind, prefix)| (*kind, &prefix[..]) <= wanted);
        let nearest = self.prefixes[..after].last();
        nearest.is_some_and(|(kind, prefix)| *kind == wanted.0 && key.starts_with(prefix))
    }
}

/// FNV-1a of some bytes, after a number.
fn mix(number: u64, bytes: &[u8]) -> u64 {
    let step = |hash: u64, part: u64| (hash ^ part).wrapping_mul(0x100_0000_01b3);
    let start = step(0xcbf2_9ce4_8422_2325, number);
    bytes.iter().fold(start, |hash, byte| step(hash, (*byte).into()))
}

fn kind(database: u8, permission: Permission) -> u8 {
    database * 2 + u8::from(permission == Permission::Write)
}

fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u16_le(bytes.len() as u16);
    out.put_slice(bytes);
}

fn take_string(bytes: &mut Bytes) -> Option<Bytes> {
    let len = usize::from(bytes.try_get_u16_le().ok()?);
    (len <= bytes.len()).then(|| bytes.split_to(len))
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use bytes::BytesMut;
    use generation_access::Grants;
    use generation_proto::Limits;
    use generation_proto::txn::{Program, Step};

    use super::*;
    use crate::service::principal::Proof;

    #[test]
    fn the_leader_allows_exactly_what_the_grants_allow() {
        let grants =
            ["read:a/", "read,write:a/b", "write:c", "read@1:c", "read,write@2"].map(|text| text.parse().unwrap());
        let principal = Principal::new("token/t".to_owned(), Proof::Local, Rc::new(Grants::new(&grants)));
        let remote = ([127, 0, 0, 1], 1).into();
        let encode = |databases| {
            let mut bytes = Bytes::from(Caller::encode(&principal, remote, databases));
            assert_eq!(Caller::take_connection(&mut bytes), Caller::connection_at(remote));
            bytes
        };
        assert_eq!(Caller::identity(&encode(0b100)), Some(("token/t", false)));
        let caller = Caller::decode(encode(0b111)).unwrap();
        for database in 0..3 {
            for key in ["a", "a/", "a/a", "a/b", "a/bc", "a/c", "b", "c", "cc", "d"].map(str::as_bytes) {
                for (step, permission) in [
                    (Step::get(key), Permission::Read),
                    (Step::put(key, b""), Permission::Write),
                ] {
                    let then = &[step];
                    let mut buffer = BytesMut::new();
                    let program = Program {
                        then,
                        ..Program::default()
                    };
                    let txn = program.build(&Limits::default(), &mut buffer).unwrap();
                    let is_allowed = principal.grants.in_database(database).allows(permission, key);
                    assert_eq!(caller.check(database, txn).is_ok(), is_allowed, "{database} {step:?}");
                }
            }
        }
    }
}
