//! The HTTP API of real nodes. TLS and HTTP/2 are tested with curl, in `tests/end-to-end/http`.

mod api;
mod atomic;
mod commands;
mod conditions;
mod databases;
mod faults;
mod groups;
mod idempotency;
mod limits;
mod proxies;
mod streams;
pub(crate) mod wire;

use generation_testkit::setups;
use serde_json::Value;

use self::wire::Api;
use crate::processes::Cluster;

/// With four nodes and three replicas, some node has no replica of any given key.
#[test]
fn any_node_serves_any_key_through_failures() {
    let cluster = Cluster::start(&["--nodes", "4", "--shards", "4"]);
    let nodes: Vec<Api> = (1..=4).map(|id| Api::of(&cluster, id)).collect();
    every_route_works(&cluster, &nodes);
    let status = nodes[2].ask("GET /v1/status").ok_json();
    assert_eq!(status["shards"][3]["replicas"].as_array().unwrap().len(), 3);
    conditions::a_refusal_keeps_the_connection_or_says_that_it_closes(&nodes[0]);
    faults::increments_count_once_across_a_failover(&cluster, &nodes);
    faults::a_lost_majority_is_reported(&cluster, &nodes);
}

#[test]
fn every_route_works_in_any_setup() {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "4"]);
    let nodes = (1..=cluster.node_count()).map(|id| Api::of(&cluster, id));
    every_route_works(&cluster, &nodes.cycle().take(4).collect::<Vec<_>>());
}

/// The headers of a write with this header for its idempotency key. A cache refuses those, so it gets none.
fn keyed(header: &str) -> Vec<&str> {
    Vec::from_iter((!setups::is_cache()).then_some(header))
}

/// Those of some nodes through which a [keyed] write is sent: all, or only the first in a cache.
fn senders(nodes: &[Api]) -> &[Api] {
    if setups::is_cache() { &nodes[..1] } else { nodes }
}

/// `nodes` are four ways into an empty cluster.
fn every_route_works(cluster: &Cluster, nodes: &[Api]) {
    api::every_key_works(nodes);
    api::conditions_and_expiry(nodes);
    api::counters_and_consistency(nodes);
    api::idempotency_keys(nodes);
    let status = nodes[2].ask("GET /v1/status").ok_json();
    assert_eq!(status["nodes"].as_array().unwrap().len(), cluster.node_count());
    api::batches(nodes);
    groups::each_operation_keeps_its_order_condition_and_result(nodes);
    groups::a_write_has_the_same_result_in_a_group_as_alone(nodes);
    api::mistakes(&nodes[0]);
    conditions::every_form(nodes);
    atomic::options(nodes);
    atomic::batch_options(nodes);
    atomic::transactions(nodes);
    atomic::prefixes(nodes);
    streams::scans(nodes);
    streams::pages_and_patterns(nodes);
    streams::watches(nodes);
    databases::every_route_names_one(nodes);
    // The access policy of a standalone node is a file, which no request changes.
    if cluster.node_count() > 1 {
        streams::the_policy_applies(cluster, nodes);
        databases::the_policy_applies(cluster, nodes);
        groups::each_operation_has_its_own_permission(cluster, nodes);
    }
}

/// Runs a command against the cluster, and returns its JSON output.
fn run(cluster: &Cluster, arguments: &[&str]) -> Value {
    let mut command = cluster.command();
    command.args(arguments).args(["--json", "--timeout", "60s", "--config"]);
    let output = command.arg(cluster.config()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}
