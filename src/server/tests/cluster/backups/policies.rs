//! The access policy in backups.

use super::*;

#[test]
fn a_restored_cluster_has_the_policy_of_its_backup() {
    let (_directory, backups) = destination();
    let mut old = Cluster::start(&["--shards", "1"]);
    let expected = fill(&old, "app/", 10);
    let open = json(&old, &format!("backup create {backups}"))[0]["id"].clone();
    json(&old, "access role set app --grant read:app/");
    json(&old, "access token create ci --role app");
    json(&old, "access unbind client/*");
    json(&old, &format!("backup create {backups}"));
    json(&old, "snapshot now");
    let policy = json(&old, "access export");
    old.stop();
    assert_eq!(json(&old, &format!("backup policy {backups}")), policy);
    assert_eq!(json(&old, "backup policy data/node-1"), policy);

    let new = Cluster::start(&["--shards", "2"]);
    let restore = |cluster: &Cluster, options: &str| {
        json(cluster, &format!("backup restore {backups} {options}"))[0]["policy"].clone()
    };
    assert_eq!(restore(&new, "--dry-run"), "applied");
    assert_eq!(json(&new, "access show")[0]["source"], "default");
    assert_eq!(restore(&new, "--merge"), "applied");
    assert_eq!((json(&new, "access export"), entries(&new)), (policy.clone(), expected));

    // Neither an older backup nor a repeated restore undoes what was decided since.
    json(&new, "access token revoke ci");
    json(&new, "access revoke client/stolen");
    let own = json(&new, "access export");
    assert_eq!(
        restore(&new, &format!("--merge --id {}", open.as_str().unwrap())),
        "unchanged"
    );
    assert_eq!(restore(&new, "--merge"), "kept");
    assert_eq!(json(&new, "access export"), own);
    let planned = json(
        &new,
        &format!("backup restore {backups} --merge --policy replace --dry-run"),
    );
    assert!(
        planned[0]["warnings"].to_string().contains("revoked since: ci"),
        "{planned:?}"
    );
    assert_eq!(restore(&new, "--merge --policy replace"), "applied");
    let replaced = &json(&new, "access export")[0];
    assert_eq!(
        (&replaced["tokens"], &replaced["revoked"]),
        (&policy[0]["tokens"], &own[0]["revoked"])
    );

    let alone = Cluster::start(&["--shards", "1", "--durability", "memory"]);
    assert_fails(
        &alone,
        &format!("backup restore {backups}"),
        1,
        "`generation backup policy`",
    );
    assert!(entries(&alone).is_empty());
    let file = run(&alone, &format!("backup policy {backups}")).stdout;
    std::fs::write(alone.data().join("policy.toml"), file).unwrap();
    crate::processes::wait_until("the reload", || json(&alone, "access export") == policy);
    assert_eq!(restore(&alone, "--merge"), "unchanged");
}
