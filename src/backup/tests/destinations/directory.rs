//! Backups in a directory.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;

use generation_backup::destination::Destination;

use crate::conformance;
use crate::support::{assert_fails, entries, id, is_complete, open, read, store};

pub(crate) fn at(path: &Path) -> Arc<dyn Destination> {
    open(path.to_str().unwrap(), &[]).unwrap()
}

#[tokio::test]
async fn conforms() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("not/yet");
    conformance::check(&*at(&root)).await;
    assert_eq!(fs::read_dir(root).unwrap().count(), 0);
}

#[tokio::test]
async fn only_the_owner_has_access() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("backups");
    let id = id(0);
    store(&*at(&root), &id, &entries(1)).await;
    let backup = root.join(id.as_str());
    let paths = [
        backup.join("manifest.json"),
        backup.join("shard-00000.gbk"),
        backup,
        root,
    ];
    let modes = paths.map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes, [0o600, 0o600, 0o700, 0o700]);
}

#[tokio::test]
async fn foreign_entries_are_ignored_and_kept() {
    let root = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let (root, place) = (root.path(), at(root.path()));
    let ours = id(0);
    let file = id(1);
    let link = id(2);
    store(&*place, &ours, &entries(1)).await;
    fs::create_dir(root.join("lost+found")).unwrap();
    fs::write(root.join(file.as_str()), "").unwrap();
    fs::write(root.join(ours.as_str()).join("shard-00000.gbk.sha256"), "").unwrap();
    fs::write(elsewhere.path().join("manifest.json"), "").unwrap();
    symlink(elsewhere.path(), root.join(link.as_str())).unwrap();
    assert_eq!(place.list().await.unwrap().len(), 1);

    for id in [&ours, &file, &link] {
        place.remove(id).await.unwrap();
    }
    assert_eq!(place.list().await.unwrap(), []);
    assert!(root.join(file.as_str()).exists() && root.join(link.as_str()).join("manifest.json").exists());
    let left = fs::read_dir(root.join(format!("{ours}.partial"))).unwrap();
    assert_eq!(
        left.map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>(),
        ["shard-00000.gbk.sha256"]
    );
}

#[tokio::test]
async fn missing_files_are_damage() {
    let root = tempfile::tempdir().unwrap();
    let place = at(root.path());
    let id = id(0);
    store(&*place, &id, &entries(1)).await;
    let manifest = place.part(&id, None);
    let shard = place.part(&id, Some(0));
    fs::remove_file(&manifest).unwrap();
    fs::remove_file(&shard).unwrap();
    assert_eq!(is_complete(&*place, &id).await, Some(true));
    assert_fails!(place.manifest(&id).await, Corrupt, &manifest);
    assert_fails!(read(&*place, &id, 0).await, Corrupt, &shard);
}

#[tokio::test]
async fn a_file_is_no_destination() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_fails!(at(file.path()).begin(&id(0)).await, Usage, "must be a directory");
    assert_fails!(at(file.path()).list().await, Usage, "must be a directory");
}
