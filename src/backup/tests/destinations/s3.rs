//! Backups in S3, against the server that the variable `WEED` names, or `weed` on the `PATH`.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use generation_backup::destination::Destination;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStoreExt};
use tempfile::{TempDir, TempPath};

use crate::conformance;
use crate::server::{START_ATTEMPTS, Server, free_ports};
use crate::support::{MANIFEST, assert_fails, batches, entries, id, is_complete, open, read, store};

const KEY: &str = "tester";
const SECRET: &str = "hunter2";
const BUCKET: &str = "backups";

/// One process with all services, and one bucket.
struct Weed {
    _server: Server,
    endpoint: String,
    _root: TempDir,
    _sockets: Vec<TempPath>,
}

impl Weed {
    async fn start() -> Self {
        let mut log = String::new();
        for _ in 0..START_ATTEMPTS {
            match Self::try_start().await {
                Ok(weed) => return weed,
                Err(failure) => log = failure,
            }
        }
        panic!("SeaweedFS did not start; `tests/run s3` installs it:\n{log}");
    }

    async fn try_start() -> Result<Self, String> {
        let root = tempfile::tempdir().unwrap();
        let credentials = serde_json::json!([{ "accessKey": KEY, "secretKey": SECRET }]);
        let identity = serde_json::json!({ "name": KEY, "credentials": credentials, "actions": ["Admin"] });
        fs::write(
            root.path().join("s3.json"),
            serde_json::json!({ "identities": [identity] }).to_string(),
        )
        .unwrap();

        let program = std::env::var_os("WEED").map_or_else(|| "weed".into(), PathBuf::from);
        let mut command = Server::command(&program, "KILL");
        command
            .current_dir(root.path())
            .env("HOME", root.path())
            .env("TMPDIR", root.path());
        command.args([
            "server",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-dir=.",
        ]);
        command.args([
            "-master.volumeSizeLimitMB=256",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
        ]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let (ports, mut sockets) = (free_ports::<8>(), Vec::new());
        for (service, ports) in ["s3", "filer", "master", "volume"].iter().zip(ports.chunks(2)) {
            command.arg(format!("-{service}.port={}", ports[0]));
            command.arg(format!("-{service}.port.grpc={}", ports[1]));
            // No option moves this socket, and a server that is killed leaves it behind.
            sockets.push(TempPath::try_from_path(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", ports[1])).unwrap());
        }

        rustls::crypto::ring::default_provider().install_default().ok();
        let http = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .timeout(Duration::from_secs(20));
        let http = http.build().unwrap();
        let (endpoint, filer) = (
            format!("http://127.0.0.1:{}", ports[0]),
            format!("http://127.0.0.1:{}", ports[2]),
        );
        // A bucket is a directory of the filer, and a file stored in it shows that there is a volume to write to.
        let ready = async |_| {
            if http.get(&endpoint).send().await.is_err() {
                return false;
            }
            let stored = http
                .put(format!("{filer}/buckets/{BUCKET}/ready"))
                .body("ready")
                .send()
                .await;
            stored.is_ok_and(|response| response.status().is_success())
        };
        Ok(Self {
            _server: Server::start(&mut command, &root.path().join("log"), ready).await?,
            endpoint,
            _root: root,
            _sockets: sockets,
        })
    }

    fn open(&self, address: &str, secret: &str) -> Arc<dyn Destination> {
        let env = [
            ("AWS_ACCESS_KEY_ID", KEY),
            ("AWS_SECRET_ACCESS_KEY", secret),
            ("AWS_ENDPOINT_URL", &self.endpoint),
        ];
        open(address, &env).unwrap()
    }

    /// The bucket, as another program sees it.
    fn bucket(&self) -> AmazonS3 {
        AmazonS3Builder::new()
            .with_client_options(
                ClientOptions::new()
                    .with_allow_http(true)
                    .with_no_system_certificates(true),
            )
            .with_endpoint(&self.endpoint)
            .with_bucket_name(BUCKET)
            .with_access_key_id(KEY)
            .with_secret_access_key(SECRET)
            .build()
            .unwrap()
    }
}

#[tokio::test]
#[ignore = "needs SeaweedFS; run by `tests/run s3`"]
async fn conforms() {
    let weed = Weed::start().await;
    conformance::check(&*weed.open("s3://backups/some/prefix", SECRET)).await;
    foreign_objects_are_ignored_and_kept(&weed).await;
    changed_objects_are_noticed(&weed).await;
    refusals_say_what_to_do(&weed).await;
}

async fn foreign_objects_are_ignored_and_kept(weed: &Weed) {
    let (place, bucket, id) = (weed.open("s3://backups", SECRET), weed.bucket(), id(0));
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
    let (place, bucket) = (weed.open("s3://backups/damaged", SECRET), weed.bucket());
    let (truncated, unfinished) = (id(0), id(1));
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
    let stranger = weed.open("s3://backups/x", "hunter3");
    for message in [
        assert_fails!(stranger.list().await, Refused, "AWS_SECRET_ACCESS_KEY"),
        assert_fails!(stranger.manifest(&id(0)).await, Refused),
        assert_fails!(stranger.remove(&id(0)).await, Refused),
    ] {
        assert!(!message.contains("hunter"), "{message}");
    }
    assert_fails!(weed.open("s3://absent/x", SECRET).list().await, Usage, "NoSuchBucket");
}
