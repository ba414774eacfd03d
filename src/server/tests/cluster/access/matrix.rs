//! Every operation, for every role, through every front end. [`cases`] matches on the opcode without a wildcard, so a new operation does
//! not compile until it says who may use it.

use std::fs;
use std::io::{ErrorKind, Read as _};
use std::sync::Arc;

use bytes::BytesMut;
use generation_access::TokenHash;
use generation_client::ClientConfig;
use generation_env::types::identity::Credentials;
use generation_host::tls::identity::Role;
use generation_proto::backup::Backup;
use generation_proto::collection::{Items, Kind, Load, Query};
use generation_proto::diagnostics::Topic;
use generation_proto::prefix::DeletePrefix;
use generation_proto::procedure::Procedure;
use generation_proto::range::{Range, end_of_prefix};
use generation_proto::registration::{Register, Renewal, RenewalList};
use generation_proto::request::{Item, ItemList, KeyList};
use generation_proto::txn::{Action, Compare, Program, Relation, Step, Test, TxnList};
use generation_proto::{
    Limits, Opcode, Operation, Place, PlaceList, Scan, ShardSession, Status, Watch, access, close_code, cluster,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use super::front_ends::{HELLO, Https, Pipes, Quic, Site};
use crate::load::block_on;
use crate::processes::wait_until;

/// The policy's roles with their grants. Each is held by `client/ROLE` and by a token whose text is the role's name.
const ROLES: [(&str, &[&str], &str); 8] = [
    ("nothing", &[], ""),
    ("reader", &["read"], "app/"),
    ("writer", &["write"], "app/"),
    ("editor", &["read", "write"], "app/"),
    ("watcher", &["watch"], "app/"),
    ("everywhere", &["read", "write", "watch"], ""),
    ("backup", &["backup"], ""),
    ("admin", &["admin"], ""),
];

/// Besides the roles there are `member`, the node's certificate, and `local`, its process. `admin` may do everything.
type Who = &'static [&'static str];
const ANYONE: Who = &[
    "nothing",
    "reader",
    "writer",
    "editor",
    "watcher",
    "everywhere",
    "backup",
    "member",
    "local",
];
const ADMIN: Who = &[];
const NODES: Who = &["member", "local"];
const BACKUPS: Who = &["backup", "member", "local"];
const ALL_READERS: Who = &["everywhere", "member", "local"];
const ALL_WRITERS: Who = &["everywhere"];
const READERS: Who = &["reader", "editor", "everywhere", "member", "local"];
const WRITERS: Who = &["writer", "editor", "everywhere"];
const EDITORS: Who = &["editor", "everywhere"];
const WATCHERS: Who = &["watcher", "everywhere", "member", "local"];

pub(super) struct Case {
    pub(super) operation: Operation<'static>,
    /// The same over HTTP, if it has a route.
    http: Option<String>,
    allowed: Who,
}

fn policy() -> Value {
    let mut policy = json!({ "roles": {}, "bindings": {}, "tokens": {} });
    for (role, allow, prefix) in ROLES {
        let grants = (!allow.is_empty()).then(|| json!({ "allow": allow, "prefix": prefix }));
        policy["roles"][role] = grants.into_iter().collect();
        policy["bindings"][format!("client/{role}")] = json!([role]);
        policy["tokens"][role] = json!({ "sha256": TokenHash::of(role), "roles": [role] });
    }
    policy
}

pub(super) fn buffer() -> &'static mut BytesMut {
    Box::leak(Box::default())
}

fn native(operation: Operation<'static>, allowed: Who) -> Case {
    Case {
        operation,
        http: None,
        allowed,
    }
}

fn range(start: &'static [u8], end: &'static [u8]) -> Operation<'static> {
    Operation::Range(Range {
        shard: 0,
        limit: 10,
        max_bytes: 1_000,
        has_values: true,
        is_descending: false,
        start,
        end,
    })
}

/// Cases for names inside and outside the prefix `app/`. `http` has `KEY` in the place of the name.
fn keyed(
    names: &[&'static str],
    http: &str,
    (inside, outside): (Who, Who),
    operation: impl Fn(&'static [u8]) -> Operation<'static>,
) -> Vec<Case> {
    let case = |name: &&'static str| Case {
        operation: operation(name.as_bytes()),
        http: (!http.is_empty()).then(|| http.replace("KEY", name)),
        allowed: if name.starts_with("app/") { inside } else { outside },
    };
    names.iter().map(case).collect()
}

pub(super) fn txn(compares: &[Compare<'_>], then: &[Step<'_>], otherwise: &[Step<'_>]) -> Operation<'static> {
    let program = Program {
        compares,
        then,
        otherwise,
        ..Program::default()
    };
    program.build(&Limits::default(), buffer()).unwrap().operation()
}

pub(super) fn multi_txn(steps: [Step<'_>; 2]) -> Operation<'static> {
    Operation::MultiTxn(TxnList::build(steps, buffer()))
}

pub(super) const fn register(key: &'static [u8], value: &'static [u8]) -> Operation<'static> {
    let ttl_ms = 3_600_000;
    Operation::Register(Register::Write { key, value, ttl_ms })
}

/// Renewals under a version that no entry has.
pub(super) fn renew(keys: [&[u8]; 2]) -> Operation<'static> {
    let renewals = keys.map(|key| Renewal {
        key,
        version: 1,
        ttl_ms: 1_000,
    });
    Operation::Renew(RenewalList::build(renewals, buffer()))
}

/// A read of the first key's items.
pub(super) fn query(keys: &[&[u8]]) -> Operation<'static> {
    let program = const { &Query::items(10) };
    Operation::Query(Query::new(keys.iter().copied(), program, Box::leak(Box::default())))
}

/// A list of one element.
pub(super) fn load(key: &'static [u8], element: &[u8]) -> Operation<'static> {
    let mut items = Vec::new();
    Items::put(&mut items, b"", element);
    Operation::Load(Load {
        key,
        kind: Kind::List,
        offset: 0,
        expires_at_ms: 0,
        if_absent: false,
        is_piece: false,
        is_string: false,
        is_pinned: false,
        items: Items::new(items.leak()).unwrap(),
    })
}

/// Whatever reveals a value needs `read`, and every key counts, also in the list that is not chosen.
fn transactions() -> Vec<Case> {
    let inside = &b"app/{t}"[..];
    let outside = &b"other{t}"[..];
    let put = Step::put(inside, b"1");
    let present = |key| {
        [Compare {
            key,
            test: Test::Present,
        }]
    };
    let rename = |key, to| [Step::new(key, Action::Rename { to, if_absent: false })];
    let cases = [
        (txn(&[], &[put.when(Test::Absent)], &[]), WRITERS),
        (txn(&[], &[put.returning_value()], &[]), EDITORS),
        (txn(&[], &[put.when(Test::Value(Relation::Less, b"5"))], &[]), EDITORS),
        (
            txn(&[], &[Step::new(inside, Action::Append { value: b"1" })], &[]),
            EDITORS,
        ),
        (txn(&present(inside), &[put], &[]), EDITORS),
        (txn(&present(outside), &[put], &[]), ALL_WRITERS),
        (txn(&[], &[put], &[Step::put(outside, b"1")]), ALL_WRITERS),
        (txn(&[], &[put, Step::get(outside)], &[]), ALL_WRITERS),
        (txn(&[], &rename(inside, outside), &[]), ALL_WRITERS),
        (txn(&[], &rename(outside, inside), &[]), ALL_WRITERS),
    ];
    cases.map(|(operation, allowed)| native(operation, allowed)).into()
}

#[expect(clippy::too_many_lines, reason = "one arm for each opcode")]
pub(super) fn cases(opcode: Opcode) -> Vec<Case> {
    // The keys lie on both cores.
    const KEYS: &[&str] = &["app/1", "app/2", "app/4", "app", "apq/1", "other"];
    const PREFIXES: &[&str] = &["app/", "app/x", "app", ""];
    let read = (READERS, ALL_READERS);
    let write = (WRITERS, ALL_WRITERS);
    let watching = (WATCHERS, ALL_READERS);
    // In a request with several keys, the one that decides comes last.
    let pair = |key| KeyList::build([&b"app/1"[..], key], buffer());
    let batch = |op: &str| format!(r#"POST /v1/batch {{"operations":[{{{op},"key":"app/1"}},{{{op},"key":"KEY"}}]}}"#);
    let scan = |prefix| Scan {
        shard: 0,
        limit: 10,
        cursor: 0,
        prefix,
    };
    let watch = |prefix, is_key| {
        let place = Place {
            shard: 0,
            epoch: 0,
            after: 0,
        };
        Operation::Watch(Watch {
            prefix,
            is_key,
            values: true,
            places: PlaceList::build([place], buffer()),
        })
    };
    let session = ShardSession { id: 1 << 100, shard: 0 };
    let with_route = |case: Case, route: &str| Case {
        http: Some(route.to_owned()),
        ..case
    };
    match opcode {
        Opcode::Hello => vec![native(HELLO, ANYONE)],
        Opcode::Ping => vec![native(Operation::Ping { payload: b"" }, ANYONE)],
        Opcode::Map => vec![native(Operation::Map, ANYONE)],
        Opcode::Stats => vec![with_route(native(Operation::Stats, ANYONE), "GET /v1/status")],
        Opcode::Leaders => vec![native(Operation::Leaders, ANYONE)],
        Opcode::Get => keyed(KEYS, "GET /v1/kv/KEY", read, |key| Operation::Get { key }),
        Opcode::Put => keyed(KEYS, "PUT /v1/kv/KEY 1", write, |key| Operation::Put {
            key,
            value: b"1",
        }),
        Opcode::Delete => keyed(KEYS, "DELETE /v1/kv/KEY", write, |key| Operation::Delete { key }),
        Opcode::Touch => keyed(KEYS, "POST /v1/touch/KEY?ttl=1h", write, |key| Operation::Touch { key }),
        Opcode::Incr => keyed(KEYS, "POST /v1/incr/KEY", (EDITORS, ALL_WRITERS), |key| {
            Operation::Incr { key, delta: 1 }
        }),
        Opcode::Txn => transactions(),
        Opcode::TxnRead => keyed(KEYS, "", read, |key| txn(&[], &[Step::get(key)], &[])),
        Opcode::Job => {
            let job = Procedure {
                slot: Some(0),
                databases: 1,
                program: b"",
                caller: b"",
            };
            // The head of a follower's program.
            let program = b"\x82\0\0\0\0";
            let caller = b"grants";
            vec![
                native(Operation::Job(job), &[]),
                native(Operation::Job(Procedure { program, ..job }), &["everywhere", "admin"]),
                native(
                    Operation::Job(Procedure {
                        program,
                        databases: 0,
                        ..job
                    }),
                    &["admin"],
                ),
                native(Operation::Job(Procedure { program, caller, ..job }), &[]),
            ]
        }
        Opcode::Query => {
            let mut cases = keyed(KEYS, "GET /v1/items/KEY", read, |key| query(&[key]));
            cases.extend(keyed(&["app/{t}2", "other{t}"], "", read, |key| {
                query(&[b"app/{t}", key])
            }));
            cases
        }
        Opcode::Load => keyed(&["app/list", "app/queue", "other-list"], "", write, |key| {
            load(key, b"1")
        }),
        Opcode::DeletePrefix => keyed(PREFIXES, "", write, |prefix| {
            Operation::DeletePrefix(DeletePrefix {
                shard: 0,
                dry_run: true,
                limit: 10,
                cursor: 0,
                prefix,
            })
        }),
        Opcode::MultiGet => keyed(KEYS, &batch(r#""op":"get""#), read, |key| {
            Operation::MultiGet(pair(key))
        }),
        Opcode::MultiDelete => keyed(KEYS, &batch(r#""op":"delete""#), write, |key| {
            Operation::MultiDelete(pair(key))
        }),
        Opcode::MultiPut => keyed(KEYS, &batch(r#""op":"put","value":"1""#), write, |key| {
            let value = &b"1"[..];
            let ttl_ms = None;
            let items = [&b"app/1"[..], key].map(|key| Item { key, value, ttl_ms });
            Operation::MultiPut(ItemList::build(items, buffer()))
        }),
        Opcode::MultiTxn => {
            let put_if = |key, test| multi_txn([Step::put(b"app/1", b"1"), Step::put(key, b"1").when(test)]);
            let compared = |key| put_if(key, Test::Value(Relation::Equal, b"1"));
            let mut cases = keyed(KEYS, "", write, |key| put_if(key, Test::Present));
            cases.extend(keyed(KEYS, "", (EDITORS, ALL_WRITERS), compared));
            cases
        }
        Opcode::Register => keyed(KEYS, "", write, |key| register(key, b"1")),
        Opcode::Renew => keyed(KEYS, "", write, |key| renew([b"app/1", key])),
        Opcode::Keys => keyed(PREFIXES, "GET /v1/keys?prefix=KEY", read, |prefix| {
            Operation::Keys(scan(prefix))
        }),
        Opcode::Entries => keyed(PREFIXES, "GET /v1/entries?prefix=KEY", read, |prefix| {
            Operation::Entries(scan(prefix))
        }),
        Opcode::Scan => keyed(PREFIXES, "", read, |prefix| Operation::Scan(scan(prefix))),
        Opcode::Range => {
            let mut cases = keyed(PREFIXES, "GET /v1/keys?order=desc&prefix=KEY", read, |prefix| {
                range(prefix, end_of_prefix(prefix).leak())
            });
            cases.extend([
                native(range(b"app/1", b"app/5"), READERS),
                native(range(b"app/1", b"app0\0"), ALL_READERS),
                native(range(b"app/1", b""), ALL_READERS),
                native(range(b"app.", b"app/5"), ALL_READERS),
            ]);
            cases
        }
        Opcode::Count => vec![native(
            Operation::Count {
                shard: 0,
                databases: u16::MAX,
            },
            ALL_READERS,
        )],
        Opcode::Watch => {
            let mut cases = keyed(PREFIXES, "GET /v1/watch?prefix=KEY", watching, |prefix| {
                watch(prefix, false)
            });
            cases.extend(keyed(KEYS, "GET /v1/watch?key=KEY", watching, |key| watch(key, true)));
            cases
        }
        Opcode::OpenSession => vec![native(Operation::OpenSession(session), WRITERS)],
        Opcode::CloseSession => vec![native(Operation::CloseSession(session), WRITERS)],
        Opcode::TakeSnapshot => vec![native(Operation::TakeSnapshot { shard: 0 }, ADMIN)],
        Opcode::MoveShard => vec![native(Operation::MoveShard { shard: 0, core: 1 }, ADMIN)],
        Opcode::Cluster => {
            let case = |&verb: &cluster::Verb| {
                let reports = matches!(verb, cluster::Verb::Records | cluster::Verb::Progress);
                native(
                    Operation::Cluster { verb, body: &[] },
                    if reports { NODES } else { ADMIN },
                )
            };
            let setting = |(name, value, allowed)| {
                let verb = cluster::Verb::Configure;
                let body = buffer();
                cluster::encode_setting(name, value, body);
                native(Operation::Cluster { verb, body }, allowed)
            };
            let settings = [
                ("database.9.followed", "no", ALL_WRITERS),
                ("database.9.reads", "linearizable", ADMIN),
            ];
            let verbs = cluster::Verb::ALL.iter().map(case);
            verbs.chain(settings.map(setting)).collect()
        }
        Opcode::Backup => {
            let shard = 0;
            let image = 1;
            let offset = 1;
            let len = 1;
            let known_index = 0;
            let reading = [
                Backup::Describe { shard },
                Backup::Read {
                    shard,
                    image,
                    offset,
                    len,
                },
                Backup::Close { shard, image },
                Backup::Schedule,
                Backup::HoldMoves {
                    shard,
                    holder: image,
                    lease_ms: 0,
                },
            ];
            let reading = reading.map(|request| native(Operation::Backup(request), BACKUPS));
            let raise = native(Operation::Backup(Backup::RaiseVersions { shard, known_index }), ADMIN);
            let fill = native(Operation::Backup(Backup::Fill { shard, lease_ms: 0 }), ADMIN);
            let order = Backup::ImportOrder {
                shard,
                index: 0,
                is_first: true,
                is_last: true,
            };
            let order = native(Operation::Backup(order), ADMIN);
            reading.into_iter().chain([raise, fill, order]).collect()
        }
        Opcode::Access => {
            let of_verb = |&verb: &access::Verb| {
                let case = |body, allowed| native(Operation::Access { verb, body }, allowed);
                match verb {
                    access::Verb::Whoami | access::Verb::RevokedSerials => vec![case(b"", ANYONE)],
                    access::Verb::Enforced | access::Verb::Read => vec![case(b"", BACKUPS)],
                    access::Verb::Write => vec![case(b"{}", ADMIN)],
                    access::Verb::AuthorizeWatch => {
                        vec![case(b"\0app/", WATCHERS), case(b"\0", ALL_READERS), case(b"", ADMIN)]
                    }
                    other => panic!("{other:?} has no case"),
                }
            };
            access::Verb::ALL.iter().flat_map(of_verb).collect()
        }
        Opcode::Diagnostics => vec![
            native(Operation::Diagnostics(Topic::Requests), NODES),
            native(Operation::Diagnostics(Topic::Readiness), NODES),
            native(Operation::Diagnostics(Topic::Serving), NODES),
            native(Operation::Diagnostics(Topic::Spans), &["local"]),
        ],
    }
}

/// Asks `is_denied` about every case, and compares its answers with what `who` is allowed. `None`: the front end has no such request.
fn check(front_end: &str, who: &str, mut is_denied: impl FnMut(&Case) -> Option<bool>) {
    for &opcode in Opcode::ALL {
        let cases = cases(opcode);
        assert!(!cases.is_empty(), "{opcode:?}");
        // The console sends jobs over the bridge, whose keys are checked where they run. A client may send only a follower's.
        for case in cases
            .into_iter()
            .filter(|_| opcode != Opcode::Job || !front_end.starts_with("the bridge"))
        {
            let is_allowed = (who == "admin" && opcode != Opcode::Job) || case.allowed.contains(&who);
            assert_eq!(case.operation.opcode(), opcode);
            assert_ne!(
                is_denied(&case),
                Some(is_allowed),
                "{who} over {front_end}: {:?}",
                case.operation
            );
        }
    }
}

/// A certificate for each role, and the node's.
fn certificates(site: &Site) -> Vec<(&'static str, ClientConfig)> {
    let clients = ROLES.map(|(role, ..)| (role, site.issue(Role::Client(role.to_owned()))));
    clients
        .into_iter()
        .chain([("member", site.issue(Role::Node(1)))])
        .collect()
}

fn chain(config: &ClientConfig) -> Credentials {
    Credentials::Certificates(vec![CertificateDer::from_pem_file(&config.certificate).unwrap()])
}

#[test]
fn quic_and_the_bridge_allow_each_role_what_it_is_granted() {
    let mut pipes = Pipes::new();
    let site = Site::start(&policy().to_string(), Some(Arc::clone(&pipes.queue)));
    let mut credentials = vec![("local", Credentials::Local)];
    credentials.extend(ROLES.map(|(role, ..)| (role, Credentials::Token(role.to_owned()))));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    for (who, config) in certificates(&site) {
        let quic = runtime.block_on(Quic::connect(&site, &config));
        check("QUIC", who, |case| {
            Some(runtime.block_on(quic.call(case.operation)) == Status::PermissionDenied)
        });
        credentials.push((who, chain(&config)));
    }
    for (who, credentials) in &credentials {
        check(&format!("the bridge, by {credentials:?}"), who, |case| {
            Some(pipes.call(&site, credentials, case.operation).unwrap() == Status::PermissionDenied)
        });
    }
    for stranger in [chain(&site.issue(Role::Node(2))), Credentials::Token(String::new())] {
        assert_eq!(
            pipes.call(&site, &stranger, Operation::Map),
            Err(close_code::UNAUTHORIZED)
        );
    }

    // A request that is refused whole has written none of its keys.
    let items = [&b"app/new"[..], b"other"].map(|key| Item {
        key,
        value: b"",
        ttl_ms: None,
    });
    block_on(async {
        let editor = Quic::connect(&site, &site.issue(Role::Client("editor".to_owned()))).await;
        let put = Operation::MultiPut(ItemList::build(items, buffer()));
        assert_eq!(editor.call(put).await, Status::PermissionDenied);
        assert_eq!(editor.call(Operation::Get { key: b"app/new" }).await, Status::NotFound);
    });
}

#[test]
fn http_allows_each_role_what_it_is_granted_until_it_is_revoked() {
    let mut policy = policy();
    let site = Site::start(&policy.to_string(), None);
    for (who, config) in certificates(&site) {
        for token in [None]
            .into_iter()
            .chain((who != "member").then(|| Some(who.to_owned())))
        {
            let https = Https::new(&site, &config, token.clone());
            check(&format!("HTTP, with the token {token:?}"), who, |case| {
                let line = case.http.as_ref()?;
                let (status, rest) = https.call(line);
                // Only a request that is permitted reaches the shard that refuses it so.
                let is_refused_by_shard = rest.contains("wrong_type") || rest.contains("is not ordered");
                assert!(
                    [200, 201, 204, 403, 404].contains(&status) || is_refused_by_shard,
                    "{who}: {line}: {status} {rest}"
                );
                assert!(!rest.contains("unknown_route"), "{line}");
                // A batch has a result for each operation.
                Some(status == 403 || rest.contains("permission_denied"))
            });
        }
    }

    let config = site.issue(Role::Client("nothing".to_owned()));
    let [watcher, everywhere, admin] =
        ["watcher", "everywhere", "admin"].map(|token| Https::new(&site, &config, Some(token.to_owned())));
    assert_eq!(watcher.call("GET /v1/watch?prefix=app/&entries=true").0, 403);
    let streams = [&watcher, &everywhere, &admin].map(|https| https.open("GET /v1/watch?prefix=app/"));
    policy["roles"]["watcher"][0]["prefix"] = json!("elsewhere/");
    policy["tokens"]["everywhere"]["sha256"] = json!(TokenHash::of("replaced"));
    policy["tokens"]["admin"]["expires"] = json!("2020-01-01T00:00:00Z");
    fs::write(site.path().join("policy.toml"), policy.to_string()).unwrap();
    for (status, mut events) in streams {
        assert_eq!(status, 200);
        let end = events.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(ErrorKind::UnexpectedEof)), "{end:?}");
    }
    wait_until("every core to refuse", || {
        [&watcher, &everywhere, &admin].map(|https| https.call("GET /v1/watch?prefix=app/").0) == [403, 401, 401]
    });
}
