//! Collections follow their model through the log and snapshots, and no bytes make one of their decoders panic.
#![no_main]

#[path = "../../../../src/engine/src/collection/exercise.rs"]
mod exercise;

use generation_engine as engine;
use generation_proto::Limits;
use generation_proto::collection::stream::Record;
use generation_proto::collection::{ItemPage, Load, Loaded, Query, QueryReply};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    exercise::exercise(data);

    let limits = Limits::default();
    let _ = (Query::decode(data, &limits), Load::decode(data, &limits));
    let _ = (QueryReply::decode(data), ItemPage::decode(data), Loaded::decode(data));
    if let Some((name, value)) = data
        .split_first()
        .and_then(|(len, rest)| rest.split_at_checked(usize::from(*len)))
        && let Some(record) = Record::decode(name, value)
    {
        assert_eq!(record.encode(), (name.to_vec(), value.to_vec()));
    }
});
