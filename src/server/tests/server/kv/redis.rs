//! `kv import redis://` from a real Valkey.

use std::fs;
use std::net::TcpListener;

use generation_client::{Client, ClientConfig, ScanEntry};
use serde_json::{Value, json};

use super::node::{Node, Run, WAIT_TIMEOUT, generation};
use super::valkey::{ENCODED, PASSWORD, Valkey, import};

/// The entries of a database in the order of their keys.
fn entries(node: &Node, database: u8) -> Vec<ScanEntry> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut entries: Vec<ScanEntry> = runtime.block_on(async {
        let config = ClientConfig::load(node.config()).unwrap();
        let client = Client::builder()
            .config(config)
            .timeout(WAIT_TIMEOUT)
            .connect()
            .await
            .unwrap();
        futures_util::TryStreamExt::try_collect(client.entries().database(database).stream())
            .await
            .unwrap()
    });
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    entries
}

fn counts(run: &Run) -> Value {
    let summary = run.json();
    json!([
        summary["imported"],
        summary["kept"],
        summary["bad_keys"],
        summary["skipped"]
    ])
}

#[test]
fn strings_of_every_database_are_copied_with_their_expiry() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "--databases 32") else {
        return;
    };
    let node = Node::start_without_long_values(&["--shards", "2"]);
    let mut fill = redis::pipe();
    for number in 0..5_000 {
        fill.set(format!("key:{number:04}"), format!("{number:0500}"));
    }
    fill.set(&b"\xff\0"[..], &b"\r\n\xfe"[..])
        .set("empty", "")
        .exec(&mut valkey.connect(0).unwrap())
        .unwrap();
    valkey.ask::<()>("HSET h f v; HSET h2 f v; RPUSH l a; SELECT 3; SET key:0000 three EX 3600; SADD s a");

    let run = import(&node, &valkey.url(), &["--skip-collections"], 0);
    assert_eq!(counts(&run), json!([5_003, 0, 0, { "hash": 2, "list": 1, "set": 1 }]));
    let copied = entries(&node, 0);
    assert_eq!(copied.len(), 5_002);
    assert!(copied[0].value.is_empty() && copied.iter().all(|entry| entry.expires_at_ms.is_none()));
    assert!((0..5_000).all(|number| copied[number + 1].value == format!("{number:0500}")));
    assert_eq!(
        (&copied[5_001].key[..], &copied[5_001].value[..]),
        (&b"\xff\0"[..], &b"\r\n\xfe"[..])
    );
    let [three] = &entries(&node, 3)[..] else {
        panic!("one entry")
    };
    let expires_at_ms: u64 = valkey.ask("SELECT 3; PEXPIRETIME key:0000");
    assert!(three.value == "three" && three.expires_at_ms.unwrap().abs_diff(expires_at_ms) < 60_000);

    let run = import(&node, &format!("{}/3", valkey.url()), &["--if-absent"], 0);
    assert_eq!(counts(&run), json!([1, 1, 0, {}]));

    // What cannot be stored is named, and the rest is copied.
    valkey.ask::<()>("SELECT 20; SET fits v; SETRANGE long 9000000 x; SETRANGE longer 17000000 x");
    redis::cmd("SET")
        .arg("")
        .arg("v")
        .exec(&mut valkey.connect(20).unwrap())
        .unwrap();
    let run = import(&node, &valkey.url(), &[], 2);
    assert!(
        run.stderr.contains("--into-database") && run.json()["imported"] == 0,
        "{run:?}"
    );
    let run = import(&node, &format!("{}/20", valkey.url()), &["--into-database", "15"], 1);
    assert_eq!(counts(&run), json!([1, 0, 3, {}]));
    assert!(run.stderr.contains("longer"), "{run:?}");
    assert_eq!(entries(&node, 15).len(), 1);

    let bare = format!("redis://127.0.0.1:{}/3", valkey.port);
    for url in [bare.clone(), valkey.url().replace("%23", "")] {
        assert!(import(&node, &url, &[], 1).stderr.contains("REDISCLI_AUTH"));
    }
    let mut command = generation(node.directory());
    command
        .args(["kv", "import", &bare, "--skip-collections", "--config"])
        .arg(node.config());
    let output = command.env("REDISCLI_AUTH", PASSWORD).output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("skipped, of type set: 1"),
        "{output:?}"
    );
}

/// The items of a key as `kv get --json` prints them, without the times of a stream.
fn items(node: &Node, key: &str) -> Vec<Value> {
    let run = node.kv(&["get", key, "--json", "--timeout", "60s"]);
    let output = run.text();
    let pages = output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut items: Vec<_> = pages
        .flat_map(|page| page["items"].as_array().unwrap().clone())
        .collect();
    for item in &mut items {
        item.as_object_mut()
            .unwrap()
            .retain(|name, _| !name.ends_with("_at_ms"));
    }
    items
}

#[test]
fn collections_of_every_type_are_copied_whole() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start_without_long_values(&["--shards", "2"]);
    let mut fill = redis::pipe();
    let numbers = |count| (0..count).collect::<Vec<u32>>();
    fill.rpush("list", numbers(100_000)).sadd("set", numbers(20_000));
    for n in 1..=1_100 {
        fill.hset("hash", n, 2 * n)
            .zadd("zset", n, f64::from(n) / 3.0)
            .sadd(format!("small:{}", n % 150), n);
        fill.cmd("XADD").arg("stream").arg(n).arg("n").arg(n);
    }
    fill.hset("binary", &b"\xff\0"[..], &b"\r\n\xfe"[..])
        .rpush("long", vec![b'x'; 9_000_000]);
    fill.exec(&mut valkey.connect(0).unwrap()).unwrap();
    valkey.ask::<()>(
        "EXPIRE list 3600; ZADD zset inf top; XGROUP CREATE stream g 0; XREADGROUP GROUP g ada COUNT 600 STREAMS stream >;
         XACK stream g 1-0; XGROUP CREATECONSUMER stream g idle; XDEL stream 1100-0; XGROUP CREATE empty g $ MKSTREAM",
    );

    let run = import(&node, &valkey.url(), &[], 1);
    assert_eq!(counts(&run), json!([157, 0, 1, {}]));
    assert!(run.stderr.contains("\\\"long\\\""), "{run:?}");
    let texts = |key, name: &str| {
        items(&node, key)
            .iter()
            .map(|item| item[name].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert!(texts("list", "value") == valkey.ask::<Vec<String>>("LRANGE list 0 -1"));
    assert!(texts("zset", "member") == valkey.ask::<Vec<String>>("ZRANGE zset 0 -1"));
    let scores = texts("zset", "score")
        .into_iter()
        .map(|score| score.parse::<f64>().unwrap());
    assert!(scores.eq((1..=1_100).map(|n| f64::from(n) / 3.0).chain([f64::INFINITY])));
    assert_eq!([items(&node, "set").len(), items(&node, "hash").len()], [20_000, 1_100]);
    assert!(items(&node, "hash").contains(&json!({ "field": "7", "value": "14" })));
    assert_eq!(
        items(&node, "binary"),
        [json!({ "field_b64": "/wA=", "value_b64": "DQr+" })]
    );
    assert!(node.kv(&["keys", "--prefix", "list", "--json"]).json()["ttl_ms"].is_u64());
    assert_eq!(items(&node, "empty").len(), 2);
    let stream = items(&node, "stream");
    assert_eq!(stream.len(), 1_099 + 4 + 599);
    assert_eq!(
        json!(stream[1_098..1_104]),
        json!([
            { "id": "1099-0", "fields": [{ "field": "n", "value": "1099" }] },
            { "record": "state", "last_id": "1100-0", "max_deleted_id": "1100-0", "entries_added": 1_100 },
            { "record": "group", "group": "g", "last_id": "600-0", "entries_read": 600 },
            { "record": "consumer", "group": "g", "consumer": "ada" },
            { "record": "consumer", "group": "g", "consumer": "idle" },
            { "record": "pending", "group": "g", "consumer": "ada", "id": "2-0", "deliveries": 1 },
        ])
    );

    valkey.ask::<()>("ACL SETUSER strings on >s3cr3t ~* +@all -@hash");
    let limited = format!("redis://strings:s3cr3t@127.0.0.1:{}", valkey.port);
    assert!(
        import(&node, &limited, &["--if-absent"], 1)
            .stderr
            .contains("--skip-collections")
    );
}

#[test]
fn a_cluster_is_copied_from_any_of_its_nodes_over_tls_too() {
    let directory = tempfile::tempdir().unwrap();
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name).display().to_string());
    fs::write(&certificate, issued.cert.pem()).unwrap();
    fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
    let options = "--cluster-enabled yes --tls-port TLS_PORT --tls-cert-file cert.pem --tls-key-file key.pem --tls-ca-cert-file cert.pem";
    let [Some(first), Some(second)] = [(); 2].map(|()| Valkey::start(directory.path(), options)) else {
        return;
    };
    first.form_cluster(&second);
    let node = Node::start(&["--shards", "2"]);
    first.ask::<()>("SET b 1; SET {b}2 2; HSET {b}h f v");
    second.ask::<()>("SET a 3 EX 3600");

    let wanted = json!([4, 0, 0, {}]);
    assert_eq!(counts(&import(&node, &second.url(), &[], 0)), wanted);
    assert!(entries(&node, 0).iter().map(|entry| &entry.key).eq(["a", "b", "{b}2"]));

    let url = format!("rediss://:{ENCODED}@127.0.0.1:{}", first.tls_port);
    let identity = ["--redis-cert", &certificate, "--redis-key", &key];
    assert!(import(&node, &url, &identity, 5).stderr.contains("--redis-ca"));
    let trusting = [&identity[..], &["--redis-ca", &certificate]].concat();
    // The cluster announces IP addresses, and its certificate has only a name.
    assert!(import(&node, &url, &trusting, 5).stderr.contains("--redis-server-name"));
    let other = [&trusting[..], &["--redis-server-name", "other.example"]].concat();
    let by_name = url.replace("127.0.0.1", "localhost");
    import(&node, &by_name, &other, 5);
    let both = [&other[..], &["--redis-server-name", "localhost"]].concat();
    assert_eq!(counts(&import(&node, &url, &both, 0)), wanted);
    assert_eq!(counts(&import(&node, &by_name, &trusting, 0)), wanted);
    let wrong_password = by_name.replace(ENCODED, "s3cr3t");
    assert!(
        import(&node, &wrong_password, &trusting, 1)
            .stderr
            .contains("REDISCLI_AUTH")
    );

    // One node alone must not pass for the whole.
    first.ask::<()>("ACL SETUSER limited on >s3cr3t ~* +@all -cluster");
    let limited = format!("redis://limited:s3cr3t@127.0.0.1:{}", first.port);
    assert!(import(&node, &limited, &[], 1).stderr.contains("CLUSTER"));
    let id: String = second.ask("CLUSTER MYID");
    first.ask::<()>(&format!("CLUSTER SETSLOT 1 MIGRATING {id}"));
    assert!(import(&node, &second.url(), &[], 5).stderr.contains("slots are moving"));
}

#[test]
fn a_bad_url_is_refused_without_showing_it() {
    let node = Node::shared();
    // It accepts connections, and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    for (url, options) in [
        (format!("redis://:s3cr3t/x@{address}"), &[][..]),
        (format!("redis://{address}#s3cr3t@{address}"), &[]),
        (format!("redis://:s3cr3t@{address}/-1"), &[]),
        (format!("redis+sentinel://:s3cr3t@{address}"), &[]),
        (format!("redis://:s3cr3t@{address}"), &["--format", "csv"]),
        (format!("redis://:s3cr3t@{address}"), &["--into-database", "1"]),
        (format!("redis://:s3cr3t@{address}"), &["--database", "1"]),
        (format!("redis://:s3cr3t@{address}"), &["--redis-ca", "ca.pem"]),
        ("-".to_owned(), &["--into-database", "1"]),
    ] {
        import(&node, &url, options, 2);
    }
    let run = node.kv(&["import", &format!("redis://:s3cr3t@{address}"), "--timeout", "2s"]);
    assert!(run.code == 5 && !run.stderr.contains("s3cr3t"), "{run:?}");
}

#[test]
fn an_import_warns_of_what_it_does_not_carry_over() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start(&[]);
    let warnings = |database: u8| -> Vec<Value> {
        let run = import(&node, &format!("{}/{database}", valkey.url()), &[], 0);
        let lines = run
            .stderr
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.map(|line| line["warning"]["code"].clone()).collect()
    };
    valkey.ask::<()>("SET plain 1; HSET session a 1 b 2");
    assert!(warnings(0).is_empty());
    assert_eq!(warnings(3), ["empty_database"]);
    valkey.ask::<()>("HEXPIRE session 600 FIELDS 1 a");
    assert!(warnings(0).is_empty());

    let run = import(&node, valkey.url().trim_start_matches("redis://"), &[], 2);
    assert!(run.stderr.contains("redis://"), "{run:?}");
}
