//! Backups in S3, against the server that the variable `WEED` names, or `weed` on the `PATH`.

use std::sync::Arc;

use generation_backup::destination::Destination;
use generation_testkit::s3::{BUCKET, KEY, Proxy, Reply, SECRET, Weed};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStoreExt};

use crate::conformance;
use crate::support::{MANIFEST, assert_fails, batches, entries, id, is_complete, noise, open, read, store};

fn at(endpoint: &str, address: &str, secret: &str) -> Arc<dyn Destination> {
    let env = [
        ("AWS_ACCESS_KEY_ID", KEY),
        ("AWS_SECRET_ACCESS_KEY", secret),
        ("AWS_ENDPOINT_URL", endpoint),
    ];
    open(address, &env).unwrap()
}

/// The bucket, as another program sees it.
fn bucket(weed: &Weed) -> AmazonS3 {
    AmazonS3Builder::new()
        .with_client_options(
            ClientOptions::new()
                .with_allow_http(true)
                .with_no_system_certificates(true),
        )
        .with_endpoint(weed.endpoint())
        .with_bucket_name(BUCKET)
        .with_access_key_id(KEY)
        .with_secret_access_key(SECRET)
        .build()
        .unwrap()
}

#[tokio::test]
#[ignore = "needs SeaweedFS; run by `tests/run s3`"]
async fn conforms() {
    let weed = Weed::start();
    conformance::check(&*at(weed.endpoint(), "s3://backups/some/prefix", SECRET)).await;
    foreign_objects_are_ignored_and_kept(&weed).await;
    changed_objects_are_noticed(&weed).await;
    refusals_say_what_to_do(&weed).await;
    every_upload_has_the_checksum_that_object_lock_needs(&weed).await;
}

async fn every_upload_has_the_checksum_that_object_lock_needs(weed: &Weed) {
    let locked = Proxy::to(weed, |request| {
        let is_refused = request.starts_with("PUT ") && !request.contains("x-amz-checksum-sha256: ");
        is_refused.then(|| Reply::error(400, "InvalidRequest"))
    });
    let place = at(locked.endpoint(), "s3://backups/locked", SECRET);
    let id = id(0);
    let rows = noise(9);
    store(&*place, &id, &rows).await;
    assert!(read(&*place, &id, 0).await.unwrap() == rows);
}

async fn foreign_objects_are_ignored_and_kept(weed: &Weed) {
    let place = at(weed.endpoint(), "s3://backups", SECRET);
    let bucket = bucket(weed);
    let id = id(0);
    let foreign = [
        "notes/manifest.json".to_owned(),
        format!("{id}/notes"),
        format!("{id}/copy/manifest.json"),
    ];
    let foreign = foreign.map(Path::from);
    for path in &foreign {
        bucket.put(path, "foreign".into()).await.unwrap();
    }
    assert_eq!(place.list().await.unwrap(), []);
    store(&*place, &id, &entries(1)).await;
    assert_eq!(is_complete(&*place, &id).await, Some(true));
    place.remove(&id).await.unwrap();
    assert_eq!(place.list().await.unwrap(), []);
    for path in &foreign {
        bucket.head(path).await.unwrap();
    }
}

async fn changed_objects_are_noticed(weed: &Weed) {
    let place = at(weed.endpoint(), "s3://backups/damaged", SECRET);
    let bucket = bucket(weed);
    let truncated = id(0);
    let unfinished = id(1);
    let shard = |id| Path::from(format!("damaged/{id}/shard-00000.gbk"));
    store(&*place, &truncated, &entries(100)).await;
    for len in [100, 0] {
        let bytes = bucket.get(&shard(&truncated)).await.unwrap().bytes().await.unwrap();
        bucket.put(&shard(&truncated), bytes.slice(..len).into()).await.unwrap();
        assert_fails!(
            read(&*place, &truncated, 0).await,
            Corrupt,
            &place.part(&truncated, Some(0))
        );
    }

    let mut upload = place.begin(&unfinished).await.unwrap();
    upload.write(0, batches(&entries(1))).await.unwrap();
    bucket.delete(&shard(&unfinished)).await.unwrap();
    assert_fails!(upload.commit(MANIFEST.to_vec()).await, NotFound, "was removed");
    assert_eq!(is_complete(&*place, &unfinished).await, Some(false));
}

async fn refusals_say_what_to_do(weed: &Weed) {
    let stranger = at(weed.endpoint(), "s3://backups/x", "hunter3");
    for message in [
        assert_fails!(stranger.list().await, Refused, "AWS_SECRET_ACCESS_KEY"),
        assert_fails!(stranger.manifest(&id(0)).await, Refused),
        assert_fails!(stranger.remove(&id(0)).await, Refused),
    ] {
        assert!(!message.contains("hunter"), "{message}");
    }
    assert_fails!(
        at(weed.endpoint(), "s3://absent/x", SECRET).list().await,
        Usage,
        "NoSuchBucket"
    );
}
