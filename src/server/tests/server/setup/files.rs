//! What `setup`, `certs renew` and `certs rotate-ca` write, and what they refuse.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use generation_host::config::Config;
use generation_host::tls::check::facts;
use generation_host::tls::issue::{Holder, certificate_blocks};

use super::Site;

#[test]
fn every_directory_is_ready_and_none_has_the_key_of_the_ca() {
    let site = Site::new(3, "--zones a,b,c --evict");
    let steps = site.ok("setup --cluster prod --add 127.0.0.1:9 --zones d");
    assert!(
        steps.contains("node-4/install") && steps.contains("cluster join 127.0.0.1:9"),
        "{steps}"
    );
    let ca_key = site.read("prod/ca/ca.key");
    for name in ["node-1", "node-2", "node-3", "node-4", "admin", "client"] {
        let directory = site.path(&format!("prod/{name}"));
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o077, 0);
        for file in fs::read_dir(directory).unwrap() {
            assert!(!fs::read_to_string(file.unwrap().path()).unwrap().contains(&ca_key));
        }
    }
    let [first, added] = [1, 4].map(|id| Config::load(&site.path(&format!("prod/node-{id}/node.toml"))).unwrap());
    assert_eq!((added.cluster.id, &added.memory), (first.cluster.id, &first.memory));
    assert_eq!(added.memory.policy, Some(generation_host::config::Policy::Lru));
    assert_eq!([first.cluster.zone, added.cluster.zone], ["a", "d"]);
    assert_eq!(added.gossip.seeds.len(), 3);
    assert!(
        site.ok("serve --config prod/node-3/node.toml --check-config")
            .contains("generation://prod/node/3")
    );
}

#[test]
fn nodes_that_share_a_host_are_started_without_the_installer() {
    let steps = Site::new(1, "").ok("setup --out other 127.0.0.1:7401 127.0.0.1:7402 127.0.0.2:7401");
    let installed = [1, 2, 3].map(|id| steps.contains(&format!("node-{id}/install")));
    assert_eq!(installed, [false, false, true], "{steps}");
    assert!(
        steps.contains("serve --config node-2/node.toml") && steps.contains("Open port 7402"),
        "{steps}"
    );
}

#[test]
fn the_seeds_and_the_advice_have_the_gossip_port_that_is_set() {
    let site = Site::new(1, "");
    let steps = site.ok("setup --out other --set gossip.listen=0.0.0.0:9999 127.0.0.1 127.0.0.2");
    assert!(steps.contains("UDP port 9999 between"), "{steps}");
    assert!(site.read("other/node-1/node.toml").contains("127.0.0.2:9999"));
}

#[test]
fn a_limit_that_is_too_low_for_the_budget_is_warned_of() {
    let site = Site::new(1, "");
    site.fails(
        "setup --out low --memory-limit 1200MiB --memory 1GiB db1",
        0,
        "raise `memory.limit`",
    );
    site.fails("setup --out bad --memory-limit much db1", 2, "expected a size");
}

#[test]
fn nodes_listen_for_redis_clients_unless_that_is_declined() {
    let site = Site::new(1, "");
    let steps = site.ok("setup --out other db1 127.0.0.1:7402");
    assert!(
        steps.contains("rediss://:TOKEN@db1:6379/1") && steps.contains("access token create"),
        "{steps}"
    );
    site.ok("setup --out other --add db3");
    site.ok("setup --cluster prod --add db2");
    let listeners = [
        "other/node-1",
        "other/node-2",
        "other/node-3",
        "prod/node-1",
        "prod/node-2",
    ]
    .map(|node| {
        let config = Config::load(&site.path(&format!("{node}/node.toml"))).unwrap();
        config.redis.listen.map_or_default(|listen| listen.to_string())
    });
    assert_eq!(listeners, ["0.0.0.0:6379", "127.0.0.1:6381", "0.0.0.0:6379", "", ""]);
    let second = Config::load(&site.path("other/node-2/node.toml")).unwrap().redis;
    assert_eq!(
        (second.sentinel_listen, second.sentinel_auth),
        ("127.0.0.1:26381".parse().ok(), true)
    );
    assert_eq!(second.role_listen, None);
    assert!(site.ok("setup --out roles --redis-role db1").contains("16379"));
    site.ok("setup --out roles --add db2");
    let added = Config::load(&site.path("roles/node-2/node.toml")).unwrap().redis;
    assert_eq!(added.role_listen, "0.0.0.0:16379".parse().ok());
}

#[test]
fn a_mistake_is_named_and_writes_nothing() {
    let site = Site::new(1, "");
    for (words, wanted) in [
        ("127.0.0.1 127.0.0.1:7400", "named twice"),
        ("127.0.0.1 127.0.0.2 --zones a", "one for each host"),
        ("127.0.0.1 --set budget=1GiB", "did you mean `memory.budget`"),
        ("127.0.0.1 --set cores=0", "cores: must be"),
        ("127.0.0.1 --set cores", "KEY=VALUE"),
        ("127.0.0.1 --id 12", "--id: cluster.id"),
        ("127.0.0.1 --cluster ../x", "--cluster"),
        ("127.0.0.1 --ca prod/ca", "--cluster prod"),
        ("127.0.0.1 --add", "earlier `generation setup`"),
        ("0.0.0.0", "can reach"),
    ] {
        site.fails(&format!("setup --out other {words}"), 2, wanted);
        assert!(!site.path("other").exists(), "{words}");
    }
    let key = site.read("prod/ca/ca.key");
    site.fails("setup --cluster prod 127.0.0.1", 2, "--add");
    assert_eq!(site.read("prod/ca/ca.key"), key);
}

#[test]
fn a_renewal_keeps_identity_hosts_and_key_and_signs_no_foreign_certificate() {
    let site = Site::new(1, "--days 10");
    let leaf = || certificate_blocks(&site.read("prod/node-1/node.pem")).next().unwrap().1;
    let old = leaf();
    let key = site.read("prod/node-1/node.key");
    site.ok("certs ca --cluster prod --out foreign");
    site.ok("certs admin intruder --ca foreign --out prod/client");
    let foreign = site.read("prod/client/admin-intruder.pem");

    assert!(!site.ok("certs renew prod --within 5d").contains("renewed"));
    assert_eq!(leaf(), old);
    assert_eq!(site.ok("certs renew prod --within 30d").matches("renewed").count(), 3);
    let [before, after] = [&old, &leaf()].map(|der| Holder::of(der).unwrap());
    assert_eq!(
        (&after.identity, &after.hosts),
        (&before.identity, &vec!["127.0.0.1".to_owned()])
    );
    assert!(after.expires > before.expires);
    assert_ne!(facts(&leaf()).unwrap().serial, facts(&old).unwrap().serial);
    assert_eq!(site.read("prod/node-1/node.key"), key);
    assert_eq!(site.read("prod/client/admin-intruder.pem"), foreign);
    site.fails("certs renew prod/client/admin-intruder.pem", 2, "another CA");

    site.ok("certs rotate-ca prod");
    let both = site.read("prod/node-1/ca.pem");
    site.ok("certs rotate-ca prod");
    assert_eq!(
        (certificate_blocks(&both).count(), &site.read("prod/admin/ca.pem")),
        (2, &both)
    );
    site.ok("certs renew prod/node-1/node.pem --new-key");
    assert_ne!(site.read("prod/node-1/node.key"), key);
    site.fails(
        "certs rotate-ca prod --finish",
        2,
        "admin.pem is still signed by the old CA",
    );
    site.ok("serve --config prod/node-1/node.toml --check-config");
}
