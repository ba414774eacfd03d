//! The codec against itself, and against damaged input. `src/server/tests/server/kv` has it read and write for real servers.

use crate::{
    Encoder, Error, Head, Key, Loss, NEWEST_WRITTEN, Problem, REDIS_FIELD_EXPIRY, Reader, Shape, VALKEY, payload,
};
use generation_proto::collection::Kind;
use generation_proto::collection::stream::{Consumer, Fields, Group, Id, Pending, Record, State};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;

type Items = Vec<(Vec<u8>, Vec<u8>)>;

const LIMIT: usize = 1 << 20;

fn encode(kind: Kind, items: &Items, newest: u16) -> (Head, Vec<u8>) {
    let mut encoder = Encoder::new(kind, newest, false);
    let mut body = Vec::new();
    for (name, value) in items {
        encoder.push((name, value, None), &mut body).unwrap();
    }
    (encoder.finish(&mut body), body)
}

fn file_of(kind: Kind, items: &Items) -> Vec<u8> {
    let (head, body) = encode(kind, items, NEWEST_WRITTEN);
    let mut keys = Vec::new();
    let mut file = Vec::new();
    crate::put_database(&mut keys, 3);
    crate::put_key(&mut keys, b"key", Some(77), head);
    keys.extend(body);
    crate::write_file(head.version, &keys[..], &mut file).unwrap();
    file
}

/// Each key with its items, or with the length of its string that is too long.
type Contents = Vec<(Key, Result<Items, u64>)>;

fn read(file: &[u8]) -> Result<Contents, Error> {
    let mut reader = Reader::new(file, LIMIT, 1_000)?;
    let mut keys = Vec::new();
    while let Some(key) = reader.next_key(&mut Vec::new())? {
        let mut items = Items::new();
        let too_long = reader.value(&mut |name, value, _| {
            items.push((name.to_vec(), value.to_vec()));
            true
        })?;
        keys.push((key, too_long.map_or(Ok(items), Err)));
    }
    Ok(keys)
}

/// A file without a checksum.
fn unsummed(version: &str, records: &[u8]) -> Vec<u8> {
    [version.as_bytes(), records, &[0xff], &[0; 8]].concat()
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    let long = prop::sample::select(vec![63, 64, 126, 4_095, 4_096, 16_377, 16_378, 16_379]);
    prop_oneof![30 => vec(any::<u8>(), 0..4), 1 => long.prop_map(|len| vec![7; len])]
}

fn stream() -> impl Strategy<Value = Items> {
    let id = || prop_oneof![1..500_u128, 1..=u128::MAX].prop_map(Id);
    let pair = (prop_oneof![Just(b"f".to_vec()), text()], text());
    let entries = btree_map(id(), vec(pair, 1..3), 0..120);
    let group = (id(), prop::option::of(0..9_u64), btree_set(id(), 0..4), 0..3_u64);
    (entries, id(), 0..3_u64, btree_map(text(), group, 0..3)).prop_map(|(entries, last_id, deleted, groups)| {
        let mut items = Items::new();
        for (id, pairs) in &entries {
            let mut fields = Vec::new();
            for text in pairs.iter().flat_map(|(name, value)| [name, value]) {
                Fields::put(&mut fields, text);
            }
            items.push(Record::Entry(*id, Fields(&fields)).encode());
        }
        let state = State {
            last_id,
            max_deleted_id: Id(deleted.into()),
            entries_added: entries.len() as u64 + deleted,
        };
        items.push(Record::State(state).encode());
        for (name, (last_id, entries_read, pending, active_at_ms)) in groups {
            items.push(Record::Group(&name, Group { last_id, entries_read }).encode());
            let times = Consumer {
                seen_at_ms: 2,
                active_at_ms,
            };
            items.push(Record::Consumer(&name, b"ada", times).encode());
            let held = Pending {
                consumer: b"ada",
                delivered_at_ms: 5,
                deliveries: 70,
            };
            items.extend(pending.iter().map(|id| Record::Pending(&name, *id, held).encode()));
        }
        items
    })
}

fn collection() -> impl Strategy<Value = (Kind, Items)> {
    let score = prop_oneof![any::<f64>(), Just(f64::INFINITY), Just(f64::NEG_INFINITY)];
    let score = score.prop_map(|score| score.to_le_bytes().to_vec());
    prop_oneof![
        (Just(Kind::List), vec((Just(Vec::new()), text()), 1..80)),
        (Just(Kind::Set), vec((text(), Just(Vec::new())), 1..80)),
        (Just(Kind::Hash), vec((text(), text()), 1..80)),
        (Just(Kind::SortedSet), vec((text(), score), 1..80)),
        (Just(Kind::Stream), stream()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_collection_is_read_as_it_was_written((kind, items) in collection()) {
        let key = Key { database: 3, expires_at_ms: Some(77), shape: Shape::Collection(kind) };
        prop_assert_eq!(read(&file_of(kind, &items)).unwrap(), [(key, Ok(items.clone()))]);

        let (head, body) = encode(kind, &items, NEWEST_WRITTEN);
        let mut found = Items::new();
        let decoded = payload::decode(&payload::encode(head, &body), LIMIT, 0, &mut |name, value, _| {
            found.push((name.to_vec(), value.to_vec()));
            true
        });
        prop_assert_eq!((decoded.unwrap().shape, found), (key.shape, items));
    }

    #[test]
    fn a_cut_or_changed_file_is_refused((kind, items) in collection(), place: prop::sample::Index, bits in 1..=255_u8) {
        let mut file = file_of(kind, &items);
        let at = place.index(file.len());
        let cut = read(&file[..at]).unwrap_err();
        prop_assert!(matches!(cut.problem, Problem::Cut) && cut.offset == at as u64, "{cut}");
        file[at] ^= bits;
        // Damage can also look like the end of a file without a checksum, which leaves bytes over.
        let mut rest = &file[..];
        let is_read = Reader::new(&mut rest, LIMIT, 0).and_then(|mut reader| {
            while reader.next_key(&mut Vec::new())?.is_some() {}
            Ok(())
        });
        prop_assert!(is_read.is_err() || !rest.is_empty());
    }
}

#[test]
fn a_value_has_the_oldest_version_that_holds_it() {
    let state = |entries_added| {
        Record::State(State {
            entries_added,
            ..State::default()
        })
    };
    let idle = Consumer {
        seen_at_ms: 1,
        active_at_ms: 0,
    };
    let version = |records: &[Record<'_>], newest| {
        let items = records.iter().map(Record::encode).collect();
        encode(Kind::Stream, &items, newest).0.version
    };
    let all = [
        state(5),
        Record::Group(b"g", Group::default()),
        Record::Consumer(b"g", b"c", idle),
    ];
    assert_eq!(Head::of_string(b"").version, 6);
    assert_eq!([version(&[state(0)], 11), version(&all[..2], 11)], [9, 10]);
    assert_eq!([9, 10, 11].map(|newest| version(&all, newest)), [9, 10, 11]);
}

#[test]
fn both_layouts_of_a_disputed_length_are_read() {
    let entry = |len| {
        let mut fields = Vec::new();
        Fields::put(&mut fields, b"f");
        Fields::put(&mut fields, &vec![7; len]);
        vec![Record::Entry(Id(1), Fields(&fields)).encode()]
    };
    let is_marked = |len| encode(Kind::Stream, &entry(len), NEWEST_WRITTEN).0.needs_recent_server;
    assert_eq!(
        [122, 16_377, 16_378, 16_379, 2_097_146].map(is_marked),
        [false, false, true, false, true]
    );

    for backwards in [&[0x7f, 0xff][..], &[0, 0xff, 0xff]] {
        let len = 16_390 + backwards.len() as u32;
        let head = [1, 0, 0xf0, 0xfa, 0x3f, 0, 0];
        let text = [7; 16_378];
        let set = [
            &[20, 1, b'k', 0x80][..],
            &len.to_be_bytes(),
            &len.to_le_bytes(),
            &head,
            &text,
            backwards,
            &[0xff],
        ];
        let found = read(&unsummed("REDIS0011", &set.concat())).unwrap();
        assert_eq!(found[0].1, Ok(vec![(text.to_vec(), vec![])]));
    }
}

#[test]
fn lies_and_unknown_versions_are_refused_where_they_stand() {
    let string = |value: &[u8]| unsummed("REDIS0011", &[&[0, 1, b'k'], value].concat());
    for (file, offset, part) in [
        (unsummed("REDIS0000", &[]), 9, "version 0"),
        (unsummed("REDIS0015", &[0, 1, b'k', 1, b'v', 99]), 15, "version 15"),
        (unsummed("VALKEY081", &[0, 1, b'k', 0x82]), 13, "version 81"),
        (unsummed("{\"key\":1}", &[]), 9, "not a dump"),
        (unsummed("VALKEY080", &[24]), 10, "unknown type 24"),
        (unsummed("VALKEY080", &[243]), 10, "slot migration"),
        (unsummed("REDIS0011", &[0; 4_096]), 14, "empty key twice"),
        (string(&[0x81, 0x10, 0, 0, 0, 0, 0, 0, 0]), 21, "more than 4 GiB"),
        (string(&[0x80, 0x10, 0, 0, 0]), 26, "ends too early"),
        (
            string(&[0xc3, 2, 0x80, 0x10, 0, 0, 0]),
            19,
            "more bytes than it can hold",
        ),
        (string(&[0xc3, 2, 9, 0, b'a']), 17, "the length that it claims"),
    ] {
        let error = read(&file).unwrap_err();
        assert!(error.offset == offset && error.to_string().contains(part), "{error}");
    }
}

#[test]
fn a_later_version_is_read_as_far_as_it_holds_known_things() {
    for version in ["REDIS0015", "VALKEY081"] {
        let found = read(&unsummed(version, &[0, 1, b'k', 1, b'v'])).unwrap();
        assert_eq!(found[0].1, Ok(vec![(vec![], b"v".to_vec())]));
    }
}

#[test]
fn a_zipmap_is_read_with_its_spare_bytes_and_long_lengths() {
    let file = |count: u8| {
        let zipmap = [
            &[count, 1, b'a', 1, 2, b'x', 0, 0, 1, b'b', 254, 44, 1, 0, 0, 0][..],
            &[b'y'; 300],
            &[0xff],
        ]
        .concat();
        let mut records = vec![9, 1, b'k'];
        crate::format::put_string(&mut records, &zipmap);
        read(&unsummed("REDIS0003", &records))
    };
    for count in [2, 254] {
        let fields = vec![(b"a".to_vec(), b"x".to_vec()), (b"b".to_vec(), vec![b'y'; 300])];
        assert_eq!(file(count).unwrap()[0].1, Ok(fields));
    }
    assert!(file(3).is_err());
}

#[test]
fn a_payload_is_the_same_when_it_is_written_in_pieces() {
    let body = b"some value";
    let head = Head::of_string(b"some value");
    let mut writer = crate::payload::Writer::new(head, Vec::new()).unwrap();
    body.chunks(3).for_each(|piece| writer.add(piece).unwrap());
    assert_eq!(writer.finish().unwrap(), crate::payload::encode(head, body));
}

#[test]
fn a_string_above_the_limit_is_passed_over() {
    let mut keys = Vec::new();
    for value in [&vec![1; LIMIT + 1][..], b"short"] {
        crate::put_key(&mut keys, b"key", None, Head::of_string(value));
        keys.extend(value);
    }
    let values = read(&unsummed("REDIS0006", &keys))
        .unwrap()
        .into_iter()
        .map(|(_, value)| value);
    assert!(values.eq([Err(LIMIT as u64 + 1), Ok(vec![(vec![], b"short".to_vec())])]));
}

#[test]
fn what_modules_have_saved_is_passed_over_and_counted() {
    // "ReJSON-RL", in version 3.
    let id = [0x81, 0x45, 0xe2, 0x52, 0x38, 0xdf, 0x91, 0x2c, 0x03];
    let value = [2, 9, 3, 0, 0, 0, 0, 5, 1, b'x', 0];
    let parts: [&[u8]; 9] = [
        &[247],
        &id,
        &value,
        &[7, 1, b'a'],
        &id,
        &value,
        &[243, 1, 0, 0, 0, 0],
        &value,
        &[0, 1, b'b', 0xc0, 0xfe],
    ];
    let file = unsummed("REDIS0014", &parts.concat());
    let found = read(&file).unwrap();
    assert_eq!(found[0].0.shape, Shape::Foreign);
    assert_eq!(found[1].1, Ok(vec![(vec![], b"-2".to_vec())]));

    let mut reader = Reader::new(&file[..], LIMIT, 0).unwrap();
    while reader.next_key(&mut Vec::new()).unwrap().is_some() {}
    let name = || "ReJSON-RL".to_owned();
    let losses = [Loss::ModuleKey(name()), Loss::ModuleData(name()), Loss::KeyMetadata];
    assert_eq!(reader.take_losses(), losses.map(|loss| (loss, 1)).into());
}

#[test]
fn fields_keep_their_expiries_in_the_versions_that_have_them() {
    let fields = [(b"a", None), (b"b", Some(999)), (b"c", Some(4_000_000_000_000))];
    for (newest, version) in [(NEWEST_WRITTEN, 6), (REDIS_FIELD_EXPIRY, 12), (VALKEY, 80)] {
        let mut encoder = Encoder::new(Kind::Hash, newest, true);
        let mut body = Vec::new();
        for (name, expiry) in fields {
            encoder.push((name, b"v", expiry), &mut body).unwrap();
        }
        let head = encoder.finish(&mut body);
        let mut keys = Vec::new();
        let mut file = Vec::new();
        let mut found = Vec::new();
        assert_eq!((head.version, head.lacks_expiries), (version, version == 6));
        crate::put_key(&mut keys, b"key", None, head);
        crate::write_file(version, &[keys, body].concat()[..], &mut file).unwrap();
        let mut reader = Reader::new(&file[..], LIMIT, 1_000).unwrap();
        reader.next_key(&mut Vec::new()).unwrap();
        let mut visit = |name: &[u8], _: &[u8], expiry| {
            found.push((name[0], expiry));
            true
        };
        reader.value(&mut visit).unwrap();
        if head.lacks_expiries {
            assert_eq!(found, [(b'a', None), (b'b', None), (b'c', None)]);
        } else {
            assert_eq!(found, [(b'a', None), (b'c', fields[2].1)]);
        }
    }
}
