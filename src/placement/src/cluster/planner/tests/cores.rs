//! Leaders are even over the cores of each node.

use std::collections::BTreeSet;

use super::world::World;
use crate::cluster::placement::tests::node;

#[test]
fn a_cluster_with_a_shard_for_each_core_is_founded_with_one_leader_on_each() {
    for (count, cores) in [(3_u16, 2_u16), (3, 3), (3, 4), (3, 8), (4, 4), (5, 4), (6, 8)] {
        let nodes: Vec<_> = (1..=count.into()).map(|id| node(id, "", cores)).collect();
        let world = World::new(&nodes, count * cores, 3);
        let shards = world.cluster.shards();
        let leading: BTreeSet<_> = shards.map(|shard| (shard.home, shard.number % cores)).collect();
        assert_eq!(leading.len(), usize::from(count * cores), "{count} nodes of {cores}");
    }
}
