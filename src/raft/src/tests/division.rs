//! The only replica of a shard that is divided over several turns.

use generation_engine::batch::Operation;
use generation_engine::slots::Slots;
use generation_engine::split::{Division, Split};

use super::*;
use crate::testing::replicas::start_roomy;

/// The division is committed by then, so the replica may no longer own the key of a read.
#[test]
fn it_does_not_read_alone_until_the_division_is_applied() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start_roomy(&bench, &disk).await;
        leads(&replica).await;
        let mut batch = BatchWriter::new();
        for number in 0..4_000_u32 {
            batch.push(&put(&number.to_le_bytes(), b"1", 0).into()).unwrap();
        }
        let filled_at = replica.reads_alone().unwrap().index + 1;
        replica.propose(batch.finish(1).into(), drop);

        let division = Division {
            attempt: 1,
            child: 1,
            kept: Slots { first: 0, end: 8_192 },
            given: Slots {
                first: 8_192,
                end: 16_384,
            },
            voters: &[],
        };
        let mut batch = BatchWriter::new();
        batch.push(&Operation::Split(Split::Divide(division))).unwrap();
        replica.propose(batch.finish(2).into(), drop);
        // The division takes turns but no time, so no timer ends in it. The entry before it is committed with it.
        replica.machine().reached(filled_at).await.unwrap();
        let mut turns = 0..1_000;
        while !replica.machine().is_dividing() && turns.next().is_some() {
            yield_now().await;
        }
        assert!(replica.machine().is_dividing());
        assert_eq!(replica.reads_alone(), None);
        replica.machine().reached(filled_at + 1).await.unwrap();
        assert!(replica.machine().has_offspring() && replica.reads_alone().is_some());
        journal.stop();
    });
}
