//! Single-key options, transactions and deletion by prefix in the async client.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use generation_client::{Client, Condition, Entry, Error, Op, Outcome, Rejected, Relation, Transaction};

use super::HOUR;

pub(super) fn number(entry: Option<&Entry>) -> i64 {
    entry.map_or(0, |entry| std::str::from_utf8(&entry.value).unwrap().parse().unwrap())
}

pub(super) async fn count(client: &Client, prefix: &str) -> usize {
    let keys: std::collections::BTreeSet<_> = client
        .keys()
        .prefix(prefix)
        .stream()
        .map_ok(|entry| entry.key)
        .try_collect()
        .await
        .unwrap();
    keys.len()
}

pub(super) async fn fill(client: &Client, prefix: &str, keys: usize) {
    for start in (0..keys).step_by(1000) {
        let items = (start..keys.min(start + 1000)).map(|n| (format!("{prefix}{n}"), "v"));
        for result in client.multi_put(items).await {
            result.unwrap();
        }
    }
}

pub(super) async fn counters(client: &Client) {
    let first = client.incr("hits", 1).ttl(HOUR).at_most(2).await.unwrap();
    let second = client.incr("hits", 1).ttl(2 * HOUR).at_most(2).await.unwrap();
    assert_eq!((first.counter, second.counter), (1, 2));
    assert!(
        first.ttl().is_some() && second.ttl().unwrap() <= HOUR,
        "only creation sets the time to live"
    );
    let refused = client.incr("hits", 1).at_most(2).await.unwrap_err();
    assert!(
        matches!(
            refused,
            Error::Rejected(Rejected::OutOfBounds {
                counter: 2,
                ttl: Some(_)
            })
        ),
        "{refused:?}"
    );
    assert_eq!(
        client.incr("stock", -1).at_least(0).await.unwrap_err().code(),
        "out_of_bounds"
    );
    assert!(!client.get("stock").await.unwrap().is_found());
    assert_eq!(
        client.incr("hits", i64::MAX).ttl(HOUR).await.unwrap_err().code(),
        "overflow"
    );
}

pub(super) async fn options(client: &Client) {
    let absent = client.put("k", "a").if_present().await.unwrap_err();
    assert_eq!(absent.current_version(), Some(0));
    let created = client.put("k", "a").ttl(HOUR).swap().await.unwrap();
    assert_eq!((created.previous, created.previous_version), (None, 0));
    let wrong = client.put("k", "b").if_value("x").await.unwrap_err();
    assert_eq!(wrong.current_version(), Some(created.write.version()));
    let replaced = client.put("k", "b").if_value("a").keep_ttl().swap().await.unwrap();
    assert_eq!(replaced.previous.unwrap(), "a");
    let read = client.get("k").await.unwrap();
    assert!(read.ttl().is_some() && read.version() == replaced.write.version());
    let stale = client
        .put("k", "c")
        .if_version(created.write.version())
        .keep_ttl()
        .await;
    assert_eq!(stale.unwrap_err().code(), "condition_failed");

    let time = SystemTime::now() + 3 * HOUR;
    client.touch("k").expires_at(time).await.unwrap();
    let expires_at = client.get("k").await.unwrap().entry.unwrap().expires_at().unwrap();
    let off = expires_at.duration_since(time).unwrap_or_else(|early| early.duration());
    assert!(off < Duration::from_secs(2), "{off:?}");

    assert_eq!(
        client.delete("k").if_value("a").await.unwrap_err().code(),
        "condition_failed"
    );
    assert_eq!(client.delete("k").take().await.unwrap().previous.unwrap(), "b");
    assert!(!client.delete("k").take().await.unwrap().write.found);
    client.put("k", "past").expires_at(UNIX_EPOCH).await.unwrap();
    assert!(!client.get("k").await.unwrap().is_found());

    for mistake in [
        client.put("k", "v").pinned(),
        client.put("k", "v").if_absent().if_value("v"),
    ] {
        assert_eq!(mistake.await.unwrap_err().code(), "invalid_argument");
    }
    client.put("k", vec![0; 9 << 20]).keep_ttl().await.unwrap();
    assert_eq!(client.get("k").await.unwrap().value().unwrap().len(), 9 << 20);
    client.delete("k").await.unwrap();
}

pub(super) async fn transactions(client: &Client) {
    client.put("{shop}:stock", "1").await.unwrap();
    let order = |key: &str| {
        Transaction::new()
            .when(key, Condition::Absent)
            .when("{shop}:stock", Condition::Version(Relation::Greater, 0))
            .then(Op::put(key, "placed"))
            .then(Op::incr("{shop}:stock", -1).at_least(0))
            .then(Op::get(key))
            .otherwise(Op::get(key))
    };
    let placed = client.transaction(&order("{shop}:1")).await.unwrap();
    assert!(placed.succeeded && placed.results[1].counter == 0);
    assert_eq!(placed.results[2].value.as_ref().unwrap(), "placed");
    let again = client.transaction(&order("{shop}:1")).await.unwrap();
    assert!(!again.succeeded && again.results.len() == 1 && again.results[0].version == placed.results[0].version);

    let sold_out = client.transaction(&order("{shop}:2")).await.unwrap_err();
    assert_eq!(
        sold_out,
        Rejected::Aborted {
            operation: Some(1),
            reason: Outcome::OutOfBounds
        }
        .into()
    );
    assert!(
        !client.get("{shop}:2").await.unwrap().is_found(),
        "the put before the failure is undone"
    );

    let across = client.transaction(&order("order:3")).await.unwrap_err();
    assert!(
        across.code() == "cross_slot" && across.to_string().contains("tag"),
        "{across}"
    );
    let long = (0..1025)
        .map(|_| Op::get("k"))
        .fold(Transaction::new(), Transaction::then);
    for invalid in [
        Transaction::new(),
        long,
        Transaction::new().then(Op::delete("k").ttl(HOUR)),
    ] {
        assert_eq!(
            client.transaction(&invalid).await.unwrap_err().code(),
            "invalid_argument"
        );
    }
}

pub(super) async fn updates(client: &Client) {
    let increment = || {
        client.update(["{u}a", "{u}b"]).run(|entries, writes| {
            let next = number(entries[0].as_ref()) + 1;
            assert_eq!(
                number(entries[1].as_ref()),
                1 - next,
                "a read saw half of a transaction"
            );
            writes.extend([Op::put("{u}a", next.to_string()), Op::put("{u}b", (-next).to_string())]);
            Ok::<_, Error>(next)
        })
    };
    let mut seen = try_join_all((0..30).map(|_| increment())).await.unwrap();
    seen.sort_unstable();
    assert_eq!(seen, (1..=30).collect::<Vec<_>>());

    let abandoned = client.update(["{u}a"]).run(|_, writes| {
        writes.push(Op::delete("{u}a"));
        Err::<(), Box<dyn std::error::Error>>("insufficient funds".into())
    });
    assert_eq!(abandoned.await.unwrap_err().to_string(), "insufficient funds");
    assert_eq!(client.get("{u}a").await.unwrap().value().unwrap(), "30");
}

pub(super) async fn prefixes(client: &Client) {
    fill(client, "page:", 5000).await;
    fill(client, "pages:", 10).await;
    assert_eq!(
        client.delete_prefix("").await.unwrap_err().error.code(),
        "invalid_argument"
    );
    assert_eq!(client.delete_prefix("page:").dry_run().await, Ok(5000));
    assert_eq!(client.delete_prefix("page:").await, Ok(5000));
    assert_eq!((count(client, "page:").await, count(client, "pages:").await), (0, 10));
    assert!(client.delete_all().await.unwrap() >= 10);
    assert_eq!(count(client, "").await, 0);
}
