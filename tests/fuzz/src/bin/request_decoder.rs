//! Whatever can be read as a request is one: it is within the limits, its lists hold what they say, and encoded again it reads
//! the same.
#![no_main]

use bytes::{Bytes, BytesMut};
use generation_proto::collection::stream::Record;
use generation_proto::collection::{Load, Query};
use generation_proto::limits::{MAX_BATCH, MAX_PREFIX_STEP, MAX_SHARDS};
use generation_proto::slot::slot_of;
use generation_proto::txn::Txn;
use generation_proto::{Decoder, Limits, Operation, Request, Side};
use libfuzzer_sys::fuzz_target;

const LIMITS: Limits = Limits {
    max_key_len: 100,
    max_value_len: 1000,
};

fuzz_target!(|data: &[u8]| {
    let mut decoder = Decoder::new(Side::Server, LIMITS.max_frame_len());
    decoder.feed(Bytes::copy_from_slice(data));
    while let Ok(Some(frame)) = decoder.next_frame() {
        let request = match Request::decode(&frame, &LIMITS) {
            Ok(request) => request,
            Err(error) => {
                assert!(!error.to_string().is_empty());
                assert_ne!(error.status(), generation_proto::Status::Ok);
                continue;
            }
        };
        check(&request);
        let mut again = BytesMut::new();
        request.encode(&mut again);
        let mut decoder = Decoder::new(Side::Server, LIMITS.max_frame_len());
        decoder.feed(again.freeze());
        let frame = decoder
            .next_frame()
            .expect("what we encode is legal")
            .expect("and whole");
        assert_eq!(decoder.finish(), Ok(()));
        assert_eq!(Request::decode(&frame, &LIMITS), Ok(request));
    }
});

fn check(request: &Request<'_>) {
    let key = |key: &[u8]| assert!((1..=LIMITS.max_key_len).contains(&key.len()));
    let value = |value: &[u8]| assert!(value.len() <= LIMITS.max_value_len);
    request.operation.key().into_iter().for_each(key);
    match request.operation {
        Operation::Put { value: bytes, .. } => value(bytes),
        Operation::MultiGet(keys) | Operation::MultiDelete(keys) => {
            assert!((1..=MAX_BATCH).contains(&keys.len()));
            assert_eq!(keys.iter().inspect(|bytes| key(bytes)).count(), keys.len());
        }
        Operation::MultiPut(items) => {
            assert!((1..=MAX_BATCH).contains(&items.len()));
            let checked = items.iter().inspect(|item| {
                key(item.key);
                value(item.value);
            });
            assert_eq!(checked.count(), items.len());
        }
        Operation::Register(request) => value(request.value()),
        Operation::Renew(renewals) => {
            assert!((1..=MAX_BATCH).contains(&renewals.len()));
            assert_eq!(renewals.iter().inspect(|it| key(it.key)).count(), renewals.len());
        }
        Operation::MultiTxn(txns) => {
            assert!((1..=MAX_BATCH).contains(&txns.len()));
            let checked = txns.iter().inspect(|txn| {
                assert_eq!(Txn::decode(txn.body(), &LIMITS), Ok(*txn));
                assert!(txn.steps().all(|step| step.writes() && !step.returns_value));
            });
            assert_eq!(checked.count(), txns.len());
        }
        Operation::Range(range) => {
            assert!((1..=MAX_BATCH).contains(&(range.limit as usize)));
            assert!(usize::from(range.shard) < MAX_SHARDS);
            assert!(range.start.starts_with(range.prefix()));
        }
        Operation::Keys(scan) | Operation::Entries(scan) | Operation::Scan(scan) => {
            assert!((1..=MAX_BATCH).contains(&(scan.limit as usize)));
            assert!(usize::from(scan.shard) < MAX_SHARDS);
        }
        Operation::Txn(txn) | Operation::TxnRead(txn) => {
            let keys = txn
                .compares()
                .map(|compare| compare.key)
                .chain(txn.steps().flat_map(|step| step.keys()));
            let slot = slot_of(txn.key());
            assert!(keys.inspect(|bytes| key(bytes)).all(|bytes| slot_of(bytes) == slot));
            assert!(txn.is_read_only() || matches!(request.operation, Operation::Txn(_)));
        }
        Operation::Query(query) => {
            assert!((1..=MAX_BATCH).contains(&query.keys().inspect(|bytes| key(bytes)).count()));
            assert_eq!(query.keys().next(), Some(query.key()));
            assert!(
                query
                    .item_limit()
                    .is_none_or(
                        |limit| Query::with_expiries(Query::items(limit), query.wants_expiries()) == query.program
                    )
            );
        }
        Operation::Load(load) => {
            assert!((1..=Load::MAX_ITEMS).contains(&load.items.iter().count()));
            for (name, value) in load.items.iter() {
                if let Some(record) = Record::decode(name, value) {
                    assert_eq!(record.encode(), (name.to_vec(), value.to_vec()));
                }
            }
        }
        Operation::DeletePrefix(step) => {
            assert!((1..=MAX_PREFIX_STEP).contains(&step.limit) && usize::from(step.shard) < MAX_SHARDS);
        }
        Operation::Watch(watch) => {
            assert!((1..=MAX_SHARDS).contains(&watch.places.len()));
            assert!(watch.places.iter().is_sorted_by_key(|place| place.shard));
            assert!(watch.places.iter().all(|place| usize::from(place.shard) < MAX_SHARDS));
        }
        _ => {}
    }
    assert!(request.options.database < generation_proto::keyspace::DATABASES);
    if let Some(session) = request.options.session {
        assert!(session.id != 0 && session.first_unacked != 0 && session.first_unacked <= session.seq);
    }
}
