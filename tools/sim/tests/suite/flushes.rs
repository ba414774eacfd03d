//! `FLUSHDB` and `FLUSHALL` through whole nodes.

use std::time::Duration;

use generation_sim::{NodeSetup, Resp, RespConnection, Sim};

use crate::common::*;
use crate::redis::{call, cluster, connect, ok, setup};

/// More than one step of a deletion by prefix takes.
const KEYS: u16 = 3_000;

fn one_shard() -> NodeSetup {
    NodeSetup { shards: 1, ..setup() }
}

/// A connection to a database with so many keys.
fn filled(sim: &mut Sim, node: usize, database: &str, keys: u16) -> RespConnection {
    let connection = connect(sim, node);
    assert_eq!(call(sim, connection, &["SELECT", database]), ok());
    let keys: Vec<_> = (0..keys).map(|number| format!("{{old}}{number}")).collect();
    for keys in keys.chunks(250) {
        let pairs = keys.iter().flat_map(|key| [key, "value"]);
        let words: Vec<_> = ["MSET"].into_iter().chain(pairs).collect();
        assert_eq!(call(sim, connection, &words), ok());
    }
    connection
}

fn last_index(sim: &Sim) -> u64 {
    let replicas = sim.replicas(0).into_iter().flat_map(|core| core.replicas());
    let of_shard = replicas.filter(|(shard, _)| *shard == 0);
    of_shard.map(|(_, replica)| replica.last_index()).sum()
}

#[test]
fn a_flush_is_one_log_entry_and_keeps_what_is_written_after_it() {
    guards_against(Mutant::FlushInSteps, || {
        let sim = &mut cluster(&one_shard());
        let [flusher, other] = [(0, "1"), (1, "2")].map(|(node, database)| filled(sim, node, database, KEYS));
        let writer = filled(sim, 2, "1", 0);
        let before = last_index(sim);
        flusher.send(sim, &["FLUSHDB"]);
        while call(sim, writer, &["DBSIZE"]) == Resp::Integer(KEYS.into()) {}
        sim.run_for(Duration::from_millis(5));
        assert_eq!(last_index(sim), before + 1);
        assert_eq!(call(sim, writer, &["MSET", "a", "1", "b", "2"]), ok());
        assert_eq!(sim.until(|sim| flusher.reply(sim)), ok());
        assert_eq!(call(sim, writer, &["DBSIZE"]), Resp::Integer(2));
        assert_eq!(call(sim, other, &["DBSIZE"]), Resp::Integer(KEYS.into()));

        let before = last_index(sim);
        assert_eq!(call(sim, flusher, &["FLUSHALL"]), ok());
        sim.run_for(Duration::from_millis(5));
        assert_eq!(last_index(sim), before + 1);
        for connection in [writer, other] {
            assert_eq!(call(sim, connection, &["DBSIZE"]), Resp::Integer(0));
        }
    });
}
