//! What users hold of a Redis beside a plain dump file, and the way back.

use std::fs;
use std::process::Command;

use super::dumps::{NONE, differences};
use super::node::{Node, Run, wait_until};
use super::valkey::{Valkey, ask, import};

fn import_log(node: &Node, path: &std::path::Path, options: &[&str]) -> Run {
    node.kv(&[&["import", path.to_str().unwrap(), "--timeout", "60s"], options].concat())
}

#[test]
fn an_append_only_log_is_imported_with_its_writes() {
    let node = Node::start(&["--shards", "2"]);
    for preamble in ["yes", "no"] {
        Valkey::each(
            &format!("--appendonly yes --appendfsync always --aof-use-rdb-preamble {preamble}"),
            |server, directory| {
                server.fill();
                // A base of commands cannot hold a pending entry that was deleted.
                server.ask::<()>("XACK stream workers 2-0");
                server.ask::<()>("SET balance 10; HSET session user ada; PEXPIRE session 3600000; BGREWRITEAOF");
                wait_until("the rewrite", || {
                    ["in_progress", "scheduled"]
                        .iter()
                        .all(|state| server.info(&format!("aof_rewrite_{state}")) == "0")
                });
                server.ask::<()>("INCRBY balance 10; RENAME session renamed; MULTI; SET brief 1 PX 1; INCR brief; PERSIST brief; EXEC; SELECT 2; RPUSH late x");
                let log = ["appendonlydir", "appendonly.aof"].map(|name| directory.join(name));
                let log = log.iter().find(|path| path.exists()).unwrap();
                let mut files: Vec<_> = fs::read_dir(log)
                    .into_iter()
                    .flatten()
                    .map(|entry| entry.unwrap().path())
                    .collect();
                files.sort();
                let named = |end: &str| files.iter().rfind(|path| path.to_str().unwrap().ends_with(end));
                let last = named(".incr.aof").unwrap_or(log);
                fs::write(
                    last,
                    [
                        &fs::read(last).unwrap()[..],
                        b"*1\r\n$5\r\nMULTI\r\n*2\r\n$3\r\nDEL\r\n$4\r\nlate\r\n*1",
                    ]
                    .concat(),
                )
                .unwrap();

                if let Some(base) = named(".base.rdb") {
                    assert!(
                        import(&node, base.to_str().unwrap(), &[], 0)
                            .stderr
                            .contains("lacks the later writes")
                    );
                    assert!(import_log(&node, last, &[]).stderr.contains("only a part"));
                }
                // A key that the log names starts as it did at the server. The others stay, unless they are replaced.
                ask::<()>(&mut node.redis(1, 2), "RPUSH late stale; SET mine 1");
                assert_eq!(import_log(&node, log, &[]).code, 0);
                assert_eq!(differences(&node, &server.url(), &[]), ["2 mine extra"]);
                let run = import_log(&node, log, &["--replace"]);
                assert!(
                    run.code == 0 && run.stderr.contains("unfinished command or block"),
                    "{run:?}"
                );
                assert_eq!(differences(&node, &server.url(), &[]), NONE);
                assert!(!node.must("database list").text().contains("followed"));
                ask::<()>(&mut node.redis(1, 0), "FLUSHALL");
            },
        );
    }
}

#[test]
fn a_log_that_empties_a_database_with_keys_is_refused_without_a_summary() {
    let node = Node::start(&["--shards", "1"]);
    let log = node.directory().join("appendonly.aof");
    fs::write(&log, "*1\r\n$8\r\nFLUSHALL\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n").unwrap();
    node.must("kv put mine 1");
    let run = import_log(&node, &log, &[]);
    assert!(run.code == 2 && run.stderr.contains("--replace"), "{run:?}");
    assert_eq!(node.must("kv keys").text(), "mine\n");
    assert_eq!(import_log(&node, &log, &["--replace"]).code, 0);
    assert_eq!(node.must("kv keys").text(), "n\n");

    let headless = node.directory().join("rows.csv");
    fs::write(&headless, "a,b\n").unwrap();
    for source in [headless.to_str().unwrap(), &node.url(1)] {
        let run = node.kv(&["import", source]);
        assert_eq!((run.code, run.text()), (2, ""), "{run:?}");
    }
}

#[test]
fn a_dump_may_end_with_the_mark_of_its_transfer() {
    let node = Node::start(&["--shards", "1"]);
    let dump = b"REDIS0011\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0";
    for (rest, code) in [("0a".repeat(20), 0), ("0a".repeat(21), 7), ("zz".repeat(20), 7)] {
        let run = node.kv_with_input(&["import", "-", "--timeout", "60s"], &[dump, rest.as_bytes()].concat());
        assert_eq!(run.code, code, "{run:?}");
    }
    assert_eq!(node.must("kv get k").text().trim(), "v");
}

#[test]
fn a_self_signed_certificate_is_trusted_where_it_is_named() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["own", "other"] {
        let arguments = format!("req -x509 -newkey rsa:2048 -nodes -subj /CN=old -keyout {name}.key -out {name}.pem");
        let made = Command::new("openssl")
            .current_dir(&directory)
            .args(arguments.split(' '))
            .output();
        if !made.is_ok_and(|made| made.status.success()) {
            return generation_testkit::skip("openssl is missing");
        }
    }
    let options = "--tls-port TLS_PORT --tls-cert-file own.pem --tls-key-file own.key --tls-auth-clients no";
    let Some(valkey) = Valkey::start(directory.path(), options) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = format!("rediss://:{}@127.0.0.1:{}", super::valkey::ENCODED, valkey.tls_port);
    for (name, code) in [("own.pem", 0), ("other.pem", 5)] {
        import(
            &node,
            &url,
            &["--redis-ca", directory.path().join(name).to_str().unwrap()],
            code,
        );
    }
}

#[test]
fn a_comparison_leaves_out_what_no_replica_gets_of_a_stream() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    valkey.ask::<()>("XADD jobs 1 a 1; XGROUP CREATE jobs g 0; XREADGROUP GROUP g ada STREAMS jobs >");
    import(&node, &valkey.url(), &[], 0);
    valkey.ask::<()>("XREADGROUP GROUP g ada STREAMS jobs 0; XREADGROUP GROUP g bob STREAMS jobs >");
    assert_eq!(differences(&node, &valkey.url(), &[]), NONE);
    valkey.ask::<()>("XCLAIM jobs g bob 0 1");
    assert_eq!(differences(&node, &valkey.url(), &[]), ["0 jobs value"]);
}

#[test]
fn the_way_back_leaves_the_server_equal_or_fails() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = valkey.url();
    valkey.ask::<()>("SET page cached; SELECT 1; RPUSH queue job");
    node.must("database set 1 --unsharded");
    import(&node, &url, &[], 0);
    ask::<()>(&mut node.redis(1, 1), "LPOP queue");
    let mut fill = redis::pipe();
    for number in 0..4_000 {
        fill.hset("long", number, vec![b'x'; 1_000]);
    }
    for number in 0..4_000 {
        fill.set_ex(format!("{{{}}}{number}", number / 100), vec![b'y'; 1_000], 3_600);
    }
    fill.expire("long", 3_600).exec(&mut node.redis(1, 0)).unwrap();
    assert!(
        node.must(&format!("kv export {url} --replace"))
            .stderr
            .contains("database 1 is empty here")
    );
    assert_eq!(differences(&node, &url, &[]), NONE);

    // A key that is too large for the server is named with the setting that refuses it.
    for (setting, low, usual) in [("proto-max-bulk-len", "1mb", "512mb"), ("maxmemory", "3mb", "0")] {
        valkey.ask::<()>(&format!("CONFIG SET {setting} {low}"));
        let run = node.run(&format!("kv export {url} --merge --prefix long"));
        assert!(
            run.stderr.contains(&format!("`{setting}`")) && !run.stderr.contains("rediss"),
            "{run:?}"
        );
        valkey.ask::<()>(&format!("CONFIG SET {setting} {usual}"));
    }

    ask::<()>(&mut node.redis(1, 0), "DEL long");
    valkey.ask::<()>("FLUSHALL; CONFIG SET maxmemory 4mb maxmemory-policy allkeys-lru");
    let run = node.run(&format!("kv export {url} --replace"));
    assert!(run.code == 1 && run.stderr.contains("evicted"), "{run:?}");
    for (options, code) in [("--merge", 1), ("--merge --allow-eviction", 0)] {
        valkey.ask::<()>("FLUSHALL");
        let run = node.run(&format!("kv export {url} {options}"));
        assert!(run.code == code && run.stderr.contains("evicted"), "{run:?}");
    }
}
