//! The fills of a typed cache's batch, where one request cannot make them.

use std::time::Duration;

use generation_client::cache::Utf8;
use generation_proto::{Opcode, ReplyOptions, Status};

use crate::fake::{Act, Authority, FakeNode};

/// Loads a batch while one of its keys is invalidated, from a node that does `act` with a `MultiTxn`. Returns how many of those it has got.
async fn assert_filled_one_by_one(minor: u16, act: fn() -> Act) -> usize {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 2);
    node.set_minor(minor);
    node.script(move |seen| match seen.opcode {
        Opcode::MultiTxn => act(),
        _ => Act::Serve,
    });
    let builder = authority.builder(&[&node]).timeout(Duration::from_mins(1));
    let client = builder.connect().await.unwrap();
    let cache = client.cache::<Utf8>("").lease(Duration::from_hours(1));
    let keys: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let loader = async |keys| cache.invalidate("7").await.map(|()| keys);
    assert_eq!(cache.get_or_load_many(keys.clone(), loader).await.unwrap(), keys);
    for key in keys {
        assert_eq!(node.stored(key.as_bytes()), (key != "7").then(|| key.into_bytes()));
    }
    node.count(Opcode::MultiTxn)
}

fn refuse(status: Status) -> Act {
    Act::Refuse(status, ReplyOptions::default())
}

#[tokio::test]
async fn a_node_of_protocol_1_15_gets_one_conditional_write_for_each_key() {
    let act = || refuse(Status::UnknownOperation);
    assert_eq!(assert_filled_one_by_one(15, act).await, 0);
}

#[tokio::test]
async fn the_keys_of_a_request_that_is_refused_whole_or_in_doubt_are_filled_alone() {
    let acts: [fn() -> Act; 2] = [|| refuse(Status::PermissionDenied), || refuse(Status::InDoubt)];
    for act in acts {
        assert!(assert_filled_one_by_one(16, act).await > 0);
    }
}
