//! Encrypted backups, through the command line.

use std::fs;

use generation_testkit::postgres::Postgres;

use super::{assert_fails, complete, destination, entries, fill, json, listed, lone_site, run};
use crate::processes::{Cluster, wait_until};

#[test]
fn an_encrypted_backup_is_restored_only_intact_and_with_its_key() {
    let (directory, to) = destination();
    let (_keys, keys) = destination();
    let old = Cluster::start(&["--shards", "2"]);
    json(&old, "database set 0 --policy evict");
    let stored = fill(&old, "app/", 100);
    json(&old, "access role set auditors --grant read:app/");
    for name in ["right", "wrong"] {
        json(&old, &format!("backup keygen {keys}/{name}"));
    }
    let create = format!("backup create {to} --recipients-file {keys}/right");
    assert_fails(&old, &create, 2, "holds a secret key");
    assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    for _ in 0..2 {
        assert_eq!(json(&old, &format!("{create}.pub"))[0]["encrypted"], true);
    }
    let newest = directory.path().join(complete(&old, directory.path()).pop().unwrap());
    let manifest = fs::read_to_string(newest.join("manifest.json")).unwrap();
    assert!(!manifest.contains("auditors") && !manifest.contains("app/"));

    let new = Cluster::start(&["--evict", "--shards", "1"]);
    let key = format!("--identity-file {keys}/right");
    for verb in ["restore", "policy"] {
        assert_fails(&new, &format!("backup {verb} {to}"), 2, "--identity-file");
    }
    for verb in ["restore", "policy", "verify"] {
        let line = format!("backup {verb} {to} --identity-file {keys}/wrong");
        assert_fails(&new, &line, 1, "is encrypted to age1");
    }
    for name in ["shard-00001.gbk", "shard-50001.gbk"] {
        let intact = fs::read(newest.join(name)).unwrap();
        let mut changed = intact.clone();
        *changed.last_mut().unwrap() ^= 1;
        fs::write(newest.join(name), changed).unwrap();
        assert_fails(&new, &format!("backup restore {to} {key}"), 7, name);
        assert_fails(&new, &format!("backup verify {to}"), 7, name);
        assert_fails(&new, &format!("backup prune {to} --keep 1"), 7, name);
        fs::write(newest.join(name), intact).unwrap();
    }
    assert!(entries(&new).is_empty());
    assert_eq!(json(&new, "access show")[0]["source"], "default");

    assert_eq!(json(&new, &format!("backup prune {to} --keep 1"))[0]["kept"], 1);
    assert_eq!(json(&new, &format!("backup verify {to}"))[0]["decrypted"], false);
    assert_eq!(json(&new, &format!("backup verify {to} {key}"))[0]["decrypted"], true);
    let policy = json(&old, "access export");
    assert_eq!(json(&new, &format!("backup policy {to} {key}")), policy);
    let restored = json(&new, &format!("backup restore {to} {key}")).remove(0);
    assert_eq!(restored["set_databases"], serde_json::json!([0]));
    assert_eq!((entries(&new), json(&new, "access export")), (stored, policy));

    assert_fails(&old, &format!("backup create {to}"), 1, "--allow-unencrypted");
    assert_eq!(fs::read_dir(&to).unwrap().count(), 1);
    let plain = json(&old, &format!("backup create {to} --allow-unencrypted")).remove(0);
    let manifest = directory
        .path()
        .join(plain["id"].as_str().unwrap())
        .join("manifest.json");
    assert!(fs::read(manifest).unwrap().starts_with(b"{\"format\":1,"));
    let verified = run(&new, &format!("backup verify {to} {key}"));
    assert!(verified.status.success() && String::from_utf8_lossy(&verified.stderr).contains("no encryption"));
}

#[test]
fn a_schedule_encrypts_to_postgres_with_the_keys_that_its_file_has_at_the_time() {
    let mut server = Postgres::new();
    server.start_on_socket();
    let to = server.socket_url("sslmode=disable");
    let site = lone_site(&format!(
        "[backup]\ndestination = {to:?}\ninterval = \"1s\"\nkeep = 1\nrecipients_file = \"first.pub\""
    ));
    for name in ["first", "second"] {
        site.run(&format!("backup keygen {name}"));
    }
    let node = site.launch(&mut site.command("serve --config node-1.toml"), "log");
    wait_until("a write", || site.output("kv put key value").status.success());
    wait_until("a removal", || site.read("log").contains("backup removed"));

    fs::remove_file(site.path("first.pub")).unwrap();
    wait_until("a failure", || {
        site.read("log").contains("cannot use the recipients file")
    });
    let before = listed(&site, &to).pop().unwrap();
    assert_eq!(before["encrypted"], true);
    fs::rename(site.path("second.pub"), site.path("first.pub")).unwrap();
    wait_until("a backup for the second key", || {
        let newest = listed(&site, &to).pop();
        newest.is_some_and(|newest| newest["recipients"] != before["recipients"])
    });
    drop(node);
    assert_eq!(server.psql("SELECT count(*) FROM generation.entries"), "0");

    let mut new = lone_site("");
    new.start(1);
    let restore = |key: &str| format!("backup restore {to} --identity-file {}", site.path(key).display());
    assert_eq!(new.output(&restore("first")).status.code(), Some(1));
    new.run(&restore("second"));
    assert_eq!(new.run("kv get key").trim(), "value");
}

#[test]
fn a_schedule_without_keys_neither_joins_nor_prunes_encrypted_backups_unless_it_is_allowed_to() {
    let section = "[backup]\ndestination = \"backups\"\ninterval = \"1s\"\nkeep = 9\nrecipients_file = \"key.pub\"";
    let mut site = lone_site(section);
    site.run("backup keygen key");
    site.start(1);
    site.run("kv put key value --timeout 60s");
    wait_until("two backups", || listed(&site, "backups").len() >= 2);
    site.stop(1);
    let encrypted = listed(&site, "backups");

    let config = site.read("node-1.toml").replace("keep = 9", "keep = 1");
    let config = config.replace("recipients_file = \"key.pub\"", "allow_unencrypted = false");
    fs::write(site.path("node-1.toml"), &config).unwrap();
    site.start(1);
    wait_until("a refusal in the status", || {
        String::from_utf8_lossy(&site.output("status").stdout).contains("has encrypted backups")
    });
    site.stop(1);
    assert_eq!(listed(&site, "backups"), encrypted);

    let config = config.replace("allow_unencrypted = false", "allow_unencrypted = true");
    fs::write(site.path("node-1.toml"), config).unwrap();
    site.start(1);
    wait_until("an unencrypted backup", || {
        listed(&site, "backups")
            .iter()
            .any(|backup| backup["encrypted"] == false)
    });
}
