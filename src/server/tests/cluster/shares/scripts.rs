//! Script time, the script cache, and the Redis commands that reach beyond their caller.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

use super::{command, redis, start, tenant, with_role};
use crate::backups::json;
use crate::http::wire::Api;
use crate::processes::{Cluster, wait_until};

#[test]
fn scripts_and_node_wide_commands_do_not_reach_other_identities() {
    let cluster = start("1", &[]);
    let [greedy, other] = ["a", "b"].map(|name| tenant(&cluster, name));
    a_short_script_passes_the_long_ones_of_another(&cluster, &greedy, &other);
    a_flush_drops_the_callers_scripts(&cluster, &greedy, &other);
    a_tenant_changes_nothing_of_the_node(&cluster);
}

fn a_short_script_passes_the_long_ones_of_another(cluster: &Cluster, greedy: &Api, other: &Api) {
    const LONG: &str = "for i = 1, 1000000 do end return redis.call('incr', KEYS[1])";
    let is_over = AtomicBool::new(false);
    let running = AtomicUsize::new(0);
    let counts = thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut connection = redis(cluster, greedy).unwrap();
                running.fetch_add(1, Relaxed);
                while !is_over.load(Relaxed) {
                    // A busy machine may make it time out.
                    drop(command::<u64>(&mut connection, &["EVAL", LONG, "1", "count"]));
                }
            });
        }
        wait_until("the scripts to run", || {
            running.load(Relaxed) == 8 && other.ask("GET /v1/kv/count").status == 200
        });
        let mut connection = redis(cluster, other).unwrap();
        let read = |_| {
            command::<u64>(
                &mut connection,
                &["EVAL", "return redis.call('get', KEYS[1])", "1", "count"],
            )
        };
        let counts: Result<Vec<u64>, _> = (0..12).map(read).collect();
        is_over.store(true, Relaxed);
        counts.unwrap()
    });
    // In the order of arrival, eight long scripts would run between any two of them.
    let passed = counts.windows(2).map(|pair| pair[1] - pair[0]);
    assert!(passed.filter(|passed| *passed <= 3).count() >= 4, "{counts:?}");
}

fn a_flush_drops_the_callers_scripts(cluster: &Cluster, greedy: &Api, other: &Api) {
    let mut connections = [greedy, other, &Api::of(cluster, 1)].map(|api| redis(cluster, api).unwrap());
    let digests = [0, 1].map(|who| {
        let load = ["SCRIPT", "LOAD", &format!("return {who}")];
        command::<String>(&mut connections[who], &load).unwrap()
    });
    for (who, left) in [(0, [false, true]), (2, [false, false])] {
        command::<()>(&mut connections[who], &["SCRIPT", "FLUSH"]).unwrap();
        let exist = command::<Vec<bool>>(&mut connections[1], &["SCRIPT", "EXISTS", &digests[0], &digests[1]]);
        assert_eq!(exist.unwrap(), left);
    }
}

fn a_tenant_changes_nothing_of_the_node(cluster: &Cluster) {
    json(cluster, "access role set narrow --grant read,write:own/");
    let narrow = with_role(cluster, "narrow", "narrow");
    let mut connection = redis(cluster, &narrow).unwrap();
    for line in [
        "FLUSHALL",
        "FLUSHDB",
        "SWAPDB 0 1",
        "CONFIG RESETSTAT",
        "CONFIG SET maxmemory 1",
        "CLIENT KILL TYPE normal",
        "CLIENT PAUSE 1000",
        "SCRIPT KILL",
        "SLOWLOG RESET",
        "DEBUG SLEEP 1",
        "SHUTDOWN",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let error = command::<redis::Value>(&mut connection, &words).and_then(redis::Value::extract_error);
        assert!(error.unwrap_err().code().is_some(), "{line}");
    }
    let _other = redis(cluster, &Api::of(cluster, 1)).unwrap();
    let listed: String = command(&mut connection, &["CLIENT", "LIST"]).unwrap();
    assert!(
        listed.lines().count() == 1 && listed.contains("user=token/narrow"),
        "{listed}"
    );
    Api::of(cluster, 1).ask("GET /v1/kv/ready").ok();
}
