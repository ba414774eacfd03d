//! Direct commands of native clients.

use std::time::Duration;

use super::{Core, Shard};
use crate::{Direct, Terms};

const REPLY: &[u8] = b"$1\r\n0\r\n";

/// Runs a `GET` until its shard has answered.
fn ended_read(core: &mut Core) -> Box<Direct> {
    let terms = Terms {
        database: 0,
        slot: 0,
        flags: 0,
        waited: Duration::ZERO,
        session: None,
        idempotency: None,
        deadline: core.moment.now + Duration::from_secs(1),
    };
    let command = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n";
    core.gateway.begin_direct((0, 1), terms, command).unwrap();
    let mut shard = Shard::default();
    core.run(1, |frame| shard.execute(frame));
    core.gateway.poll_direct().unwrap().1
}

// Rates are computed from the differences of this counter, so it must never fall.
#[test]
fn a_reply_counts_as_sent_once_and_only_when_it_is_taken() {
    let mut core = Core::new(0, &[]);
    let sent_bytes = |core: &Core| core.gateway.counters().sent_bytes as usize;

    let direct = ended_read(&mut core);
    assert!(core.gateway.take_answer(&direct, REPLY.len() - 1).is_none());
    assert_eq!(sent_bytes(&core), 0);
    let proxy = core.gateway.open_native(([127, 0, 0, 1], 1).into(), "anyone");
    core.gateway.hand_over(*direct, proxy);
    assert_eq!(sent_bytes(&core), 0);
    let mut output = Vec::new();
    core.gateway.take_output(proxy, |bytes| output.append(bytes));
    assert_eq!((&output[..], sent_bytes(&core)), (REPLY, REPLY.len()));

    let direct = ended_read(&mut core);
    assert_eq!(core.gateway.take_answer(&direct, REPLY.len()).unwrap().2, REPLY);
    assert_eq!(sent_bytes(&core), 2 * REPLY.len());
}
