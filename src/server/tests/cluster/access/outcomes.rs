//! Every operation is counted under what became of it, through every front end. [`cases`] matches on the opcode without a wildcard.

use std::collections::BTreeMap;
use std::fs;

use generation_access::TokenHash;
use generation_host::tls::identity::Role;
use generation_proto::diagnostics::{operation_name, outcome_name};
use generation_proto::reply::Stat;
use generation_proto::request::{Item, ItemList, KeyList};
use generation_proto::txn::{Compare, Step, Test};
use generation_proto::{Idempotency, Opcode, Operation, Reply, RequestOptions, ShardSession, Status};
use serde_json::json;
use tokio::runtime::Runtime;

use super::front_ends::{Https, Quic, Site};
use super::matrix::{self, buffer, load, multi_txn, query, txn};
use crate::processes::wait_until;

/// More than a full node has left. `LONG` in a request line stands for as many letters.
const LONG: usize = 50_000;

#[derive(Debug)]
enum Via {
    Quic(Operation<'static>),
    Http(&'static str),
    Redis(&'static [&'static str]),
}

/// Requests to a full `no-evict` node that has the keys `text` and `list`, and their outcomes. The requests of [`matrix::cases`] come on top.
#[expect(clippy::too_many_lines, reason = "one arm for each opcode")]
fn cases(opcode: Opcode) -> Vec<(Via, Status)> {
    use Status::{ConditionFailed, InvalidArgument, NotANumber, NotFound, Ok, OutOfMemory, WrongType};
    use Via::{Http, Quic, Redis};
    let long = &*vec![b'x'; LONG].leak();
    let keys = |keys: [&[u8]; 2]| KeyList::build(keys, buffer());
    match opcode {
        Opcode::Get => vec![
            (Http("GET /v1/kv/text"), Ok),
            (Http("GET /v1/kv/absent"), NotFound),
            (Redis(&["GET", "absent"]), NotFound),
            (Http("GET /v1/kv/list"), WrongType),
        ],
        Opcode::Put => vec![
            (Http("PUT /v1/kv/new LONG"), OutOfMemory),
            (Redis(&["SET", "new", "LONG"]), OutOfMemory),
        ],
        Opcode::Delete => vec![
            (Http("DELETE /v1/kv/absent"), NotFound),
            (Redis(&["DEL", "absent"]), NotFound),
        ],
        Opcode::Incr => vec![
            (Http("POST /v1/incr/LONG"), OutOfMemory),
            (Redis(&["INCR", "text"]), NotANumber),
        ],
        Opcode::Touch => vec![(Http("POST /v1/touch/absent?ttl=1h"), NotFound)],
        Opcode::Txn => {
            let key = &b"text"[..];
            let test = Test::Absent;
            let mut cases = vec![
                (Quic(txn(&[], &[Step::put(key, b"text")], &[])), Ok),
                (
                    Quic(txn(&[Compare { key, test }], &[Step::put(key, b"")], &[])),
                    ConditionFailed,
                ),
                (Http("POST /v1/incr/LONG?ttl=1m"), OutOfMemory),
                (Http("PUT /v1/kv/lock?ttl=10s&pin=true LONG"), OutOfMemory),
                (Http("POST /v1/incr/text?ttl=1m"), NotANumber),
                (Redis(&["APPEND", "new", "LONG"]), OutOfMemory),
            ];
            // These keys lie on both cores.
            let refused = |key: &str| (Quic(txn(&[], &[Step::put(key.as_bytes(), long)], &[])), OutOfMemory);
            cases.extend(["app/1", "app/2", "app/4", "other"].map(refused));
            cases
        }
        Opcode::TxnRead => vec![
            (Quic(txn(&[], &[Step::get(b"text")], &[])), Ok),
            (Quic(txn(&[], &[Step::get(b"absent")], &[])), NotFound),
            (Http(r#"POST /v1/txn {"then":[{"op":"get","key":"absent"}]}"#), NotFound),
            (Redis(&["STRLEN", "absent"]), NotFound),
        ],
        Opcode::Job => vec![
            (Redis(&["EVAL", "return redis.call('get', KEYS[1])", "1", "text"]), Ok),
            (
                Redis(&["EVAL", "redis.call('set', KEYS[1], ARGV[1])", "1", "new", "LONG"]),
                OutOfMemory,
            ),
            (
                Redis(&["EVAL", "redis.call('incr', KEYS[1])", "1", "text"]),
                InvalidArgument,
            ),
        ],
        Opcode::Query => vec![
            (Quic(query(&[b"list"])), Ok),
            (Http("GET /v1/items/absent"), NotFound),
            (Http("GET /v1/items/text"), WrongType),
            (Redis(&["LRANGE", "list", "0", "-1"]), Ok),
        ],
        Opcode::Load => vec![(Quic(load(b"list", b"1")), Ok), (Quic(load(b"new", long)), OutOfMemory)],
        Opcode::MultiGet => vec![
            (Quic(Operation::MultiGet(keys([b"text", b"absent"]))), Ok),
            (Quic(Operation::MultiGet(keys([b"none", b"absent"]))), NotFound),
        ],
        Opcode::MultiPut => {
            let items = [(&b"text"[..], &b"text"[..]), (&b"new"[..], long)].map(|(key, value)| Item {
                key,
                value,
                ttl_ms: None,
            });
            vec![(Quic(Operation::MultiPut(ItemList::build(items, buffer()))), OutOfMemory)]
        }
        Opcode::MultiDelete => vec![(Quic(Operation::MultiDelete(keys([b"none", b"absent"]))), NotFound)],
        Opcode::MultiTxn => {
            let put = Step::put(b"text", b"text");
            let skipped = put.when(Test::Absent);
            // These keys lie on both cores.
            let refused = |key: &str| (Quic(multi_txn([put, Step::put(key.as_bytes(), long)])), OutOfMemory);
            let mut cases = vec![
                (Quic(multi_txn([skipped, put])), Ok),
                (Quic(multi_txn([skipped, skipped])), ConditionFailed),
            ];
            cases.extend(["app/1", "app/2", "app/4", "other"].map(refused));
            cases
        }
        Opcode::Register => vec![(Quic(matrix::register(b"new", long)), OutOfMemory)],
        Opcode::Renew => vec![
            (Quic(matrix::renew([b"none", b"absent"])), NotFound),
            (Quic(matrix::renew([b"text", b"absent"])), ConditionFailed),
        ],
        Opcode::DeletePrefix => vec![(Http("DELETE /v1/keys?prefix=absent"), Ok)],
        Opcode::Keys => vec![(Http("GET /v1/keys?prefix=text"), Ok)],
        Opcode::Entries => vec![(Http("GET /v1/entries?prefix=text"), Ok)],
        Opcode::Scan => vec![(Redis(&["SCAN", "0"]), Ok)],
        Opcode::Range => vec![(Http("GET /v1/keys?prefix=text&order=asc"), InvalidArgument)],
        Opcode::Count => vec![(Redis(&["DBSIZE"]), Ok)],
        // The status says all, and the matrix has their requests.
        Opcode::Hello
        | Opcode::Ping
        | Opcode::Map
        | Opcode::Stats
        | Opcode::Leaders
        | Opcode::Watch
        | Opcode::OpenSession
        | Opcode::CloseSession
        | Opcode::TakeSnapshot
        | Opcode::Cluster
        | Opcode::MoveShard
        | Opcode::Backup
        | Opcode::Access
        | Opcode::Diagnostics => Vec::new(),
    }
}

/// A node with all front ends, an administrator, and a tenant of `app/`.
struct Scene {
    runtime: Runtime,
    admin: Quic,
    tenant: Quic,
    site: Site,
}

impl Scene {
    fn start(sections: &str) -> Self {
        let token = |name| json!({ "sha256": TokenHash::of(name), "roles": [name] });
        let policy = json!({
            "roles": { "admin": [{ "allow": ["admin"] }], "tenant": [{ "allow": ["read", "write", "watch"], "prefix": "app/" }] },
            "bindings": { "client/admin": ["admin"], "client/tenant": ["tenant"] },
            "tokens": { "admin": token("admin"), "tenant": token("tenant") },
        });
        let more = format!("policy = 'no-evict'\n[redis]\nlisten = '127.0.0.1:0'\ntls = false\n{sections}");
        let site = Site::start_with(&policy.to_string(), None, &more);
        let runtime = Runtime::new().unwrap();
        let connect = |name: &str| runtime.block_on(Quic::connect(&site, &site.issue(Role::Client(name.to_owned()))));
        let admin = connect("admin");
        let tenant = connect("tenant");
        Self {
            runtime,
            admin,
            tenant,
            site,
        }
    }

    fn https(&self, token: &str) -> Https {
        let config = self.site.issue(Role::Client(token.to_owned()));
        Https::new(&self.site, &config, Some(token.to_owned()))
    }

    fn redis(&self, token: &str, words: &[&str]) -> String {
        let url = format!("redis://:{token}@{}", self.site.node().redis_address().unwrap());
        let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
        let reply = redis::cmd(words[0])
            .arg(&words[1..])
            .query::<redis::Value>(&mut connection);
        format!("{reply:?}")
    }

    fn call(&self, operation: Operation<'_>) -> Status {
        self.runtime.block_on(self.admin.call(operation))
    }

    /// An operation's counters, by outcome.
    fn counts(&self, opcode: Opcode) -> BTreeMap<String, u64> {
        let frame = self
            .runtime
            .block_on(self.admin.reply(Operation::Stats, RequestOptions::default()));
        let prefix = format!("node.requests.{}.", operation_name(opcode.code()));
        let stats = Stat::decode_all(Reply::decode(&frame).unwrap().body).map(Result::unwrap);
        let outcome = |stat: Stat<'_>| Some((stat.name.strip_prefix(&prefix)?.to_owned(), stat.value));
        stats.filter_map(outcome).collect()
    }

    /// The result of `send`, and the outcomes that were counted meanwhile.
    fn outcomes<T>(&self, opcode: Opcode, send: impl FnOnce() -> T) -> (T, Vec<String>) {
        let before = self.counts(opcode);
        let result = send();
        let after = self.counts(opcode);
        let risen = after
            .into_iter()
            .filter(|(name, count)| before.get(name) != Some(count));
        (result, risen.map(|(name, _)| name).collect())
    }
}

#[test]
fn every_operation_is_counted_by_its_outcome_on_every_front_end() {
    let scene = Scene::start("");
    let https = scene.https("admin");
    let long = "x".repeat(LONG);
    assert_eq!(https.call("PUT /v1/kv/text text").0, 200);
    wait_until("a list", || scene.call(load(b"list", b"1")) == Status::Ok);
    let mut keys = (0..).map(|n: u32| n.to_string());
    let mut refusals = 0;
    while refusals < 16 {
        let key = keys.next().unwrap();
        let value = &long.as_bytes()[..LONG / 2];
        let status = scene.call(Operation::Put {
            key: key.as_bytes(),
            value,
        });
        refusals = if status == Status::OutOfMemory { refusals + 1 } else { 0 };
    }
    wait_until("a full node in the metrics", || {
        let metrics = https.call("GET /metrics").1;
        metrics.contains("\ngeneration_memory_unevictable_ratio 0.9")
    });

    let mut wrong = Vec::new();
    for &opcode in Opcode::ALL {
        for (via, expected) in cases(opcode) {
            let mut counted = Vec::new();
            // A write may first wait for the budget of other shards.
            wait_until("an outcome", || {
                ((), counted) = scene.outcomes(opcode, || match via {
                    Via::Quic(operation) => drop(scene.call(operation)),
                    Via::Http(line) => drop(https.call(&line.replace("LONG", &long))),
                    Via::Redis(words) => {
                        let words = words.iter().map(|word| if *word == "LONG" { &long[..] } else { *word });
                        scene.redis("admin", &words.collect::<Vec<_>>());
                    }
                });
                counted != ["busy"]
            });
            counted.retain(|outcome| outcome != "busy");
            if counted != [outcome_name(expected.code())] {
                wrong.push(format!("{opcode:?}, {:.100}: {counted:?}", format!("{via:?}")));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");

    for &opcode in Opcode::ALL {
        let has_parts = matches!(
            opcode,
            Opcode::Txn
                | Opcode::TxnRead
                | Opcode::Load
                | Opcode::MultiGet
                | Opcode::MultiPut
                | Opcode::MultiDelete
                | Opcode::MultiTxn
                | Opcode::Renew
        );
        for case in matrix::cases(opcode) {
            for quic in [&scene.admin, &scene.tenant] {
                let (status, counted) = scene.outcomes(opcode, || scene.runtime.block_on(quic.call(case.operation)));
                let is_in_body = has_parts && status == Status::Ok && counted.len() == 1;
                let is_right = is_in_body || counted.contains(&outcome_name(status.code()));
                assert!(is_right, "{:?}: {status}, counted as {counted:?}", case.operation);
            }
        }
    }
}

#[test]
fn a_tenant_follows_a_server_only_into_a_database_that_cannot_displace_the_others() {
    let policy = json!({
        "roles": {
            "tenant": [{ "allow": ["read", "write"], "databases": [1, 2, 3] }],
            "owner": [{ "allow": ["read", "write"] }],
            "admin": [{ "allow": ["admin"] }],
        },
        "bindings": { "client/tenant": ["tenant"], "client/owner": ["owner"], "client/admin": ["admin"] },
    });
    let databases =
        "policy = 'lru'\n[[databases]]\nnumber = 2\nquota = '1MiB'\n[[databases]]\nnumber = 3\npolicy = 'no-evict'";
    let site = Site::start_with(&policy.to_string(), None, databases);
    let runtime = Runtime::new().unwrap();
    let follow = |name: &str, number: u8| {
        let verb = generation_proto::cluster::Verb::Configure;
        let body = buffer();
        generation_proto::cluster::encode_setting(&format!("database.{number}.followed"), "yes", body);
        let client = runtime.block_on(Quic::connect(&site, &site.issue(Role::Client(name.to_owned()))));
        runtime.block_on(client.call(Operation::Cluster { verb, body }))
    };
    assert_eq!(follow("tenant", 1), Status::PermissionDenied);
    assert_eq!(
        [follow("tenant", 2), follow("tenant", 3), follow("owner", 1)],
        [Status::Ok; 3]
    );
}

#[test]
fn a_tenant_sees_neither_backups_nor_the_keys_and_names_of_others() {
    let backups = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    // A file in the place of the directory makes backups fail, and their errors name it.
    let destination = backups.path().join("private-backups");
    fs::write(&destination, "").unwrap();
    let scene = Scene::start(&format!(
        "[backup]\ndestination = '{}/below'\ninterval = '1s'",
        destination.display()
    ));
    let admin = scene.https("admin");
    let tenant = scene.https("tenant");
    assert_eq!(
        admin
            .call(&format!("PUT /v1/kv/private-key {}", "private".repeat(999)))
            .0,
        200
    );
    for path in ["/v1/status", "/v1/console/overview"] {
        wait_until(path, || {
            admin.call(&format!("GET {path}")).1.contains("private-backups")
        });
    }
    let mut seen = Vec::new();
    for path in [
        "/v1/status",
        "/v1/console/overview",
        "/v1/console/session",
        "/metrics",
        "/readyz",
        "/readyz/strict",
    ] {
        let (status, text) = tenant.call(&format!("GET {path}"));
        assert_eq!(status, 200, "{path}");
        seen.push(text);
    }
    assert!(seen[0].contains(r#""backup":null"#));
    assert_eq!(tenant.call("GET /v1/diagnostics").0, 403);
    for command in [
        &["INFO", "everything"][..],
        &["CONFIG", "GET", "*"],
        &["CLIENT", "LIST"],
    ] {
        seen.push(scene.redis("tenant", command));
    }
    for operation in [Operation::Stats, Operation::Map] {
        let frame = scene
            .runtime
            .block_on(scene.tenant.reply(operation, RequestOptions::default()));
        seen.push(String::from_utf8_lossy(&frame.payload).into_owned());
    }
    for text in seen {
        let secrets = ["private", "token/admin", "client/admin"];
        assert!(!secrets.iter().any(|secret| text.contains(secret)), "{text}");
    }

    // Nor may it spend another identity's room for idempotency keys.
    let options = RequestOptions {
        idempotency: Some(Idempotency {
            owner: 1,
            request: 1,
            claimed_at_s: 0,
        }),
        ..RequestOptions::default()
    };
    let claim = Operation::OpenSession(ShardSession { id: 1, shard: 0 });
    let frame = scene.runtime.block_on(scene.tenant.reply(claim, options));
    assert_eq!(
        Reply::decode(&frame).unwrap().meta.status(),
        Some(Status::PermissionDenied)
    );
}
