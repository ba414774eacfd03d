//! One message of every kind, as values. Their encodings are in `golden/`.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::BytesMut;
use generation_proto::Opcode;
use generation_proto::cluster::{NodeInfo, Progress, Survivor, Verb, encode_setting};
use generation_proto::collection::{ItemPage, Items, Kind, Load, Query, Resume};
use generation_proto::keyspace::{KeyCount, KeyCounts};
use generation_proto::leaders::ShardLeader;
use generation_proto::map::{Map, Node, NodeState, Replica, Shard, SlotRange};
use generation_proto::options::{Condition, Consistency, Moved, ReplyOptions, RequestOptions, Session};
use generation_proto::peer::{Class, Message, PeerHello, Ping, Quiesce, QuiesceVerb, Refusal, control};
use generation_proto::prefix::{DeletePrefix, Deleted};
use generation_proto::procedure::{Procedure, ProcedureReply};
use generation_proto::range::{Range, RangeEntry, RangePage};
use generation_proto::registration::{Register, Renewal, RenewalList};
use generation_proto::reply::{self, HelloReply, MultiResult, Page, PageEntry, Reply, ReplyMeta, Stat};
use generation_proto::request::{Hello, Item, ItemList, KeyList, Operation, Request, Scan, ShardSession};
use generation_proto::status::Status;
use generation_proto::txn::{
    Abort, Action, Compare, ExpireIf, Expiry, Outcome, Program, Relation, Step, StepResult, Test, TxnList, TxnReply,
};
use generation_proto::watch::{Notice, NoticeKind, Place, PlaceList, Watch};

/// The field `f` with the value `v`.
fn items() -> Items<'static> {
    Items::new(b"\x01\0\0\0\x01\0\0\0fv").unwrap()
}

pub(crate) fn query() -> Operation<'static> {
    let mut query = Query::new([&b"key"[..]], const { &Query::items(100) }, Box::leak(Box::default()));
    query.resume = Resume {
        version: 0x2a_0001,
        skip: 7,
    };
    Operation::Query(query)
}

/// A put while its key has a value, and a delete while its key has a version.
pub(crate) fn multi_txn() -> Operation<'static> {
    let put = Action::Put {
        value: b"one",
        expiry: Expiry::After(60_000),
        pin: false,
    };
    let steps = [
        Step::new(b"alpha", put).when(Test::Value(Relation::Equal, b"old")),
        Step::new(b"beta", Action::Delete).when(Test::Version(Relation::Equal, 0x002a_0001)),
    ];
    Operation::MultiTxn(TxnList::build(steps, Box::leak(Box::default())))
}

pub(crate) fn load() -> Operation<'static> {
    Operation::Load(Load {
        key: b"key",
        kind: Kind::Hash,
        offset: 7,
        expires_at_ms: 1_700_000_000_000,
        if_absent: true,
        is_piece: false,
        is_string: false,
        is_pinned: false,
        items: items(),
    })
}

/// A transaction with every kind of step, and one that only reads.
fn transactions() -> [Operation<'static>; 2] {
    let key = &b"{t}a"[..];
    let to = &b"{t}b"[..];
    let step = |action| Step::new(key, action);
    let value = &b"1"[..];
    let expiry = Expiry::After(60_000);
    let writing = Program {
        continue_on_error: true,
        compares: &[Compare {
            key,
            test: Test::Version(Relation::Less, 7),
        }],
        then: &[
            step(Action::Put {
                value,
                expiry,
                pin: true,
            })
            .when(Test::Absent)
            .returning_value(),
            step(Action::Incr {
                delta: -1,
                min: 0,
                max: 9,
                expiry: Expiry::At(1_700_000_030_000),
            }),
            step(Action::Append { value: b"x" }).when(Test::Present),
            step(Action::SetRange { offset: 4, value: b"y" }),
            step(Action::Expire {
                expiry: Expiry::Never,
                only: ExpireIf::Set,
            }),
            step(Action::Rename { to, if_absent: true }),
            Step::new(to, Action::Delete).when(Test::Value(Relation::Equal, b"z")),
        ],
        otherwise: &[Step::get(key)],
    };
    let reading = Program {
        then: writing.otherwise,
        ..Program::default()
    };
    let limits = generation_proto::Limits::default();
    [writing, reading].map(|program| program.build(&limits, Box::leak(Box::default())).unwrap().operation())
}

/// Every request of the golden vectors, with its name.
#[expect(clippy::too_many_lines, reason = "a list, one entry per kind of request")]
pub(crate) fn each_request(mut visit: impl FnMut(&str, &Request<'_>)) {
    let plain = RequestOptions::default();
    let mut request = |name: &str, options: RequestOptions, operation| {
        let id = 0x0102_0304_0506_0708;
        visit(name, &Request { id, options, operation });
    };
    let mut keys = BytesMut::new();
    let mut items = BytesMut::new();
    let keys = KeyList::build([&b"alpha"[..], b"beta", b"\x00"], &mut keys);
    let item = |key, value, ttl_ms| Item { key, value, ttl_ms };
    let items = ItemList::build(
        [item(&b"alpha"[..], &b"one"[..], None), item(b"beta", b"", Some(60_000))],
        &mut items,
    );
    let scan = Scan {
        shard: 5,
        limit: 1000,
        cursor: 0x1122_3344_5566_7788,
        prefix: b"user:",
    };
    let session = Session {
        id: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
        seq: 300,
        first_unacked: 299,
    };

    let hello = Hello {
        major: 1,
        minor: 11,
        name: "caf\u{e9}/1.0",
    };
    request("hello", plain, Operation::Hello(hello));
    request("ping", plain, Operation::Ping { payload: b"echo" });
    request("map", plain, Operation::Map);
    request("stats", plain, Operation::Stats);
    request(
        "diagnostics",
        plain,
        Operation::Diagnostics(generation_proto::diagnostics::Topic::Requests),
    );
    request("leaders", plain, Operation::Leaders);
    request("get", plain, Operation::Get { key: b"{user1}.name" });
    let options = RequestOptions {
        consistency: Consistency::Session {
            shard: 5,
            epoch: 6,
            index: 7,
        },
        deadline_ms: Some(250),
        map_epoch: Some(9),
        ..plain
    };
    request("get-session", options, Operation::Get { key: b"k" });
    let consistency = Consistency::Stale { max_age_ms: 500 };
    request(
        "get-stale",
        RequestOptions { consistency, ..plain },
        Operation::Get { key: b"k" },
    );
    let put = Operation::Put {
        key: b"key",
        value: b"value",
    };
    request("put", plain, put);
    let options = RequestOptions {
        ttl_ms: Some(30_000),
        condition: Condition::IfAbsent,
        deadline_ms: Some(1000),
        session: Some(session),
        map_epoch: Some(9),
        ..plain
    };
    request("put-if-absent", options, put);
    let condition = Condition::IfVersion(0x0000_0000_002a_0001);
    request("put-if-version", RequestOptions { condition, ..plain }, put);
    request("put-empty", plain, Operation::Put { key: b"k", value: b"" });
    request("delete", plain, Operation::Delete { key: b"key" });
    request("incr", plain, Operation::Incr { key: b"key", delta: -2 });
    let ttl_ms = Some(u64::MAX);
    request(
        "touch",
        RequestOptions { ttl_ms, ..plain },
        Operation::Touch { key: b"key" },
    );
    request("multi-get", plain, Operation::MultiGet(keys));
    request("multi-put", plain, Operation::MultiPut(items));
    request("multi-delete", plain, Operation::MultiDelete(keys));
    request("multi-txn", plain, multi_txn());
    request("renew", plain, renew());
    request("register", plain, register());
    let cursor = 0x5566_7788;
    let database = 3;
    request(
        "scan",
        RequestOptions { database, ..plain },
        Operation::Scan(Scan { cursor, ..scan }),
    );
    let shard = 5;
    let databases = 0x8001;
    request("count", plain, Operation::Count { shard, databases });
    request("range", plain, range());
    request("keys", plain, Operation::Keys(scan));
    request("entries", plain, Operation::Entries(Scan { prefix: b"", ..scan }));
    let place = |shard, epoch, after| Place { shard, epoch, after };
    let mut places = BytesMut::new();
    let watch = Watch {
        prefix: b"user:",
        is_key: false,
        values: true,
        places: PlaceList::build([place(5, 6, 0x002a_ffff), place(9, 0, 0)], &mut places),
    };
    request("watch", plain, Operation::Watch(watch));
    let numbered = RequestOptions {
        session: Some(session),
        ..plain
    };
    request("multi-put-in-session", numbered, Operation::MultiPut(items));
    let session = ShardSession {
        id: session.id,
        shard: 5,
    };
    request("open-session", plain, Operation::OpenSession(session));
    let idempotency = Some(generation_proto::Idempotency {
        owner: 3,
        request: 4,
        claimed_at_s: 0,
    });
    request(
        "claim-key",
        RequestOptions { idempotency, ..plain },
        Operation::OpenSession(session),
    );
    request("close-session", plain, Operation::CloseSession(session));
    request("take-snapshot", plain, Operation::TakeSnapshot { shard: 5 });
    let read = generation_proto::backup::Backup::Read {
        shard: 5,
        image: 7,
        offset: 4096,
        len: 65_536,
    };
    request("backup-read", plain, Operation::Backup(read));
    request("backup-import-order", plain, import_order());
    let verb = generation_proto::access::Verb::Whoami;
    request("access-whoami", plain, Operation::Access { verb, body: &[] });
    let [txn, txn_read] = transactions();
    request("txn", plain, txn);
    request("txn-read", plain, txn_read);
    let step = DeletePrefix {
        shard: 5,
        dry_run: true,
        limit: 1000,
        cursor: scan.cursor,
        prefix: scan.prefix,
    };
    request("delete-prefix", plain, Operation::DeletePrefix(step));
    let job = Procedure {
        slot: Some(0x1234),
        databases: 0b101,
        program: b"program",
        caller: b"caller",
    };
    request("job", plain, Operation::Job(job));
    request("command", plain, command());
    request("query", plain, query());
    request("load", plain, load());
    request("move-shard", plain, Operation::MoveShard { shard: 5, core: 2 });
    let cluster = |verb, body| Operation::Cluster { verb, body };
    request("cluster-describe", plain, cluster(Verb::Describe, &[]));
    let node = 7_u64.to_le_bytes();
    request("cluster-drain", plain, cluster(Verb::Drain, &node));
    let mut setting = BytesMut::new();
    encode_setting("replication-factor", "5", &mut setting);
    request("cluster-configure", plain, cluster(Verb::Configure, &setting));
    let mut survivor = BytesMut::new();
    Survivor { node: 7 }.encode(&mut survivor);
    request("cluster-recover", plain, cluster(Verb::Found, &survivor));
}

/// The map of the golden vectors.
pub(crate) fn map() -> Map {
    let node = |id, addr, cores, state| Node {
        id,
        addr,
        cores,
        state,
        zone: String::new(),
    };
    let replica = |id, node, core| Replica { id, node, core };
    Map {
        epoch: 12,
        cluster: "main".to_owned(),
        nodes: vec![
            node(
                1,
                SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 7400)),
                2,
                NodeState::Up,
            ),
            node(
                2,
                SocketAddr::from((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2), 7401)),
                4,
                NodeState::Down,
            ),
            node(3, SocketAddr::from((Ipv4Addr::LOCALHOST, 7402)), 1, NodeState::Draining),
        ],
        ranges: vec![
            SlotRange {
                first: 0,
                last: 8191,
                shard: 1,
            },
            SlotRange {
                first: 8192,
                last: 16383,
                shard: 0,
            },
        ],
        shards: vec![
            Shard {
                epoch: 3,
                term: 8,
                leader: 1,
                replicas: vec![replica(11, 1, 1), replica(12, 2, 3)],
            },
            Shard::default(),
        ],
    }
}

/// Every reply of the golden vectors, with its name.
#[expect(clippy::too_many_lines, reason = "a list, one entry per kind of reply")]
pub(crate) fn each_reply(mut visit: impl FnMut(&str, &Reply<'_>)) {
    let meta = ReplyMeta {
        version: 0x0000_0000_002a_0001,
        index: 42,
        server_time_ms: 1_700_000_000_000,
        map_epoch: 12,
        shard: 5,
        status: Status::Ok.code(),
        consistency: Consistency::Linearizable.code(),
    };
    let plain = ReplyOptions::default();
    let mut reply = |name: &str, opcode: Opcode, meta: ReplyMeta, options: ReplyOptions<'_>, body: &[u8]| {
        let id = 0x0102_0304_0506_0708;
        let opcode = opcode.code();
        visit(
            name,
            &Reply {
                id,
                opcode,
                meta,
                options,
                body,
            },
        );
    };
    let status = |status: Status| ReplyMeta {
        status: status.code(),
        ..meta
    };

    let mut body = BytesMut::new();
    let hello = HelloReply {
        major: 1,
        minor: 0,
        node: 3,
        core: 1,
        cores: 4,
        max_key_len: 65_535,
        max_value_len: 8 << 20,
        max_frame_len: 8_458_239,
        cluster: "main",
        server: "generation/0.1.0",
    };
    hello.encode(&mut body);
    reply("hello", Opcode::Hello, meta, plain, &body);
    let options = ReplyOptions::message("this node speaks version 1.0");
    reply(
        "hello-version",
        Opcode::Hello,
        status(Status::UnsupportedVersion),
        options,
        &body,
    );
    reply("ping", Opcode::Ping, meta, plain, b"echo");
    body.clear();
    map().encode(&mut body);
    reply("map", Opcode::Map, meta, plain, &body);
    body.clear();
    let mut zoned = map();
    for (node, zone) in zoned.nodes.iter_mut().zip(["b", "", "rack 7"]) {
        zone.clone_into(&mut node.zone);
    }
    zoned.encode(&mut body);
    reply("map-zones", Opcode::Map, meta, plain, &body);
    body.clear();
    for (name, value) in [("node.connections", 50), ("shard.3.used_bytes", u64::MAX)] {
        Stat { name, value }.encode(&mut body);
    }
    reply("stats", Opcode::Stats, meta, plain, &body);
    body.clear();
    for (shard, leader) in [(5, 2), (6, 3)] {
        let leader = Moved {
            epoch: 3,
            term: 8,
            leader,
            core: 1,
        };
        ShardLeader { shard, leader }.encode(&mut body);
    }
    reply("leaders", Opcode::Leaders, meta, plain, &body);

    reply("get", Opcode::Get, meta, plain, b"value");
    let options = ReplyOptions {
        expires_at_ms: Some(1_700_000_030_000),
        age_ms: Some(120),
        ..plain
    };
    let stale = Consistency::Stale { max_age_ms: 0 }.code();
    let consistency = ReplyMeta {
        consistency: stale,
        ..meta
    };
    reply("get-stale", Opcode::Get, consistency, options, b"value");
    let absent = ReplyMeta {
        version: 0,
        ..status(Status::NotFound)
    };
    reply("get-not-found", Opcode::Get, absent, plain, b"");
    reply("put", Opcode::Put, meta, plain, b"");
    reply(
        "put-condition-failed",
        Opcode::Put,
        status(Status::ConditionFailed),
        plain,
        b"",
    );
    reply("delete", Opcode::Delete, meta, plain, b"");
    reply("incr", Opcode::Incr, meta, plain, &(-5_i64).to_le_bytes());
    reply("touch", Opcode::Touch, meta, plain, b"");
    body.clear();
    let result = MultiResult {
        status: Status::Ok.code(),
        consistency: 0,
        shard: 5,
        version: 0x0000_0000_002a_0001,
        index: 42,
        expires_at_ms: 1_700_000_030_000,
        value: b"one",
    };
    let absent = MultiResult {
        status: Status::NotFound.code(),
        shard: 6,
        index: 43,
        ..MultiResult::default()
    };
    result.encode(&mut body);
    absent.encode(&mut body);
    reply("multi-get", Opcode::MultiGet, meta, plain, &body);
    body.clear();
    MultiResult { value: b"", ..result }.encode(&mut body);
    reply("multi-put", Opcode::MultiPut, meta, plain, &body);
    reply("multi-delete", Opcode::MultiDelete, meta, plain, &body);
    reply("multi-txn", Opcode::MultiTxn, meta, plain, &body);
    reply("renew", Opcode::Renew, meta, plain, &body);
    reply("register", Opcode::Register, meta, plain, b"");
    let entry = PageEntry {
        key: b"user:1",
        value: b"",
        version: 0x0000_0000_002a_0001,
        expires_at_ms: 0,
    };
    let page = Page {
        next: 0x1122_3344_5566_7788,
        count: 1,
        done: false,
    };
    body.clear();
    body.extend_from_slice(&page.to_bytes());
    entry.encode(&mut body);
    reply("keys", Opcode::Keys, meta, plain, &body);
    body.clear();
    body.extend_from_slice(
        &Page {
            next: 0x5566_7788,
            ..page
        }
        .to_bytes(),
    );
    entry.encode(&mut body);
    reply("scan", Opcode::Scan, meta, plain, &body);
    body.clear();
    let mut counts = KeyCounts::default();
    counts.0[0] = KeyCount { keys: 300, expiring: 2 };
    counts.0[15] = KeyCount { keys: 1, expiring: 0 };
    counts.encode(&mut body);
    reply("range", Opcode::Range, meta, plain, &range_page());
    reply("count", Opcode::Count, meta, plain, &body);
    body.clear();
    let last = Page {
        next: 0,
        count: 2,
        done: true,
    };
    body.extend_from_slice(&last.to_bytes());
    PageEntry {
        value: b"one",
        expires_at_ms: 1_700_000_030_000,
        ..entry
    }
    .encode(&mut body);
    PageEntry {
        key: b"user:2",
        ..entry
    }
    .encode(&mut body);
    reply("entries", Opcode::Entries, meta, plain, &body);

    body.clear();
    let mark = Notice {
        kind: NoticeKind::Mark,
        shard: 5,
        epoch: 6,
        version: 0x0000_0000_002a_ffff,
        expires_at_ms: 0,
        key: b"",
        value: b"",
    };
    Notice {
        kind: NoticeKind::Put,
        version: 0x0000_0000_002a_0001,
        expires_at_ms: 1_700_000_030_000,
        key: b"user:1",
        value: b"one",
        ..mark
    }
    .encode(&mut body);
    mark.encode(&mut body);
    reply("watch", Opcode::Watch, meta, plain, &body);

    let options = ReplyOptions {
        retry_after_ms: Some(10),
        moved: Some(Moved {
            epoch: 3,
            term: 8,
            leader: 2,
            core: 1,
        }),
        message: Some("led by node 2"),
        ..plain
    };
    let no_version = ReplyMeta { version: 0, ..meta };
    reply("open-session", Opcode::OpenSession, no_version, plain, b"");
    let expired = ReplyMeta {
        version: 0,
        ..status(Status::SessionExpired)
    };
    let unknown = ReplyOptions::message("the session is unknown or has expired");
    reply("close-session-expired", Opcode::CloseSession, expired, unknown, b"");
    reply("take-snapshot", Opcode::TakeSnapshot, no_version, plain, b"");
    let piece = [&[0; 8][..], &[1, 0, 0, 0, 0, 0, 0, 0], b"GNSC"].concat();
    reply("backup-read", Opcode::Backup, no_version, plain, &piece);
    let written = br#"{"stored":true,"version":2}"#;
    reply("access-write", Opcode::Access, no_version, plain, written);
    let mut aborted = BytesMut::new();
    let mut found = BytesMut::new();
    let mut deleted = BytesMut::new();
    let succeeded = TxnReply {
        succeeded: true,
        ..TxnReply::default()
    };
    let abort = Some(Abort {
        step: 1,
        reason: Outcome::OutOfBounds,
    });
    TxnReply {
        abort,
        ..succeeded.clone()
    }
    .encode(&mut aborted);
    reply("txn", Opcode::Txn, no_version, plain, &aborted);
    let results = vec![StepResult {
        outcome: Outcome::Done,
        previous_version: 7,
        version: 7,
        expires_at_ms: 1_700_000_030_000,
        pinned: true,
        number: 3,
        value: Some(b"one"),
    }];
    TxnReply { results, ..succeeded }.encode(&mut found);
    reply("txn-read", Opcode::TxnRead, no_version, plain, &found);
    Deleted {
        count: 17,
        next: Some(99),
    }
    .encode(&mut deleted);
    reply("delete-prefix", Opcode::DeletePrefix, no_version, plain, &deleted);
    let mut job = BytesMut::new();
    ProcedureReply {
        applied: 2,
        refusal: Some(Outcome::OutOfMemory),
        results: Some(b"results"),
    }
    .encode(&mut job);
    reply("job", Opcode::Job, no_version, plain, &job);
    reply("command", Opcode::Job, no_version, plain, b"\0:7\r\n");
    let mut page = 8_u64.to_le_bytes().to_vec();
    let kind = Kind::Hash;
    ItemPage {
        kind,
        total: 9,
        len: 9,
        items: items(),
    }
    .encode(&mut page);
    reply("query", Opcode::Query, no_version, plain, &page);
    reply("load", Opcode::Load, no_version, plain, b"\0\0\x01\0\0\x04\0\0\0:1\r\n");
    reply(
        "wrong-type",
        Opcode::Get,
        ReplyMeta {
            status: Status::WrongType.code(),
            ..no_version
        },
        plain,
        b"",
    );
    reply("move-shard", Opcode::MoveShard, no_version, plain, b"");
    reply(
        "diagnostics",
        Opcode::Diagnostics,
        no_version,
        plain,
        b"\x05\x03\0\0\0\x06\x02\0",
    );
    let mut body = BytesMut::new();
    NodeInfo {
        node: 7,
        directory: 0x1112_1314_1516_1718_191a_1b1c_1d1e_1f20,
        cluster_id: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10,
        cluster: "main".to_owned(),
        records: 3 << 16,
        addr: SocketAddr::from(([10, 0, 0, 7], 7400)),
        zone: "b".to_owned(),
        cores: 4,
        shards: 16,
        is_managed: true,
    }
    .encode(&mut body);
    reply("cluster-described", Opcode::Cluster, no_version, plain, &body);
    body.clear();
    Progress {
        leader: 7,
        steps: vec!["shard 1: node 4 for node 2".to_owned()],
        stuck: vec!["shard 2: it has no leader".to_owned()],
    }
    .encode(&mut body);
    reply("cluster-progress", Opcode::Cluster, no_version, plain, &body);
    let full = ReplyMeta {
        version: 0,
        ..status(Status::DiskFailed)
    };
    let message = ReplyOptions::message("no space left on device");
    reply("take-snapshot-failed", Opcode::TakeSnapshot, full, message, b"");
    reply("moved", Opcode::Put, status(Status::Moved), options, b"");
    let refusal = reply::refusal(
        Opcode::Put.code(),
        0x0102_0304_0506_0708,
        Status::Malformed,
        "cut short",
    );
    visit("refusal", &refusal);
}

/// The hello of the golden vectors.
pub(crate) const PEER_HELLO: PeerHello<'_> = PeerHello {
    version: 1,
    core: 1,
    cores: 2,
    node: 3,
    directory: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
    incarnation: 0x0102_0304_0506_0708,
    cluster: "main",
};

/// The ping of the golden vectors.
pub(crate) const PING: Ping = Ping {
    echo: 0x1122_3344_5566_7788,
    unix_ms: 1_700_000_000_000,
};

/// The proposal of the golden vectors.
pub(crate) const QUIESCE: Quiesce = Quiesce {
    verb: QuiesceVerb::Propose,
    term: 8,
    index: 42,
};

/// Every message between nodes of the golden vectors, with its name and encoding.
pub(crate) fn each_peer_message(mut visit: impl FnMut(&str, &[u8])) {
    let mut message = |name: &str, class: Class, kind: u8, id: u64, payload: &[u8]| {
        let mut encoded = BytesMut::new();
        Message {
            class,
            kind,
            shard: 5,
            id,
            payload: payload.to_vec().into(),
        }
        .encode(&mut encoded);
        visit(name, &encoded);
    };
    let id = 0x0102_0304_0506_0708;
    message("request", Class::Request, 7, id, b"append");
    message("reply", Class::Reply, 7, id, b"");
    message("one-way", Class::OneWay, 7, 0, b"hint");
    message("refusal", Class::Refusal, 7, id, &[Refusal::Busy.code()]);
    message("quiesce", Class::OneWay, 7, 0, &QUIESCE.to_bytes());
    message("ping", Class::Control, control::PING, 0, &PING.to_bytes());
    message("pong", Class::Control, control::PONG, 0, &PING.to_bytes());
    let mut encoded = BytesMut::new();
    PEER_HELLO.encode(&mut encoded);
    visit("hello", &encoded);
}

fn command() -> Operation<'static> {
    use generation_proto::command::{Program, Verb};
    let begin = Program {
        verb: Verb::Begin,
        flags: Program::REPEATED | Program::RESP2,
        exchange: 9,
        waited_ms: 250,
        bytes: b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n",
    };
    let mut program = Vec::new();
    begin.encode(&mut program);
    assert_eq!(Program::decode(&program), Some(begin));
    Operation::Job(Procedure {
        slot: Some(3432),
        databases: 1 << 2,
        program: program.leak(),
        caller: &[],
    })
}

fn import_order() -> Operation<'static> {
    Operation::Backup(generation_proto::backup::Backup::ImportOrder {
        shard: 5,
        index: 4096,
        is_first: true,
        is_last: false,
    })
}

pub(crate) fn renew() -> Operation<'static> {
    let renewal = |key, version, ttl_ms| Renewal { key, version, ttl_ms };
    let renewals = [renewal(&b"key"[..], 0x002a_0001, 10_000), renewal(b"k", 7, 1_000)];
    Operation::Renew(RenewalList::build(renewals, Box::leak(Box::default())))
}

pub(crate) const fn register() -> Operation<'static> {
    Operation::Register(Register::Write {
        key: b"key",
        value: b"value",
        ttl_ms: 10_000,
    })
}

pub(crate) fn range() -> Operation<'static> {
    Operation::Range(Range {
        shard: 5,
        limit: 1_000,
        max_bytes: 65_536,
        has_values: true,
        is_descending: true,
        start: b"user:",
        end: b"user:3",
    })
}

fn range_page() -> BytesMut {
    let string = RangeEntry {
        key: b"user:2",
        value: Some(b"two"),
        kind: None,
        len_bytes: 3,
        version: 7,
        expires_at_ms: 1_700_000_000_000,
    };
    let collection = RangeEntry {
        key: b"user:1",
        value: None,
        kind: generation_proto::collection::Kind::from_code(1),
        expires_at_ms: 0,
        ..string
    };
    let page = RangePage {
        home: Some(77),
        last: Some(b"user:0"),
    };
    let mut body = BytesMut::new();
    RangePage::begin(&mut body);
    string.encode(&mut body);
    collection.encode(&mut body);
    page.finish(&mut body);
    body
}
