//! Traces as they are published and saved, and files that are none.

use std::fmt::Write as _;
use std::io::Write as _;

use super::*;

const OPTIONS: TraceOptions<'static> = TraceOptions {
    format: None,
    columns: &[],
    max_accesses: None,
    memory_bytes: 64 << 20,
};

fn parse(bytes: impl AsRef<[u8]>, options: TraceOptions<'_>) -> Result<Trace, Fault> {
    Trace::parse(&mut bytes.as_ref(), options)
}

fn format(format: TraceFormat) -> TraceOptions<'static> {
    TraceOptions {
        format: Some(format),
        ..OPTIONS
    }
}

/// Each access as its key, and the operation, size and TTL that it has.
fn shown(trace: &Trace) -> String {
    let show = |position| {
        let access = trace.access(position);
        let ttl_ms = trace.ttls_ms()[usize::from(access.ttl)];
        let parts = [
            access.class.map(|class| class.name().to_owned()),
            Some(access.key.to_string()),
            access.size.map(|size| format!("{size}B")),
            (ttl_ms > 0).then(|| format!("{ttl_ms}ms")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    (0..trace.len()).map(show).collect::<Vec<_>>().join(", ")
}

fn read(text: impl AsRef<[u8]>) -> String {
    parse(text, OPTIONS).map_or_else(|fault| fault.to_string(), |trace| shown(&trace))
}

fn read_file(name: &str, bytes: &[u8], options: TraceOptions<'_>) -> Result<Trace, TraceError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    Trace::read(&path, options)
}

#[test]
fn lines_become_dense_numbers_and_markers_are_skipped() {
    assert_eq!(read("7\n9\n*\n7\nabc\n\n"), "0, 1, 0, 2");
    assert_eq!(read("\u{feff}key\r\na\r\nb\r\na"), "0, 1, 0");
    assert_eq!(read("Pages of the shop\n7\n9\n7\n"), "0, 1, 0");
    assert_eq!(parse("a\n#b\na\n", OPTIONS).unwrap().summary.comments, 1);
    assert_eq!(read("id\nb\nid\n"), "0, 1, 0");
    assert_eq!(read("red shoes\nblue shoes\nred shoes\n"), "0, 1, 0");
    let whole = parse("1 a 5\n2 a 5\n1 a 5\n", format(TraceFormat::Lines)).unwrap();
    assert_eq!(shown(&whole), "0, 1, 0");
}

#[test]
fn a_table_reads_the_same_however_it_was_saved() {
    let plain = "1 42 1000\n2 43 50\n3 42 900\n";
    let utf16 = format!("\u{feff}{}", plain.replace(' ', "\t"));
    assert_eq!(
        read(utf16.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()),
        read(plain)
    );
    for text in [
        plain,
        "time id size\n1 42 1000\n2 43 50\n3 42 900",
        "# time id size\n1 42 1000\n2 43 50\n3 42 900\n",
        "# one id each\n  1   42  1000\n  2   43    50\n  3   42   900\n",
        "Shop report,,\n,,\n#N/A,42,1000\n2,43,50\n3,42,900\n",
        "1,42,1000\r\n2,43,50\r\n3,42,900\r\n",
        "1,a,1000,\r2,b,50,\r,,,\r3,a,900,\r",
        "# time, object, size, next_access_vtime\n0, 13053, 1000, 2\n0, 61177, 50, -1\n1, 13053, 900, -1\n",
        "\u{feff}sep=;\nShop, May 2026;;\n\nSize (bytes);Time;Key\n1000;0,5;a\n50;1,5;b\n900;2,5;a\n",
        ",\"time\",\"key\",\"size\"\n0,1,\"a,\"\"b\",1000.0\n1,2,\"a,c\",50.0\n2,3,\"a,\"\"b\",900.0\n",
        "key|size\na|1000\nb|50\nkey|size\na|900\n",
        "2026-05-01 10:00:00,/a,1000\n2026-05-01 10:00:01,/b,50\n2026-05-01 10:00:01,/a,900\n",
    ] {
        assert_eq!(read(text), "0 1000B, 1 50B, 0 900B", "{text:?}");
    }
}

#[test]
fn published_traces_keep_their_operations_sizes_and_ttls() {
    let twitter = "0,a,9,0,1,get,0\n0,a,9,70,1,set,60\n1,b,c,9,5,2,incr,0\n1,a,9,0,1,gets,0\n2,a,9,0,1,delete,0\n";
    assert_eq!(
        read(twitter),
        "get 0, put 0 70B 60000ms, put 1 5B, get 0 70B 60000ms, delete 0 70B 60000ms"
    );
    let meta = "op_time,key,key_size,op,op_count,size,cache_hits,ttl\n1,7,40,SET,1,30,0,5\n2,7,40,GET,2,30,2,0\n";
    assert_eq!(read(meta), "put 0 30B 5000ms, get 0 30B 5000ms, get 0 30B 5000ms");
    assert_eq!(read("get key\nset key\nDEL b\n"), "get 0, put 0, delete 1");
    assert_eq!(read("10 3 0 0\n11 1 0 1\n"), "0, 1, 2, 1");
    assert_eq!(shown(&parse("10 2 7 7\n", format(TraceFormat::Lis)).unwrap()), "0, 1");
    assert_eq!(shown(&parse(twitter, OPTIONS).unwrap().data_set()), "0 70B, 1 5B");
}

#[test]
fn columns_that_could_mean_several_things_must_be_named() {
    use TraceColumn::{Key, Size, Time, Ttl};
    let four = "1000 7 64 60\n1001 8 64 0\n";
    for text in [
        four,
        "7,64\n8,64\n",
        "9 64 60\n3 64 60\n8 64 60\n1 64 60\n",
        "id,key\n1,2\n",
    ] {
        let message = read(text);
        assert!(
            message.starts_with("line 1: ") && message.contains("--trace-columns"),
            "{message}"
        );
    }
    let columns = &[Time, Key, Size, Ttl];
    for header in ["", "Zeit Objekt Umfang Dauer\n"] {
        let trace = parse(format!("{header}{four}"), TraceOptions { columns, ..OPTIONS });
        assert_eq!(shown(&trace.unwrap()), "0 64B 60000ms, 1 64B");
    }
}

#[test]
fn a_wrong_line_is_named_within_the_sample_and_after_it() {
    for good in [3, 100] {
        for (line, cause) in [
            ("9,7", "expected a size in bytes, but found nothing"),
            ("9,7,1.000", "found \"1.000\""),
            ("9,7,1,000", "it has 4 fields"),
            ("9,#N/A,64", "expected a key"),
            ("Total,,640", "expected a key"),
            ("9,1.30532E+19,64", "rounded"),
            ("9,7,\0\0\0", "not text"),
        ] {
            let message = read(format!("time,key,size\r\n{}{line}\r\n", "1,7,64\r\n".repeat(good)));
            let place = format!("line {}: ", good + 2);
            assert!(message.starts_with(&place) && message.contains(cause), "{message}");
        }
    }
    assert!(read("op,key\nget,a\nfly,a\n").starts_with("line 3: expected an operation"));
    assert!(read("1;a;1.280\n2;b;1.920\n").starts_with("line 1: expected a size"));
    assert!(read("key,ttl\na,1600000000\n").contains("ten years"));
    assert!(read("1 1 0 0\n1 1 0 0\nx 1 0 0\n").starts_with("line 3"));
    assert!(read("1 18446744073709551615 0 0\n").starts_with("line 1"));
    assert!(read([0, 0, 1, 7]).contains("--trace-format u32be"));
    assert!(read("\n\n").contains("no accesses") && read("time,key,size\n").contains("no accesses"));
}

#[test]
fn oracle_general_and_big_endian_records() {
    let mut bytes = Vec::new();
    for (id, size) in [(5_u64, 100_u32), (6, 200), (5, 100)] {
        bytes.extend(1_u32.to_le_bytes());
        bytes.extend(id.to_le_bytes());
        bytes.extend(size.to_le_bytes());
        bytes.extend((-1_i64).to_le_bytes());
    }
    let trace = read_file("w1.oracleGeneral.bin", &bytes, OPTIONS).unwrap();
    assert_eq!(shown(&trace), "0 100B, 1 200B, 0 100B");
    let trace = read_file("web.u32be", &[0x1f, 0x8b, 0, 1, 0, 0, 0, 2, 0x1f, 0x8b, 0, 1], OPTIONS).unwrap();
    assert_eq!(shown(&trace), "0, 1, 0");
    let torn = parse([0; 6], format(TraceFormat::U32be)).unwrap_err();
    assert!(torn.to_string().starts_with("byte 4"), "{torn}");
}

#[test]
fn an_endless_file_is_refused_or_read_up_to_the_limit() {
    let endless = |byte, options| Trace::parse(&mut io::BufReader::new(io::repeat(byte)), options);
    assert!(endless(0, OPTIONS).unwrap_err().to_string().contains("not text"));
    assert!(endless(b'x', OPTIONS).unwrap_err().to_string().contains("4096 bytes"));
    let small = TraceOptions {
        memory_bytes: 100_000,
        ..format(TraceFormat::U32be)
    };
    let Err(Fault::TooLarge { accesses, .. }) = endless(0, small) else {
        panic!("it has no end")
    };
    assert!((10_000..25_000).contains(&accesses), "{accesses}");
    let max_accesses = Some(accesses as u64);
    assert_eq!(
        endless(0, TraceOptions { max_accesses, ..small }).unwrap().len(),
        accesses
    );
    // The names of keys count too, and so do the blocks that a line stands for.
    let small = TraceOptions { format: None, ..small };
    let mut names = String::new();
    (0..200).for_each(|number| writeln!(names, "k{number:01000}").unwrap());
    for text in [&names, "1 900000 0 0\n"] {
        assert!(matches!(parse(text, small), Err(Fault::TooLarge { .. })));
    }
}

#[test]
fn a_ttl_beyond_the_most_different_ones_becomes_the_closest() {
    let mut builder = Builder::new(OPTIONS);
    for ttl_ms in (1..=65_535).map(|number| number * 10).chain([28, 1 << 30]) {
        builder
            .push(Record {
                ttl_ms,
                ..Record::of(b"k")
            })
            .unwrap();
    }
    let trace = builder.finish().unwrap();
    let ttl_ms = |position| trace.ttls_ms()[usize::from(trace.access(position).ttl)];
    assert_eq!([65_534, 65_535, 65_536].map(ttl_ms), [655_350, 30, 655_350]);
}

#[test]
fn a_compressed_file_is_read_whole_or_refused() {
    let text = b"a\nb\n".as_slice();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(text).unwrap();
    let gzip = gzip.finish().unwrap().repeat(2);
    let frame = ruzstd::encoding::compress_to_vec(text, ruzstd::encoding::CompressionLevel::Fastest);
    let zstd = [&frame[..], b"\x50\x2a\x4d\x18\x02\0\0\0..", &frame].concat();
    let mut xz = Vec::new();
    lzma_rs::xz_compress(&mut &text.repeat(2)[..], &mut xz).unwrap();
    for (ending, bytes) in [("gz", &gzip), ("zst", &zstd), ("xz", &xz)] {
        let name = format!("t.csv.{ending}");
        for name in [&name, "cluster001"] {
            assert_eq!(
                shown(&read_file(name, bytes, OPTIONS).unwrap()),
                "0, 1, 0, 1",
                "{ending}"
            );
        }
        let torn = read_file(&name, &bytes[..bytes.len() - 6], OPTIONS).unwrap_err();
        assert!(matches!(torn.fault, Fault::Read(_)), "{torn}");
    }
    let memory_bytes = 31;
    let large = read_file(
        "t.xz",
        &xz,
        TraceOptions {
            memory_bytes,
            ..OPTIONS
        },
    )
    .unwrap_err();
    assert!(large.to_string().contains("unpacked in memory"), "{large}");
}
