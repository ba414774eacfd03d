//! What an operator should know about a node, from its counters. `status`, `cluster status` and `cluster join` print it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use generation_engine::settings::Key;

use crate::survey::{self, Group, Survey};

/// A clock that is off the others' by more is worth a warning, in milliseconds.
const TOLERATED_SKEW_MS: u64 = 1_000;

/// The one warning that is about a setting, not a fault.
pub(crate) const LEASE_READS: &str =
    "lease reads are enabled (cluster.lease_reads); reads can be stale after an undetected machine pause";

/// An access policy that may be out of date for longer is worth a warning, in milliseconds.
const TOLERATED_POLICY_AGE_MS: u64 = 2_000;

/// How long ahead the end of a certificate is announced, in seconds.
const EXPIRY_NOTICE_S: u64 = 30 * 86_400;

/// The counters of the faults that make a node unfit, with their warnings.
const FAULTS: [(&str, &str); 6] = [
    (
        "node.disk_full",
        "disk is full, so it leads only shards that no other node can take; free space in its data directory",
    ),
    (
        "node.disk_hung",
        "disk is hung: a journal write does not complete, so it leads only shards that no other node can take; check the disk",
    ),
    (
        "node.disk_slow",
        "disk is much slower than those of the other nodes, so it leads only shards that no other node can take; check the disk",
    ),
    (
        "node.core_stuck",
        "a core was stuck for over 2 s, so it leads only shards that no other node can take; check its log, disk and CPU limit",
    ),
    (
        "node.cpu_starved",
        "waits for a processor much of the time, so it leads only shards that no other node can take; check its machine's load and its CPU limit",
    ),
    (
        "node.link_lossy",
        "links lose packets, so it leads only shards that no other node can take; check its network interface and cable",
    ),
];

/// All warnings about a node of a cluster with `shards` shards.
pub fn of_node(survey: &Survey, node: u64, shards: usize) -> Vec<String> {
    let get = |counter| survey.get(node, counter).filter(|value| *value != 0);
    let mut warnings = Vec::new();
    if get("node.journal_failed").is_some() {
        warnings.push(
            "journal has failed, so writes are not acknowledged; check the node's log, then restart it".to_owned(),
        );
    }
    warnings.extend(faults(survey, node));
    if let Some(step_ms) = get("node.clock_step_ms").filter(|_| get("node.clock_wrong").is_none()) {
        warnings.push(format!(
            "clock jumped by {step_ms} ms; expiry follows elapsed time, and the new time is accepted once a majority of the nodes has agreed with it for a minute"
        ));
    }
    if let Some(cores) = get("node.overloaded_cores") {
        warnings.push(format!(
            "is overloaded on {cores} of its cores, so requests wait or are refused; send less, or add CPU, disk or network capacity"
        ));
    }
    if get("node.lease_reads").is_some() {
        warnings.push(LEASE_READS.to_owned());
    }
    if let Some(bits) = get("node.differing_settings") {
        let keys = Key::ALL.into_iter().filter(|key| bits & key.bit() != 0);
        let names: Vec<&str> = keys.map(Key::file_name).collect();
        warnings.push(format!(
            "its configuration file differs from the cluster in {}; the cluster's values apply, and the node's log names both",
            names.join(", ")
        ));
    }
    if get("node.files_differ").is_some() {
        warnings.push(
            "its files are faulty, or declare other settings or another access policy than are in force, and its log says which; \
             a change applies once all nodes have the same files"
                .to_owned(),
        );
    }
    let format_of = |node| survey.get(node, "node.newest_format").unwrap_or(0);
    if survey.responds(node) && survey.nodes().any(|other| format_of(other) > format_of(node)) {
        warnings.push(
            "runs an older release than other nodes; the cluster keeps its format until it is upgraded".to_owned(),
        );
    }
    for kind in ["node", "ca", "http", "redis"] {
        let expiry = survey.get(node, &format!("node.{kind}_certificate_expires_s"));
        warnings.extend(expiry.and_then(|expiry| of_expiry(kind, expiry)));
    }
    warnings.extend(crate::fullness::of_node(survey, node, shards));
    warnings.extend(of_access(survey, node));
    warnings.extend(of_replicas(survey, node, shards));
    warnings.extend(of_catch_up(survey, node));
    warnings.extend(of_distance(survey, node));
    warnings.extend(survey.cut_off_from(node).map(|others| {
        let others = survey::nodes(others.iter().copied());
        format!("runs, but is cut off from {others}; check the network between them, and that no node's certificate is revoked")
    }));
    warnings.extend(relays(survey, node).into_iter().map(|(peer, relay)| {
        format!("its link to node {peer} is broken, so node {relay} relays their traffic; check the network and firewalls between them")
    }));
    warnings
}

/// The faults of a node's clock, disk, cores and links that make it unfit to lead, one line each.
pub(crate) fn faults(survey: &Survey, node: u64) -> Vec<String> {
    let has = |counter| survey.get(node, counter) > Some(0);
    let found = FAULTS.into_iter().filter(|(counter, _)| has(counter));
    let mut faults: Vec<String> = found.map(|(_, warning)| warning.to_owned()).collect();
    let skew_ms = survey.get(node, "node.clock_skew_ms").unwrap_or(0);
    if skew_ms > TOLERATED_SKEW_MS || has("node.clock_wrong") {
        faults.push(format!(
            "clock is {skew_ms} ms off from the other nodes; check time synchronisation"
        ));
    }
    faults
}

/// A warning if a certificate ends within 30 days. `kind` is `node`, `ca`, `http`, `redis` or `client`, and `expires_s` is Unix time.
pub fn of_expiry(kind: &str, expires_s: u64) -> Option<String> {
    let when = match expires_s.saturating_sub(crate::now_ms() / 1000) {
        0 => "has expired".to_owned(),
        left @ ..7_200 => format!("expires in {} min", left.div_ceil(60)),
        left @ ..172_800 => format!("expires in {} hours", left / 3_600),
        left @ ..=EXPIRY_NOTICE_S => format!("expires in {} days", left / 86_400),
        _ => return None,
    };
    Some(match kind {
        "ca" => format!("the CA certificate {when}; replace it with `generation certs rotate-ca`"),
        "http" | "redis" => format!("the certificate in `{kind}.certificate` {when}; replace the file"),
        _ => format!("the {kind} certificate {when}; renew it with `generation certs renew`"),
    })
}

/// A warning if a node's round trip to others is too long for its heartbeat interval.
pub fn of_distance(survey: &Survey, node: u64) -> Option<String> {
    let mut too_far: BTreeMap<u64, u64> = BTreeMap::new();
    for (name, rtt_us) in survey.counters(node) {
        let Some(link) = name.strip_suffix(".rtt_us") else {
            continue;
        };
        let limit_us = survey.get(node, &format!("{link}.rtt_limit_us"));
        if limit_us.is_some_and(|limit_us| limit_us != 0 && rtt_us > limit_us)
            && let Some(Ok(peer)) = link.rsplit('.').next().map(str::parse)
        {
            let longest = too_far.entry(peer).or_default();
            *longest = rtt_us.max(*longest);
        }
    }
    let longest = Duration::from_micros(*too_far.values().max()?);
    Some(format!(
        "the round trip to {} takes up to {} ms, which is too long for the heartbeat interval; set `cluster.heartbeat` to at \
         least \"{}ms\" on all nodes",
        survey::nodes(too_far.into_keys()),
        longest.as_millis(),
        heartbeat_for(longest).as_millis()
    ))
}

/// The peers to which a node's link is broken, each with the node that relays their traffic.
pub(crate) fn relays(survey: &Survey, node: u64) -> BTreeMap<u64, u64> {
    let relays = survey.counters(node).filter_map(|(name, relay)| {
        let (_, peer) = name
            .strip_suffix(".relay_node")
            .filter(|_| relay != 0)?
            .rsplit_once('.')?;
        Some((peer.parse().ok()?, relay))
    });
    relays.collect()
}

/// The broken links for which no other node could take over as the relay if `stopped` were stopped, one line each.
pub fn needed_relays(survey: &Survey, stopped: &[u64]) -> Vec<String> {
    let left = || survey.nodes().filter(|node| !stopped.contains(node));
    let has_relay = |node, peer| {
        let is_direct = |from, to| survey.is_connected(from, to) && !relays(survey, from).contains_key(&to);
        left().any(|third| is_direct(third, node) && is_direct(third, peer))
    };
    let links = left().flat_map(|node| relays(survey, node).into_iter().map(move |link| (node, link)));
    let lost = links.filter(|&(node, (peer, relay))| {
        stopped.contains(&relay) && !stopped.contains(&peer) && !has_relay(node, peer)
    });
    let texts = lost.map(|(node, (peer, relay))| {
        let one = node.min(peer);
        let other = node.max(peer);
        format!("the link between nodes {one} and {other} is broken, and only node {relay} can relay their traffic")
    });
    Vec::from_iter(texts.collect::<BTreeSet<_>>())
}

/// The heartbeat interval to recommend for a round trip, as in a node's log: a third of it, rounded up to 10 ms.
pub const fn heartbeat_for(round_trip: Duration) -> Duration {
    Duration::from_millis(round_trip.as_millis().div_ceil(30) as u64 * 10)
}

/// Why a node's replica of a shard has ended, if it has.
pub fn ended(survey: &Survey, node: u64, shard: usize) -> Option<&'static str> {
    match survey.of_group(node, Group::Shard(shard), "ended")? {
        0 => None,
        1 => Some("storage failed"),
        3 => Some("stopped"),
        _ => Some("defect"),
    }
}

fn of_catch_up(survey: &Survey, node: u64) -> Option<String> {
    let stalled = survey.catch_ups().stalled(node);
    let seconds = *stalled.values().min()?;
    Some(format!(
        "is behind in {}, and has not gained for {seconds} s; check its disk, CPU and links, or write less",
        survey::shards(stalled.into_keys())
    ))
}

fn of_access(survey: &Survey, node: u64) -> Option<String> {
    let version_of = |node| survey.get(node, "node.access_policy_version");
    let version = version_of(node)?;
    let age_ms = survey.get(node, "node.access_policy_age_ms")?;
    let seconds = age_ms / 1000;
    if survey.get(node, "node.access_policy_error") == Some(1) {
        return Some(format!(
            "has not been able to load its access policy for {seconds} s; see its log"
        ));
    }
    if age_ms > TOLERATED_POLICY_AGE_MS {
        return Some(format!(
            "has been out of contact with the controller for {seconds} s, so its access policy may be out of date"
        ));
    }
    let differs = |other: &u64| version_of(*other).is_some_and(|other| other != version);
    let others: Vec<u64> = survey.nodes().filter(differs).collect();
    (version >= generation_proto::access::FIRST_FILE_VERSION && !others.is_empty()).then(|| {
        format!(
            "its `access.policy_file` differs from the policy of {}",
            survey::nodes(others)
        )
    })
}

fn of_replicas(survey: &Survey, node: u64, shards: usize) -> Vec<String> {
    let with = |counter: &str| {
        let found = (0..shards).filter(|shard| survey.of_group(node, Group::Shard(*shard), counter) > Some(0));
        let found: Vec<String> = found.map(|shard| shard.to_string()).collect();
        (!found.is_empty()).then(|| found.join(", "))
    };
    let mut warnings = Vec::new();
    if let Some(list) = with("ended").filter(|_| survey.get(node, "node.journal_failed") != Some(1)) {
        let reasons: BTreeSet<&str> = (0..shards).filter_map(|shard| ended(survey, node, shard)).collect();
        let reasons = Vec::from_iter(reasons).join(", ");
        warnings.push(format!(
            "replicas of shards {list} have stopped ({reasons}); check the node's log and disk, then restart it"
        ));
    }
    if let Some(list) = with("damaged_snapshots") {
        warnings.push(format!(
            "corrupt snapshots of shards {list} were found and replaced since the node started; check its disk"
        ));
    }
    if let Some(list) = with("diverged") {
        warnings.push(format!(
            "replicas of shards {list} have diverged from others and do not serve; start any node that is down, so that a \
             majority can decide"
        ));
    }
    let rebuilt = survey
        .counters(node)
        .filter(|(name, _)| name.ends_with(".replicas_rebuilt"));
    if let count @ 1.. = rebuilt.map(|(_, count)| count).sum::<u64>() {
        warnings.push(format!(
            "{count} replicas had diverged or were rolled back, and were rebuilt since the node started; see its log"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_named() {
        for (counter, start) in [
            ("node.disk_full", "disk is full"),
            ("node.disk_hung", "disk is hung"),
            ("node.disk_slow", "disk is much slower"),
            ("node.overloaded_cores", "is overloaded on 1 of"),
            ("node.link_lossy", "links lose packets"),
            ("node.core_stuck", "a core was stuck"),
            ("node.cpu_starved", "waits for a processor"),
            ("node.clock_wrong", "clock is"),
        ] {
            let warnings = |value| of_node(&Survey::of_counters(1, [(counter, value)]), 1, 0);
            assert_eq!(warnings(0), [""; 0]);
            assert!(matches!(&warnings(1)[..], [warning] if warning.starts_with(start)));
        }
    }

    #[test]
    fn a_replica_that_does_not_gain_on_its_leader_is_named() {
        let warnings = |ms| of_node(&Survey::of_counters(1, [("shard.4.follower.3.stalled_ms", ms)]), 3, 0);
        assert_eq!(warnings(29_000), [""; 0]);
        assert!(warnings(31_000)[0].starts_with("is behind in shard 4, and has not gained for 31 s"));
    }

    #[test]
    fn a_round_trip_above_its_limit_names_the_setting_and_a_value() {
        let survey = |rtt_us| {
            let counters = [
                ("core.0.peer.2.rtt_us", rtt_us),
                ("core.0.peer.2.rtt_limit_us", 400_000),
            ];
            Survey::of_counters(1, counters)
        };
        assert_eq!(of_node(&survey(400_000), 1, 0), [""; 0]);
        let warning = of_distance(&survey(900_000), 1).unwrap();
        assert!(warning.contains("to node 2 takes up to 900 ms"), "{warning}");
        assert!(
            warning.contains("`cluster.heartbeat` to at least \"300ms\""),
            "{warning}"
        );
    }

    #[test]
    fn a_broken_link_is_named_once_with_its_relay() {
        let counters = [
            ("core.0.peer.2.relay_node", 3),
            ("core.1.peer.2.relay_node", 3),
            ("core.0.peer.3.relay_node", 0),
        ];
        let survey = Survey::of_counters(1, counters);
        assert_eq!([2, 3, 4].map(|node| needed_relays(&survey, &[node]).len()), [0, 1, 0]);
        let warnings = of_node(&survey, 1, 0);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("its link to node 2 is broken, so node 3 relays"));
    }

    #[test]
    fn the_end_of_a_certificate_is_announced_thirty_days_ahead() {
        let now_s = crate::now_ms() / 1000;
        let ends = [
            ("node.node_certificate_expires_s", now_s + EXPIRY_NOTICE_S - 60),
            ("node.ca_certificate_expires_s", now_s + EXPIRY_NOTICE_S + 3_600),
            ("node.http_certificate_expires_s", now_s - 1),
        ];
        let warnings = of_node(&Survey::of_counters(1, ends), 1, 0);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].starts_with("the node certificate expires in 29 days"));
        assert!(warnings[1].contains("`http.certificate` has expired"));
    }

    #[test]
    fn diverged_and_rebuilt_replicas_are_named() {
        let survey = Survey::of_counters(
            1,
            [
                ("shard.1.diverged", 1),
                ("core.0.replicas_rebuilt", 1),
                ("core.1.replicas_rebuilt", 2),
            ],
        );
        let warnings = of_node(&survey, 1, 2);
        assert!(
            warnings[0].contains("shards 1 have diverged") && warnings[1].starts_with("3 replicas"),
            "{warnings:?}"
        );
    }
}
