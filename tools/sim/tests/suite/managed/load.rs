//! The load that leaders report.

use generation_placement::cluster::rate_of;
use generation_sim::{Resp, RespConnection};

use super::*;

#[test]
fn each_write_of_a_pipeline_counts_as_load() {
    let setup = NodeSetup {
        shards: 1,
        redis_timeout: Some(Duration::from_secs(10)),
        ..setup(1)
    };
    let (mut sim, _) = cluster_of(&setup, 16, 3, 3);
    sim.run_for(Duration::from_secs(3));
    let connection = RespConnection::open(&mut sim, 0, 0, 0);
    let expect_ok = |sim: &mut Sim| {
        let reply = sim.until(|sim| {
            connection
                .reply(sim)
                .map(Some)
                .or_else(|| connection.is_closed(sim).then_some(None))
        });
        assert!(
            !matches!(reply, None | Some(Resp::Error(_))),
            "{reply:?} at {:?}",
            sim.elapsed()
        );
    };
    expect_ok(&mut sim);
    let pipeline = vec![vec!["SET", "key", "value"]; 100];
    for _ in 0..4 * 35 {
        connection.send_all(&mut sim, &pipeline);
        for _ in &pipeline {
            expect_ok(&mut sim);
        }
        sim.run_for(Duration::from_millis(250));
    }
    let lane = admin(&mut sim, 0);
    let records = Records::decode(&order(&mut sim, lane, Verb::Records, &[])).unwrap();
    let rate = rate_of(records.shards().next().unwrap().load);
    assert!((250..=400).contains(&rate), "{rate}");
}
