//! Collections outside the Redis listener: in the native client, over HTTP, in files and in backups. Redis commands create them.

mod backups;
mod files;
mod requests;

use std::collections::BTreeMap;

use generation_client::{Client, CollectionItem, CollectionKind};
use redis::Connection;

use crate::load::{block_on, connect};
use crate::processes::{Cluster, wait_until};

/// The length of the list `long`.
const LONG: usize = 100_000;

/// By database and key: a string's kind is `None`, and its value is one item.
type Contents = BTreeMap<(u8, Vec<u8>), (Option<CollectionKind>, Vec<CollectionItem>, bool)>;

pub(crate) fn redis(cluster: &Cluster) -> Connection {
    let url = format!("redis://:{}@{}", cluster.token(), cluster.redis(1));
    let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
    wait_until("collections", || {
        redis::cmd("LLEN").arg("absent").exec(&mut connection).is_ok()
    });
    connection
}

/// Runs commands that are separated by semicolons, and returns the last reply.
pub(crate) fn ask<T: redis::FromRedisValue>(connection: &mut Connection, commands: &str) -> T {
    let mut reply = redis::Value::Nil;
    for command in commands.split(';') {
        let words: Vec<&str> = command.split_whitespace().collect();
        let result = redis::cmd(words[0]).arg(&words[1..]).query(connection);
        reply = result.unwrap_or_else(|error| panic!("{command}: {error}"));
    }
    T::from_redis_value(reply).unwrap()
}

/// Stores a string and 7 small collections of all kinds, with binary names, an expiry, groups and pending entries.
fn fill_small(connection: &mut Connection) {
    ask::<()>(
        connection,
        "SET text value; RPUSH list a b a; HSET hash f 1 g 2; EXPIRE hash 3600; SADD set x;
         ZADD zset -inf low 0.1 tenth 1e300 high;
         XADD stream 1-1 f a f b; XADD stream 2-0 f c; XADD stream 3-0 f d; XDEL stream 3-0;
         XGROUP CREATE stream workers 0; XREADGROUP GROUP workers ada COUNT 1 STREAMS stream >;
         XGROUP CREATECONSUMER stream workers idle; XGROUP CREATE empty none $ MKSTREAM",
    );
    let binary: [&[u8]; 5] = [b"\xff\0", b"", b"\r\n\xfe", b"\0", b""];
    redis::cmd("HSET").arg(&binary).exec(connection).unwrap();
}

/// Stores the list `long`, and a sorted set and a hash that take several parts.
fn fill_large(connection: &mut Connection) {
    for start in (0..LONG).step_by(10_000) {
        let numbers: Vec<_> = (start..start + 10_000).collect();
        redis::cmd("RPUSH").arg("long").arg(numbers).exec(connection).unwrap();
    }
    let pairs: Vec<_> = (0..3_000).map(|n| (n % 7, format!("{n:0100}"))).collect();
    redis::cmd("ZADD").arg("ranks").arg(pairs).exec(connection).unwrap();
    for field in 0..3_u8 {
        let value = vec![0xf0 + field; 400_000];
        redis::cmd("HSET")
            .arg("wide")
            .arg(field)
            .arg(value)
            .exec(connection)
            .unwrap();
    }
    ask::<()>(connection, "EXPIRE long 3600");
}

/// What databases 0 and 3 hold, and whether it expires.
fn contents(cluster: &Cluster) -> Contents {
    block_on(async {
        let client = connect(&cluster.config()).await;
        let mut contents = Contents::new();
        for database in [0, 3] {
            add_database(&client.in_database(database), &mut contents).await;
        }
        contents
    })
}

async fn add_database(client: &Client, contents: &mut Contents) {
    let scan = client.entries();
    let mut cursor = Some(scan.first());
    while let Some(at) = cursor {
        let page = scan.listing(at).await.unwrap();
        for entry in page.strings {
            let held = (
                None,
                vec![CollectionItem::element(entry.value)],
                entry.expires_at_ms.is_some(),
            );
            contents.insert((client.database(), entry.key.to_vec()), held);
        }
        for listed in page.collections {
            let read = client.collection(&listed.key).await.unwrap().unwrap();
            assert_eq!((read.kind, read.total), (listed.kind, read.items.len() as u64));
            let held = (Some(read.kind), read.items, read.expires_at_ms.is_some());
            contents.insert((client.database(), listed.key.to_vec()), held);
        }
        cursor = page.next;
    }
}

/// What [`fill_small`] stored works as it did, indexes included.
fn assert_usable(connection: &mut Connection) {
    assert_eq!(ask::<usize>(connection, "ZRANK zset tenth"), 1);
    assert_eq!(ask::<String>(connection, "HGET hash g"), "2");
    assert_eq!(
        ask::<Vec<redis::Value>>(connection, "XPENDING stream workers - + 9 ada").len(),
        1
    );
    assert_eq!(ask::<String>(connection, "XADD stream 3-* f e"), "3-1");
}
