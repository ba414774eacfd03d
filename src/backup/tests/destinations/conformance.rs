//! What every destination promises.

use futures_util::{StreamExt, stream};
use generation_backup::destination::Destination;
use generation_backup::{Entry, Error, Item, LongEntry, Spool, catalog};

use crate::support::{
    MANIFEST, assert_fails, assert_holds, batches, entries, entry, id, is_complete, noise, read, read_file, store,
};

/// Checks a destination that was never written to, and leaves it without backups.
pub(crate) async fn check(place: &dyn Destination) {
    an_unused_place_has_nothing(place).await;
    entries_come_back_as_written(place).await;
    spooled_values_come_back_whole_and_in_their_place(place).await;
    recency_levels_come_back_and_go_with_their_backup(place).await;
    files_come_back_as_last_written(place).await;
    a_failed_shard_can_be_written_again(place).await;
    a_cancelled_shard_can_be_written_again(place).await;
    a_dropped_upload_is_never_complete(place).await;
    a_removed_backup_cannot_be_committed(place).await;
    backups_are_listed_oldest_first_and_removed_singly(place).await;
    only_a_complete_backup_is_protected_until_it_is_released(place).await;
    assert_eq!(place.list().await.unwrap(), []);
}

async fn only_a_complete_backup_is_protected_until_it_is_released(place: &dyn Destination) {
    let (id, unfinished) = (id(0), id(1));
    assert_fails!(place.set_protected(&id, true).await, NotFound);
    drop(place.begin(&unfinished).await.unwrap());
    assert_fails!(place.set_protected(&unfinished, true).await, NotFound);
    store(place, &id, &entries(1)).await;
    for _ in 0..2 {
        place.set_protected(&id, true).await.unwrap();
    }
    assert_eq!(place.protected().await.unwrap(), [id.clone()].into());
    assert!(catalog::remove(place, &unfinished).await.unwrap());
    assert!(!catalog::remove(place, &id).await.unwrap());
    assert_holds(place, &id, 0, &entries(1)).await;
    for _ in 0..2 {
        place.set_protected(&id, false).await.unwrap();
    }
    assert!(catalog::remove(place, &id).await.unwrap());
}

async fn spooled_values_come_back_whole_and_in_their_place(place: &dyn Destination) {
    let id = id(0);
    let directory = tempfile::tempdir().unwrap();
    let mut items = Vec::new();
    let mut wanted = Vec::new();
    let value = [&noise(1)[0].value[..], &vec![7; 1_500_000]].concat();
    for (directory, others) in [(Some(directory.path()), 0), (None, 3), (Some(directory.path()), 0)] {
        let head = entry("long", "");
        let mut rest = Spool::new(directory).unwrap();
        value.chunks(100_000).try_for_each(|piece| rest.push(piece)).unwrap();
        items.extend([Item::Long(LongEntry { head, rest }), Item::Batch(entries(others))]);
        wanted.push(entry("long", value.clone()));
        wanted.extend(entries(others));
    }
    let mut upload = place.begin(&id).await.unwrap();
    upload
        .write_items(0, stream::iter(items).map(Ok).boxed())
        .await
        .unwrap();
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert_holds(place, &id, 0, &wanted).await;
    place.remove(&id).await.unwrap();
}

async fn recency_levels_come_back_and_go_with_their_backup(place: &dyn Destination) {
    let id = id(0);
    let levels = noise(1)[0].value.to_vec();
    store(place, &id, &entries(1)).await;
    assert_fails!(place.recency(&id, 0).await, Corrupt, &place.recency_part(&id, 0));
    place.remove(&id).await.unwrap();

    let mut upload = place.begin(&id).await.unwrap();
    upload.write(0, batches(&entries(3))).await.unwrap();
    for (shard, levels) in [(0, vec![1]), (0, levels.clone()), (4_095, vec![7])] {
        upload.write_recency(shard, levels).await.unwrap();
    }
    assert_fails!(place.recency(&id, 0).await, NotFound);
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert_holds(place, &id, 0, &entries(3)).await;
    let found = place.recency(&id, 0).await.unwrap();
    assert!(found.iter().eq(&levels));
    assert_eq!(place.recency(&id, 4_095).await.unwrap(), [7]);
    place.remove(&id).await.unwrap();

    store(place, &id, &entries(1)).await;
    assert_fails!(place.recency(&id, 0).await, Corrupt, &place.recency_part(&id, 0));
    place.remove(&id).await.unwrap();
}

async fn an_unused_place_has_nothing(place: &dyn Destination) {
    let id = id(0);
    assert_eq!(place.list().await.unwrap(), []);
    assert_fails!(place.manifest(&id).await, NotFound, id.as_str());
    assert_fails!(read(place, &id, 0).await, NotFound, id.as_str());
    place.remove(&id).await.unwrap();
}

async fn entries_come_back_as_written(place: &dyn Destination) {
    let mut edges = vec![
        entry((0..=255).collect::<Vec<u8>>(), &b"\\.\n\xff\xff\0"[..]),
        entry("\0", ""),
        entry(vec![0xff; 65_535], "longest key"),
        entry("long value", vec![b'x'; 5 << 20]),
    ];
    let times_ms = [
        1,
        9_999,
        10_000,
        100_000_000,
        1_900_000_000_123,
        1 << 63,
        u64::MAX - 1,
        u64::MAX,
    ];
    edges.extend(times_ms.map(|time_ms| Entry {
        version: time_ms / 2,
        expires_at_ms: Some(time_ms),
        ..entry("expires", "v")
    }));
    edges.extend([(0, true), (1, false), (15, true)].map(|(database, is_pinned)| Entry {
        database,
        is_pinned,
        expires_at_ms: Some(1),
        ..entry("expires", "v")
    }));
    // The last is three parts of a multipart upload.
    let shards = [(3, edges), (0, Vec::new()), (1, entries(12_000)), (u16::MAX, noise(18))];

    let id = id(0);
    let mut upload = place.begin(&id).await.unwrap();
    for (shard, entries) in &shards {
        upload.write(*shard, batches(entries)).await.unwrap();
    }
    assert_eq!(is_complete(place, &id).await, Some(false));
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert_eq!(is_complete(place, &id).await, Some(true));

    assert_eq!(place.manifest(&id).await.unwrap(), MANIFEST);
    for (shard, entries) in &shards {
        assert_holds(place, &id, *shard, entries).await;
    }
    assert_fails!(read(place, &id, 2).await, Corrupt, &place.part(&id, Some(2)));
    assert_fails!(place.begin(&id).await, Usage, id.as_str());

    // Batches are short, and a reader that stops early holds nothing up.
    let first = place.read(&id, u16::MAX).await.unwrap().next().await;
    assert_eq!(first.unwrap().unwrap().len(), 1);
    place.remove(&id).await.unwrap();
}

async fn files_come_back_as_last_written(place: &dyn Destination) {
    let id = id(0);
    let piece = noise(1).remove(0).value;
    let pieces = |count| stream::repeat(piece.clone()).take(count).map(Ok);
    let mut upload = place.begin(&id).await.unwrap();
    for number in [0, 1] {
        let failing = pieces(2).chain(stream::iter([Err(Error::NotFound("the source".to_owned()))]));
        assert_fails!(upload.write_file(number, failing.boxed()).await, NotFound, "the source");
    }
    for (number, count) in [(0, 9), (50_000, 1)] {
        upload.write_file(number, pieces(count).boxed()).await.unwrap();
    }
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert!(read_file(place, &id, 0).await.unwrap() == piece.repeat(9));
    assert!(read_file(place, &id, 50_000).await.unwrap() == piece);
    assert_fails!(read_file(place, &id, 1).await, Corrupt, &place.part(&id, Some(1)));
    place.remove(&id).await.unwrap();
    assert_fails!(read_file(place, &id, 0).await, NotFound);
}

async fn a_failed_shard_can_be_written_again(place: &dyn Destination) {
    let id = id(0);
    let lost = noise(10);
    let kept = entries(5);
    let failing = |entries| batches(entries).chain(stream::iter([Err(Error::NotFound("the source".to_owned()))]));
    let mut upload = place.begin(&id).await.unwrap();
    assert_fails!(upload.write(0, failing(&lost).boxed()).await, NotFound, "the source");
    upload.write(0, batches(&kept)).await.unwrap();

    upload.write(1, batches(&entries(9))).await.unwrap();
    upload.write(1, batches(&kept)).await.unwrap();
    assert_fails!(
        upload.write(1, failing(&lost[..1]).boxed()).await,
        NotFound,
        "the source"
    );

    assert_fails!(upload.write(2, batches(&[entry("", "no key")])).await, Usage);
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert_holds(place, &id, 0, &kept).await;
    assert_holds(place, &id, 1, &kept).await;
    assert_fails!(read(place, &id, 2).await, Corrupt);
    place.remove(&id).await.unwrap();
}

async fn a_cancelled_shard_can_be_written_again(place: &dyn Destination) {
    let id = id(0);
    let lost = noise(12);
    let kept = entries(5);
    let mut upload = place.begin(&id).await.unwrap();
    let drained = tokio::sync::Notify::new();
    let stalled = batches(&lost).chain(stream::once(async {
        drained.notify_one();
        std::future::pending().await
    }));
    tokio::select! {
        result = upload.write(0, stalled.boxed()) => panic!("the write ended: {result:?}"),
        () = drained.notified() => {}
    }
    upload.write(0, batches(&kept)).await.unwrap();
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert_holds(place, &id, 0, &kept).await;
    place.remove(&id).await.unwrap();
}

async fn a_dropped_upload_is_never_complete(place: &dyn Destination) {
    let id = id(0);
    let mut upload = place.begin(&id).await.unwrap();
    assert_eq!(is_complete(place, &id).await, Some(false));
    upload.write(0, batches(&entries(3))).await.unwrap();
    drop(upload);
    assert_eq!(is_complete(place, &id).await, Some(false));
    assert_fails!(place.manifest(&id).await, NotFound);
    assert_fails!(read(place, &id, 0).await, NotFound);
    place.remove(&id).await.unwrap();
    assert_eq!(is_complete(place, &id).await, None);
}

async fn a_removed_backup_cannot_be_committed(place: &dyn Destination) {
    for written in [false, true] {
        let id = id(0);
        let mut upload = place.begin(&id).await.unwrap();
        if written {
            upload.write(0, batches(&entries(3))).await.unwrap();
        }
        place.remove(&id).await.unwrap();
        assert_fails!(upload.commit(MANIFEST.to_vec()).await, NotFound, "was removed");
        assert_eq!(is_complete(place, &id).await, None);
    }
}

async fn backups_are_listed_oldest_first_and_removed_singly(place: &dyn Destination) {
    let ids = [id(1), id(2), id(3)];
    for index in [1, 2, 0] {
        store(place, &ids[index], &entries(index + 1)).await;
    }
    let listed = place.list().await.unwrap();
    assert_eq!(listed.into_iter().map(|stored| stored.id).collect::<Vec<_>>(), ids);
    for (index, id) in ids.iter().enumerate() {
        assert_holds(place, id, 0, &entries(index + 1)).await;
        place.remove(id).await.unwrap();
        place.remove(id).await.unwrap();
        assert_fails!(place.manifest(id).await, NotFound);
    }
}
