//! The settings that a node takes from its file on SIGHUP.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;

use crate::commands::{hosts, serve, set_up};
use crate::processes::wait_until;

#[test]
fn a_reload_applies_the_log_filter_and_the_schedule_and_names_what_needs_a_restart() {
    let site = set_up(&hosts::<1>());
    let node = serve(&site, 1);
    site.run("cluster init --join-seeds --wait 2m --timeout 1m");
    site.run("kv put greeting hello --timeout 1m");
    let original = site.read("prod/node-1/node.toml");
    let reload = |added: &str| {
        let start = node.errors().len();
        fs::write(site.path("prod/node-1/node.toml"), format!("{original}\n{added}\n")).unwrap();
        node.signal(Signal::HUP);
        wait_until("the reload", || node.errors()[start..].contains("configuration reload"));
        node.errors().split_off(start)
    };
    let schedule = || serde_json::from_str::<Value>(&site.run("status --json --timeout 1m")).unwrap()["backup"].take();
    let is_audited = |value: &str| {
        site.run(&format!("cluster config set replace_after {value} --timeout 1m"));
        node.errors().contains(&format!("replace_after = {value}"))
    };

    let log = reload("[log]\nfilter = 'info,audit=off'\n[backup]\ndestination = 'copies'\n[sessions]\nwindow = 512");
    assert!(log.contains("need a restart: sessions.window\n"), "{log}");
    wait_until("a backup", || !schedule()["last_good"].is_null());
    assert!(!is_audited("7m"));

    for mistake in ["[backup", "[backup]\nkeep = 0", "[log]\nfilter = '=='"] {
        assert!(reload(mistake).contains("keeping the current settings"), "{mistake}");
    }
    assert_eq!(schedule()["interval_ms"], 3_600_000);
    assert!(!is_audited("8m"));

    assert!(!reload("[backup]\ndestination = 'copies'\ninterval = '2h'").contains("need a restart"));
    wait_until("the new interval", || schedule()["interval_ms"] == 7_200_000);
    assert!(is_audited("9m"));
    reload("");
    assert!(schedule().is_null());
}
