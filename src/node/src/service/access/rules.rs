//! What each operation requires. The match is exhaustive, so a new operation does not compile until it is listed.

use generation_access::{Grants, Permission};
use generation_commands::libraries;
use generation_commands::notifications::KeyspaceEvents;
use generation_commands::procedure::is_followers;
use generation_placement::cluster::databases::followed_in;
use generation_placement::cluster::stops;
use generation_proto::access::Verb as AccessVerb;
use generation_proto::cluster::{Verb, decode_setting};
use generation_proto::diagnostics::Topic;
use generation_proto::keyspace::databases_in;
use generation_proto::txn::{Step, Txn};
use generation_proto::{Operation, Watch};

use super::{Principal, Proof};

/// Bytes of a key that a refusal shows.
const SHOWN_BYTES: usize = 64;

/// The first permission that an operation needs and does not have.
#[derive(Debug, Clone, Copy)]
pub(in crate::service) struct Lack<'a> {
    permission: Permission,
    scope: Scope<'a>,
    database: u8,
}

#[derive(Debug, Clone, Copy)]
enum Scope<'a> {
    Key(&'a [u8]),
    Prefix(&'a [u8]),
    /// Any keys would do.
    Any,
}

/// Checks an operation. One that names several keys, or a prefix, needs the permission for all of them.
#[inline]
pub(super) fn check<'a>(principal: &Principal, database: u8, operation: &Operation<'a>) -> Result<(), Lack<'a>> {
    use Permission::{Admin, Backup, Read, Write};
    let grants = principal.grants.in_database(database);
    let on_key = |permission, key| need(grants, permission, Scope::Key(key));
    let any = |permission| need(&principal.grants, permission, Scope::Any);
    match *operation {
        Operation::Hello(_) | Operation::Ping { .. } | Operation::Map | Operation::Stats | Operation::Leaders => Ok(()),
        Operation::Get { key } => on_key(Read, key),
        Operation::Put { key, .. } | Operation::Delete { key } | Operation::Touch { key } => on_key(Write, key),
        // The reply is the value.
        Operation::Incr { key, .. } => on_key(Write, key).and_then(|()| on_key(Read, key)),
        Operation::MultiGet(_) | Operation::MultiPut(_) | Operation::MultiDelete(_) if grants.is_unrestricted() => {
            Ok(())
        }
        Operation::MultiGet(keys) => keys.iter().try_for_each(|key| on_key(Read, key)),
        Operation::MultiPut(items) => items.iter().try_for_each(|item| on_key(Write, item.key)),
        Operation::MultiDelete(keys) => keys.iter().try_for_each(|key| on_key(Write, key)),
        Operation::Txn(_) | Operation::TxnRead(_) | Operation::MultiTxn(_) if grants.is_unrestricted() => Ok(()),
        Operation::Txn(txn) | Operation::TxnRead(txn) => {
            check_txn(database, txn, |permission, key| grants.allows(permission, key))
        }
        Operation::MultiTxn(txns) => txns
            .iter()
            .try_for_each(|txn| check_txn(database, txn, |permission, key| grants.allows(permission, key))),
        Operation::Register(request) => on_key(Write, request.key()),
        Operation::Renew(renewals) => renewals.iter().try_for_each(|renewal| on_key(Write, renewal.key)),
        Operation::Query(query) => query.keys().try_for_each(|key| on_key(Read, key)),
        Operation::Load(load) => on_key(Write, load.key),
        Operation::Job(procedure) if procedure.databases == 0 && is_followers(procedure.program) => any(Admin),
        Operation::Job(procedure) if is_followers(procedure.program) => databases_in(procedure.databases)
            .try_for_each(|database| may_follow(principal, database))
            .and_then(|()| any(Write)),
        Operation::Job(procedure) if libraries::is_change(procedure.program) => may_change_libraries(principal),
        // The leader checks each key that it uses.
        Operation::Job(procedure) => procedure.slot.map_or(Ok(()), |_| any(Read).or_else(|_| any(Write))),
        Operation::DeletePrefix(step) => need(grants, Write, Scope::Prefix(step.prefix)),
        Operation::Keys(scan) | Operation::Entries(scan) | Operation::Scan(scan) => {
            need(grants, Read, Scope::Prefix(scan.prefix))
        }
        Operation::Range(range) => need(grants, Read, Scope::Prefix(range.prefix())),
        Operation::Count { databases, .. } => databases_in(databases)
            .try_for_each(|database| need(principal.grants.in_database(database), Read, Scope::Prefix(&[]))),
        Operation::OpenSession(_) | Operation::CloseSession(_) => any(Write),
        Operation::Watch(_)
        | Operation::Access {
            verb: AccessVerb::AuthorizeWatch,
            ..
        } => match watched(operation) {
            Some((key, true)) => on_key(Permission::Watch, key),
            Some((prefix, false)) => need(grants, Permission::Watch, Scope::Prefix(prefix)),
            None => any(Admin),
        },
        Operation::Backup(request) if request.is_read_only() => any(Backup),
        Operation::Cluster {
            verb: Verb::Configure,
            body,
        } => match decode_setting(body).and_then(followed_in) {
            Some((database, _)) => may_follow(principal, database).or_else(|lack| any(Admin).map_err(|_| lack)),
            None if reserves_own_stop(principal, body) => Ok(()),
            None => any(Admin),
        },
        // A node reports on the cluster for its console.
        Operation::Cluster {
            verb: Verb::Records | Verb::Progress,
            ..
        }
        | Operation::Diagnostics(Topic::Requests | Topic::Readiness | Topic::Serving)
            if principal.is_node() =>
        {
            Ok(())
        }
        Operation::Diagnostics(Topic::Spans) if matches!(principal.proof, Proof::Local) => Ok(()),
        Operation::Access { verb, .. } => match verb {
            AccessVerb::Whoami | AccessVerb::RevokedSerials => Ok(()),
            AccessVerb::Enforced | AccessVerb::Read => any(Backup),
            _ => any(Admin),
        },
        Operation::Backup(_)
        | Operation::Diagnostics(_)
        | Operation::TakeSnapshot { .. }
        | Operation::MoveShard { .. }
        | Operation::Cluster { .. } => any(Admin),
    }
}

/// A node's stop hook has only that node's certificate.
#[cold]
fn reserves_own_stop(principal: &Principal, setting: &[u8]) -> bool {
    let request = decode_setting(setting).and_then(stops::requested_in);
    principal.is_node() && request.is_some_and(|(node, _)| principal.name == format!("node/{node}"))
}

/// Whoever may read and replace all keys of a database may also decide when they expire, and so follow a server with it.
#[cold]
fn may_follow(principal: &Principal, database: u8) -> Result<(), Lack<'static>> {
    let grants = principal.grants.in_database(database);
    [Permission::Write, Permission::Read]
        .into_iter()
        .try_for_each(|permission| need(grants, permission, Scope::Prefix(&[])))
}

/// A function runs with the grants of its caller, so whoever changes one can reach every key that any caller may.
#[cold]
pub(in crate::service) fn may_change_libraries(principal: &Principal) -> Result<(), Lack<'static>> {
    databases_in(u16::MAX).try_for_each(|database| may_follow(principal, database))
}

/// Keyspace events cost the writers of all databases, and tell of all keys. So it takes both permissions, everywhere,
/// to turn them on.
pub(in crate::service) fn may_add_events(principal: &Principal) -> bool {
    databases_in(u16::MAX).all(|database| {
        let grants = principal.grants.in_database(database);
        grants.allows(Permission::Write, &[]) && grants.allows(Permission::Watch, &[])
    })
}

/// Whether an operation only turns on keyspace events, which its client may.
///
/// That holds only for the Redis listener's clients: it asks for the flags of the nodes' files too, which a setting
/// replaces.
#[cold]
pub(super) fn adds_events(principal: &Principal, operation: &Operation<'_>) -> bool {
    let Operation::Cluster { verb, body } = *operation else {
        return false;
    };
    verb == Verb::Configure
        && decode_setting(body).and_then(KeyspaceEvents::added_by).is_some()
        && may_add_events(principal)
}

/// Checks both lists of a transaction, so that a refusal reveals nothing about the comparisons.
pub(super) fn check_txn(
    database: u8,
    txn: Txn<'_>,
    allows: impl Fn(Permission, &[u8]) -> bool,
) -> Result<(), Lack<'_>> {
    let compared = txn.compares().map(|compare| (Permission::Read, compare.key));
    check_keys(database, compared.chain(needs_of(|| txn.steps())), allows)
}

/// The permissions that some steps need.
pub(super) fn needs_of<'a, S: Iterator<Item = Step<'a>>>(
    steps: impl Fn() -> S,
) -> impl Iterator<Item = (Permission, &'a [u8])> {
    let written = steps().filter(Step::writes).flat_map(|step| step.keys());
    let read = steps().filter(Step::reads).map(|step| (Permission::Read, step.key));
    written.map(|key| (Permission::Write, key)).chain(read)
}

/// Checks a permission for each of some keys.
pub(super) fn check_keys<'a>(
    database: u8,
    mut needed: impl Iterator<Item = (Permission, &'a [u8])>,
    allows: impl Fn(Permission, &[u8]) -> bool,
) -> Result<(), Lack<'a>> {
    needed
        .find(|(permission, key)| !allows(*permission, key))
        .map_or(Ok(()), |(permission, key)| {
            Err(Lack {
                permission,
                scope: Scope::Key(key),
                database,
            })
        })
}

/// What an operation watches, and whether that is a key as opposed to a prefix.
#[inline]
pub(super) fn watched<'a>(operation: &Operation<'a>) -> Option<(&'a [u8], bool)> {
    match *operation {
        Operation::Watch(Watch { prefix, is_key, .. }) => Some((prefix, is_key)),
        Operation::Access {
            verb: AccessVerb::AuthorizeWatch,
            body: [is_key, prefix @ ..],
        } => Some((prefix, *is_key != 0)),
        _ => None,
    }
}

/// The details of an administrative operation that the audit log records. `None` for one that only reads state.
pub(super) fn audited(operation: &Operation<'_>) -> Option<String> {
    use generation_proto::backup::Backup;
    use generation_proto::cluster::{NodeInfo, ShardSources, decode_nodes, decode_shards};
    match *operation {
        Operation::TakeSnapshot { shard } => Some(format!("shard {shard}")),
        Operation::MoveShard { shard, core } => Some(format!("shard {shard} to core {core}")),
        Operation::Backup(Backup::RaiseVersions { shard, .. }) => Some(format!("restore into shard {shard}")),
        Operation::Backup(Backup::ImportOrder {
            shard, is_first: true, ..
        }) => Some(format!("eviction order of shard {shard}")),
        Operation::Backup(Backup::Describe { shard: 0 }) => Some("start of a backup or a restore".to_owned()),
        Operation::Cluster { verb, body } => match verb {
            Verb::Describe | Verb::Records | Verb::Progress => return None,
            Verb::Found | Verb::Adopt | Verb::Rebalance => None,
            Verb::Join => NodeInfo::decode(body).map(|info| format!("node {} at {}", info.node, info.addr)),
            Verb::Drain | Verb::Resume | Verb::Decommission => decode_nodes(body).map(|[node]| format!("node {node}")),
            Verb::Replace => decode_nodes(body).map(|[dead, with]| format!("node {dead} with node {with}")),
            Verb::Configure => decode_setting(body).map(|(name, value)| format!("{name} = {value}")),
            Verb::Recover => match ShardSources::decode(body) {
                Some(request) => Some(format!("shards and their sources {:?}", request.sources)),
                None => decode_shards(body).map(|shards| format!("shards {shards:?}")),
            },
        }
        .or_else(|| Some(String::new())),
        Operation::Hello(_)
        | Operation::Ping { .. }
        | Operation::Map
        | Operation::Stats
        | Operation::Diagnostics(_)
        | Operation::Leaders
        | Operation::Get { .. }
        | Operation::Put { .. }
        | Operation::Delete { .. }
        | Operation::Incr { .. }
        | Operation::Touch { .. }
        | Operation::Txn(_)
        | Operation::TxnRead(_)
        | Operation::Job(_)
        | Operation::Query(_)
        | Operation::Load(_)
        | Operation::DeletePrefix(_)
        | Operation::MultiGet(_)
        | Operation::MultiPut(_)
        | Operation::MultiDelete(_)
        | Operation::MultiTxn(_)
        | Operation::Renew(_)
        | Operation::Register(_)
        | Operation::Keys(_)
        | Operation::Entries(_)
        | Operation::Watch(_)
        | Operation::Scan(_)
        | Operation::Range(_)
        | Operation::Count { .. }
        | Operation::OpenSession(_)
        | Operation::CloseSession(_)
        | Operation::Backup(_)
        | Operation::Access { .. } => None,
    }
}

/// An operation's name in the audit log.
pub(super) fn name(operation: &Operation<'_>) -> String {
    match operation {
        Operation::Cluster { verb, .. } => format!("Cluster.{verb:?}"),
        Operation::Access { verb, .. } => format!("Access.{verb:?}"),
        _ => format!("{:?}", operation.opcode()),
    }
}

/// What a client without the permission to write a channel may not do.
pub(in crate::service) fn publishing(database: u8, channel: &[u8]) -> String {
    format!("write the channel {} in database {database}", show(channel))
}

/// The start of a key, quoted and escaped.
pub(super) fn show(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_BYTES { "..." } else { "" };
    format!("\"{}{more}\"", bytes[..bytes.len().min(SHOWN_BYTES)].escape_ascii())
}

#[inline]
fn need<'a>(grants: &Grants, permission: Permission, scope: Scope<'a>) -> Result<(), Lack<'a>> {
    let is_allowed = match scope {
        Scope::Key(start) | Scope::Prefix(start) => grants.allows(permission, start),
        Scope::Any => grants.has(permission),
    };
    if is_allowed {
        Ok(())
    } else {
        Err(Lack {
            permission,
            scope,
            database: grants.database(),
        })
    }
}

impl Lack<'_> {
    /// The message for `identity`. It repeats only what the request itself holds.
    pub(super) fn message(&self, identity: &str) -> String {
        let permission = self.permission;
        let place = match self.database {
            0 => String::new(),
            database => format!(" in database {database}"),
        };
        match self.scope {
            Scope::Key(key) => format!("{identity} may not {permission} the key {}{place}", show(key)),
            Scope::Prefix([]) => {
                format!("{identity} may not {permission} every key{place}: name a prefix that it is granted")
            }
            Scope::Prefix(prefix) => format!(
                "{identity} may not {permission} every key with the prefix {}{place}",
                show(prefix)
            ),
            Scope::Any if permission.takes_prefix() => format!("{identity} may not {permission} any key"),
            Scope::Any => format!(
                "{identity} lacks the `{permission}` permission: this operation requires an administrator certificate \
                 (`generation certs admin`), or a role that grants it"
            ),
        }
    }
}
