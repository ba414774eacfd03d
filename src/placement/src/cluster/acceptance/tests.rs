use std::net::SocketAddr;

use generation_proto::format;

use super::*;
use crate::cluster::records::{Controller, Node, Record, key_of};
use crate::cluster::{name_key, placement};

const ID: u128 = 7;

fn addr(id: u64) -> SocketAddr {
    ([10, 0, 0, id as u8], 7400).into()
}

fn info(node: u64) -> NodeInfo {
    NodeInfo {
        node,
        directory: node.into(),
        cluster_id: ID,
        cluster: "c".to_owned(),
        records: 0,
        addr: addr(node),
        zone: String::new(),
        cores: 1,
        shards: 2,
        is_managed: true,
    }
}

fn with(cluster: &Cluster, record: &Record) -> Cluster {
    let mut next = cluster.clone();
    let value = record.encode().unwrap();
    next.apply(&key_of(record.key()), &value, cluster.version() + 1)
        .unwrap();
    next
}

/// The records after one more change, which gives node 1 this name.
fn named(cluster: &Cluster, name: &str) -> Cluster {
    let mut next = cluster.clone();
    next.apply(&name_key(1), name.as_bytes(), cluster.version() + 1)
        .unwrap();
    next
}

/// A store of the nodes 1 to 3.
fn store(id: u128) -> Cluster {
    let config = Config {
        format: format::NEWEST,
        ..Config::new("c", id, 2, 3)
    };
    let nodes = [1, 2, 3].map(|id| Node::new(id, addr(id), "", 1, id.into()));
    let records = placement::found(&config, &nodes, 1).unwrap();
    records
        .iter()
        .fold(Cluster::new(), |cluster, record| with(&cluster, record))
}

fn foreign(name: &str, own_id: u128, found_id: u128) -> Refusal {
    Refusal::OtherCluster {
        own: name.to_owned(),
        own_id,
        found: "c".to_owned(),
        found_id,
    }
}

/// The own records, the offered ones, their source, and the node's records afterwards.
type Row<'a> = (&'a Cluster, &'a Cluster, Source<'a>, Result<&'a Cluster, Refusal>);

fn check(rows: &[Row<'_>]) {
    for (row, (own, offered, source, expected)) in rows.iter().enumerate() {
        let found = accept(own, offered, *source).map(Accepted::into_records);
        assert_eq!(found, expected.clone().cloned(), "row {row}: {source:?}");
    }
}

#[test]
fn a_node_joins_only_a_cluster_that_matches_it_and_lists_it() {
    let empty = &Cluster::new();
    let old = &store(ID);
    let new = &named(old, "a");
    let diverged = &named(old, "b");
    let other = &store(8);
    let own = &info(1);
    let absent = &info(4);
    let changed = |change: fn(&mut NodeInfo)| {
        let mut node = info(1);
        change(&mut node);
        node
    };
    let renamed = &changed(|node| node.cluster = "d".to_owned());
    let resized = &changed(|node| node.shards = 5);
    let wiped = &changed(|node| node.directory = 9);
    let join = |node| Source::Join { node, is_cache: false };
    let as_cache = Source::Join {
        node: own,
        is_cache: true,
    };
    let other_count = Refusal::OtherShardCount { own: 5, found: 2 };
    check(&[
        (empty, old, join(own), Ok(old)),
        (old, new, join(own), Ok(new)),
        (new, old, join(own), Ok(new)),
        (empty, empty, join(own), Err(Refusal::NoCluster)),
        (empty, other, join(own), Err(foreign("c", ID, 8))),
        (empty, old, join(renamed), Err(foreign("d", ID, ID))),
        (empty, old, join(resized), Err(other_count)),
        (empty, old, as_cache, Err(Refusal::OtherDurability)),
        (empty, old, join(absent), Err(Refusal::NotListed(4))),
        (empty, old, join(wiped), Err(Refusal::OtherDirectory(1))),
        (diverged, new, join(own), Err(Refusal::OtherHistory)),
    ]);
}

#[test]
fn records_move_forward_and_stay_in_their_cluster() {
    use Source::{Member, OtherVoter, Recovery, Stranger};

    let empty = &Cluster::new();
    let old = &store(ID);
    let new = &named(old, "a");
    let other = &named(&store(8), "a");
    let recovered = &survivor::recover(old, 1, 0).unwrap();
    let other_recovered = &survivor::recover(other, 1, 0).unwrap();
    let own = &info(1);
    let absent = &info(4);
    check(&[
        (old, new, Member, Ok(new)),
        (old, old, Member, Err(Refusal::NotNewer)),
        (new, old, Member, Err(Refusal::NotNewer)),
        (old, empty, Member, Err(Refusal::NoCluster)),
        (old, other, Member, Err(foreign("c", ID, 8))),
        (old, new, Stranger(own), Ok(new)),
        (old, old, Stranger(own), Err(Refusal::NotNewer)),
        (old, new, Stranger(absent), Err(Refusal::NotListed(4))),
        (old, empty, Stranger(own), Err(Refusal::NoCluster)),
        (old, other, Stranger(own), Err(foreign("c", ID, 8))),
        (empty, old, OtherVoter(own), Ok(old)),
        (old, new, OtherVoter(own), Err(Refusal::NotEmpty)),
        (empty, empty, OtherVoter(own), Err(Refusal::NoCluster)),
        (empty, other, OtherVoter(own), Err(foreign("c", ID, 8))),
        (old, recovered, Recovery(own), Ok(recovered)),
        (empty, recovered, Recovery(own), Ok(recovered)),
        (recovered, recovered, Recovery(own), Err(Refusal::NotNewer)),
        (old, new, Recovery(own), Err(Refusal::NotAlone)),
        (old, recovered, Recovery(absent), Err(Refusal::NotListed(4))),
        (old, empty, Recovery(own), Err(Refusal::NoCluster)),
        (old, other_recovered, Recovery(own), Err(foreign("c", ID, 8))),
    ]);
}

#[test]
fn only_the_proof_of_a_restored_disk_takes_records_back() {
    use Source::Witness;

    let empty = &Cluster::new();
    let old = &store(ID);
    let new = &named(old, "a");
    let diverged = &named(old, "b");
    let far_diverged = &with(diverged, &Record::Controller(Controller::new([1])));
    let other = &store(8);
    let recovered = &survivor::recover(old, 1, 0).unwrap();
    // Node 2 was the whole controller before node 1 was, and has written a record since its own disk was restored.
    let led_by_second = &with(old, &Record::Controller(Controller::new([2])));
    let led_by_first = &with(led_by_second, &Record::Controller(Controller::new([1])));
    let second_restored = &named(led_by_second, "a");
    let own = &info(1);
    let absent = &info(4);
    let wiped = &NodeInfo {
        directory: 9,
        ..info(1)
    };
    let compare = |node| Source::Comparison { node, from: 2 };
    check(&[
        (new, old, Witness(own), Ok(old)),
        (new, empty, Witness(own), Err(Refusal::NoCluster)),
        (empty, other, Witness(own), Err(foreign("c", ID, 8))),
        (old, new, compare(own), Ok(new)),
        (diverged, new, compare(own), Ok(new)),
        (far_diverged, new, compare(own), Ok(new)),
        (new, old, compare(own), Err(Refusal::NotSuperseding)),
        (new, new, compare(own), Err(Refusal::NotSuperseding)),
        (recovered, new, compare(own), Err(Refusal::NotSuperseding)),
        (
            led_by_first,
            second_restored,
            compare(own),
            Err(Refusal::NotSuperseding),
        ),
        (old, empty, compare(own), Err(Refusal::NoCluster)),
        (empty, other, compare(own), Err(foreign("c", ID, 8))),
        (old, new, compare(absent), Err(Refusal::NotListed(4))),
        (old, new, compare(wiped), Err(Refusal::OtherDirectory(1))),
    ]);
}
