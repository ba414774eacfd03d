//! Encrypted backups in a directory, from the writer to the checks.

use std::fs;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::stream::BoxStream;

use super::*;
use crate::destination::open_with;
use crate::encryption::{Hasher, Recipients, generate_key};
use crate::incarnation::tests::backup;
use crate::manifest::{ACCESS_SECTION, CIPHERTEXT_SECTION, ENCRYPTED_MANIFEST_SECTION, FUNCTIONS_SECTION, Section};
use crate::recency::{self, Scale};
use crate::storage::Writer;
use crate::{Item, libraries};

const FILES: [&str; 4] = ["manifest.json", "shard-00000.gbk", "shard-00001.gbk", "shard-50000.gbk"];

/// A backup of two shards that is encrypted to the keys `first` and `second`, but not to `other`.
struct Fixture {
    root: tempfile::TempDir,
    destination: Arc<dyn Destination>,
    /// The manifest before its encryption.
    whole: Manifest,
}

fn entries(shard: u16) -> Vec<Entry> {
    vec![Entry {
        key: format!("secret-key-{shard}").into(),
        value: "secret-value".into(),
        version: 7,
        expires_at_ms: None,
        database: 0,
        is_pinned: false,
    }]
}

fn items(shard: u16) -> BoxStream<'static, Result<Item, Error>> {
    stream::iter([Ok(Item::Batch(entries(shard)))]).boxed()
}

impl Fixture {
    async fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let public = |name| fs::read_to_string(generate_key(&root.path().join(name)).unwrap()).unwrap();
        let keys = ["first", "second", "other"].map(public);
        fs::write(root.path().join("both"), keys[..2].concat()).unwrap();
        let recipients = Recipients::read(&root.path().join("both")).unwrap();
        let destination = open_with(root.path().to_str().unwrap(), &|_| None).unwrap();

        let mut whole = backup(1, "a", 1, &[1], 1).manifest().unwrap().clone();
        whole.shards.push(whole.shards[0].clone());
        let mut writer = Writer::begin(&*destination, &whole.id, Some(recipients)).await.unwrap();
        let failing = items(1).chain(stream::iter([Err(Error::Unavailable("the replica".into()))]));
        assert!(writer.write_items(0, failing.boxed()).await.is_err());
        for (shard, image) in (0..).zip(&mut whole.shards) {
            writer.write_items(shard, items(shard)).await.unwrap();
            image.contents.add(&entries(shard));
        }
        let mut levels = Recency::new(Scale::Lru);
        levels.push(5);
        whole.sections.extend(recency::section(&[(0, levels.summary())].into()));
        writer.write_recency(0, levels.into_bytes()).await.unwrap();
        for (name, data) in [
            (ACCESS_SECTION, "secret-policy".to_owned()),
            (FUNCTIONS_SECTION, BASE64_STANDARD.encode("secret-function")),
        ] {
            let required = true;
            let data = data.into();
            whole.sections.insert(name.into(), Section { required, data });
        }
        writer.commit(whole.clone()).await.unwrap();
        Self {
            root,
            destination,
            whole,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(self.whole.id.as_str()).join(name)
    }

    async fn manifest(&self) -> Result<Manifest, Error> {
        Manifest::load(&*self.destination, &self.whole.id).await
    }

    async fn open(&self, key: &str) -> Result<Source, Error> {
        let identities = Identities::read(&self.root.path().join(key))?;
        Source::backup(self.destination.clone(), self.manifest().await?, Some(&identities))
    }

    async fn verify(&self) -> Result<u64, Error> {
        self.open("first").await?.verify(&|_| ()).await
    }

    async fn verify_without_key(&self) -> Result<(), Error> {
        verify_without_key(&self.destination, &self.manifest().await?, &|_| ()).await
    }
}

#[tokio::test]
async fn each_recipient_reads_an_encrypted_backup_and_nobody_else_does() {
    let fixture = Fixture::new().await;
    for key in ["first", "second"] {
        let source = fixture.open(key).await.unwrap();
        assert_eq!(source.verify(&|_| ()).await.unwrap(), 2);
        assert_eq!(source.read(1).await.unwrap().try_concat().await.unwrap(), entries(1));
        let levels = source.recency(0).await.unwrap().unwrap();
        assert_eq!(levels.into_levels().collect::<Vec<_>>(), [5]);
        assert_eq!(libraries::of_source(&source).unwrap(), b"secret-function");
    }
    assert!(matches!(fixture.open("other").await, Err(Error::Refused(_))));
    let readable = fixture.manifest().await.unwrap();
    let without_key = Source::backup(fixture.destination.clone(), readable.clone(), None);
    assert!(matches!(without_key, Err(Error::Usage(_))));
    fixture.verify_without_key().await.unwrap();

    let sections = [CIPHERTEXT_SECTION, ENCRYPTED_MANIFEST_SECTION, "origin"];
    assert!(readable.sections.keys().eq(sections), "{:?}", readable.sections.keys());
    assert_eq!((readable.entries(), readable.recipients().len()), (2, 2));
    assert!(readable.shards.iter().all(|image| image.contents.checksum == 0));
    for name in FILES {
        let text = String::from_utf8_lossy(&fs::read(fixture.path(name)).unwrap()).into_owned();
        let start = match name {
            "manifest.json" => "{\"format\":4,",
            _ => "age-encryption.org/v1\n",
        };
        assert!(text.starts_with(start) && !text.contains("secret-"), "{name}");
    }
}

#[tokio::test]
async fn any_change_of_an_encrypted_file_is_noticed_with_and_without_a_key() {
    let fixture = Fixture::new().await;
    for name in FILES {
        let intact = fs::read(fixture.path(name)).unwrap();
        let len = intact.len();
        let changed = |at: usize| {
            let mut bytes = intact.clone();
            bytes[at] = if bytes[at] == b' ' { b'x' } else { b' ' };
            bytes
        };
        let mut damages = [0, len / 2, len - 1].map(changed).to_vec();
        damages.extend([intact[..len - 1].to_vec(), [&intact[..], b"\n"].concat()]);
        for (case, damaged) in damages.iter().enumerate() {
            fs::write(fixture.path(name), damaged).unwrap();
            for result in [fixture.verify().await.map(drop), fixture.verify_without_key().await] {
                let is_named = matches!(&result, Err(Error::Corrupt { part, .. }) if part.ends_with(name));
                assert!(is_named, "{name}, case {case}: {result:?}");
            }
        }
        fs::write(fixture.path(name), intact).unwrap();
    }
    fixture.verify().await.unwrap();
}

#[tokio::test]
async fn a_change_with_adjusted_checksums_is_noticed_with_a_key() {
    let fixture = Fixture::new().await;
    let intact = fixture.manifest().await.unwrap();
    let changes: [fn(&mut Manifest); 4] = [
        |manifest| manifest.shards[0].index += 1,
        |manifest| manifest.shards.truncate(1),
        |manifest| drop(manifest.sections.remove("origin")),
        |manifest| {
            let data = &mut manifest.sections.get_mut(ENCRYPTED_MANIFEST_SECTION).unwrap().data;
            let mut bytes = BASE64_STANDARD.decode(data.as_str().unwrap()).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            *data = BASE64_STANDARD.encode(bytes).into();
        },
    ];
    let mut manifests = Vec::from(changes.map(|change| {
        let mut manifest = intact.clone();
        change(&mut manifest);
        manifest
    }));
    // One shard's file takes the place of another's.
    let mut replaced = intact.clone();
    let mut hasher = Hasher::new();
    fs::copy(fixture.path(FILES[1]), fixture.path(FILES[2])).unwrap();
    hasher.add(&fs::read(fixture.path(FILES[2])).unwrap());
    replaced.sections.get_mut(CIPHERTEXT_SECTION).unwrap().data["files"]["1"] = serde_json::json!(hasher.finish());
    manifests.push(replaced);
    for (case, manifest) in manifests.iter().enumerate() {
        fs::write(fixture.path(FILES[0]), manifest.encode()).unwrap();
        assert!(
            matches!(fixture.open("first").await, Err(Error::Corrupt { .. })),
            "{case}"
        );
    }
    fixture.verify_without_key().await.unwrap();
}
