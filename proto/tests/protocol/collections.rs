//! Bodies of `Query` and `Load` that a hostile peer sends, and the items and records inside them.

use generation_proto::collection::stream::{Consumer, Fields, Group, Id, Pending, Record, State};
use generation_proto::collection::{ItemPage, Items, Kind, Load, Loaded, QueryReply, score_of, sortable};
use generation_proto::{Opcode, Status};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::hostile::request;

fn status(opcode: Opcode, body: &[u8]) -> Status {
    request(opcode, &[], body).map_or_else(|error| error.status(), |()| Status::Ok)
}

fn query(keys: &[u8]) -> Vec<u8> {
    [&[0; 16][..], &(keys.len() as u32).to_le_bytes(), keys].concat()
}

fn load(kind: u8, flags: u8, key: &[u8], items: &[u8]) -> Vec<u8> {
    [
        &[kind, flags][..],
        &[0; 16],
        &(key.len() as u16).to_le_bytes(),
        key,
        items,
    ]
    .concat()
}

#[test]
fn a_query_has_whole_keys_of_one_slot() {
    for (keys, expected) in [
        (&b"\x04\0{t}a\x04\0{t}b"[..], Status::Ok),
        (b"", Status::InvalidArgument),
        (b"\0\0", Status::InvalidArgument),
        (b"\x01\0a\x01\0b", Status::InvalidArgument),
        (b"\x09\0too long!", Status::KeyTooLarge),
        (b"\x02\0a", Status::Malformed),
        (b"\x01\0a\x01", Status::Malformed),
    ] {
        assert_eq!(status(Opcode::Query, &query(keys)), expected, "{keys:?}");
    }
    let whole = query(b"\x01\0k");
    assert!((0..whole.len()).all(|len| status(Opcode::Query, &whole[..len]) == Status::Malformed));
}

#[test]
fn a_load_has_a_known_kind_and_a_bounded_number_of_whole_items() {
    let item = b"\x01\0\0\0\x01\0\0\0fv";
    let empty = |count| vec![0; count * Items::OVERHEAD];
    for (body, expected) in [
        (load(3, 1, b"k", item), Status::Ok),
        (load(1, 0, b"k", &empty(Load::MAX_ITEMS)), Status::Ok),
        (load(1, 0, b"k", &empty(Load::MAX_ITEMS + 1)), Status::InvalidArgument),
        (load(3, 0, b"k", b""), Status::InvalidArgument),
        (load(0, 0, b"k", item), Status::InvalidArgument),
        (load(6, 0, b"k", item), Status::InvalidArgument),
        (load(3, 0, b"", item), Status::InvalidArgument),
        (load(3, 0, b"too long!", item), Status::KeyTooLarge),
        (load(3, 15, b"k", item), Status::Ok),
        (load(3, 16, b"k", item), Status::Malformed),
        (load(3, 0, b"k", &item[..9]), Status::Malformed),
        (load(3, 0, b"k", &[0xff; 8]), Status::Malformed),
    ] {
        assert_eq!(
            status(Opcode::Load, &body),
            expected,
            "{:?}",
            &body[..body.len().min(40)]
        );
    }
}

#[test]
fn the_result_of_a_load_is_read_from_that_of_a_job() {
    for (result, expected) in [
        (&b":1\r\n"[..], Loaded::Done),
        (b":0\r\n", Loaded::Present),
        (b"-ERR no such group\r\n", Loaded::Refused("no such group")),
        (b"-TRYAGAIN later\r\n", Loaded::Again),
    ] {
        assert_eq!(
            Loaded::decode(&[&[0, 0, 1, 0, 0, 0, 0, 0, 0], result].concat()),
            Ok(expected)
        );
    }
    assert_eq!(Loaded::decode(&[0, 7, 0, 0]), Ok(Loaded::OutOfMemory));
    assert_eq!(Loaded::decode(&[2, 0, 1, 0]), Ok(Loaded::Again));
    assert!(Loaded::decode(&[0, 0, 1]).is_err());
}

proptest! {
    #[test]
    fn a_page_is_read_as_it_was_written_and_not_when_it_is_cut(items in vec((vec(any::<u8>(), 1..9), vec(any::<u8>(), 0..9)), 1..5), next: u64) {
        let mut encoded = Vec::new();
        for (name, value) in &items {
            Items::put(&mut encoded, name, value);
        }
        let page = ItemPage { kind: Kind::Hash, total: 9, len: 7, items: Items::new(&encoded).unwrap() };
        let mut body = next.to_le_bytes().to_vec();
        page.encode(&mut body);
        let reply = QueryReply::decode(&body).unwrap();
        prop_assert_eq!((reply.next.unwrap_or(0), ItemPage::decode(reply.bytes)), (next, Ok(page)));
        prop_assert!(page.items.iter().eq(items.iter().map(|(name, value)| (&name[..], &value[..]))));
        prop_assert!(ItemPage::decode(&reply.bytes[..reply.bytes.len() - 1]).is_err());
    }

    #[test]
    fn records_are_read_as_they_were_written(id in 1_u128.., group in vec(any::<u8>(), 0..9), text in vec(any::<u8>(), 0..9), number in 0..u64::MAX) {
        let id = Id(id);
        let mut fields = Vec::new();
        Fields::put(&mut fields, &group);
        Fields::put(&mut fields, &text);
        for record in [
            Record::Entry(id, Fields(&fields)),
            Record::State(State { last_id: id, max_deleted_id: Id(id.0 / 2), entries_added: number }),
            Record::Group(&group, Group { last_id: id, entries_read: Some(number).filter(|read| read % 2 == 0) }),
            Record::Consumer(&group, &text, Consumer { seen_at_ms: number, active_at_ms: number / 2 }),
            Record::Pending(&group, id, Pending { consumer: &text, delivered_at_ms: number, deliveries: number / 2 }),
        ] {
            let (name, value) = record.encode();
            prop_assert_eq!(Record::decode(&name, &value), Some(record));
            prop_assert_eq!(Record::decode(&name, &value[..7]), None);
        }
    }

    #[test]
    fn scores_sort_as_their_bytes(a: f64, b: f64) {
        prop_assert_eq!(Some(sortable(a).cmp(&sortable(b))), a.partial_cmp(&b));
        prop_assert_eq!(score_of(sortable(a)).to_bits(), (a + 0.0).to_bits());
    }
}
