//! Reading files: clean ones, broken ones, and the forms that other programs write.

use std::io::Read;

use super::*;

/// Everything that reading a text produces.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    entries: Vec<Entry>,
    bad: Vec<(u64, String)>,
    warnings: Vec<(u64, WarningKind)>,
    /// The line at which reading stopped, and why.
    error: Option<(u64, String)>,
}

impl Outcome {
    fn pairs(&self) -> Vec<(&str, &str)> {
        let text = |bytes| std::str::from_utf8(bytes).unwrap();
        let entries = self.entries.iter();
        entries.map(|entry| (text(&entry.key), text(&entry.value))).collect()
    }

    fn bad_lines(&self) -> Vec<u64> {
        self.bad.iter().map(|(line, _)| *line).collect()
    }
}

fn read_from(input: impl BufRead, options: &Options) -> Outcome {
    let mut outcome = Outcome::default();
    let mut batch = Batch::default();
    match Reader::new(input, options) {
        Err(error) => outcome.error = Some((0, error.to_string())),
        Ok(mut reader) => loop {
            match reader.read(&mut batch) {
                Ok(Step::Pushed) => {}
                Ok(Step::Bad(bad)) => outcome.bad.push((bad.line, bad.reason)),
                Ok(Step::End) => break,
                Err(error) => {
                    outcome.error = Some((reader.next_line(), error.to_string()));
                    break;
                }
            }
        },
    }
    let warnings = batch.warnings.iter();
    outcome.warnings = warnings.map(|warning| (warning.line, warning.kind)).collect();
    outcome.entries = batch.into_entries().collect();
    outcome
}

/// Reads a text. A short one is also read byte by byte, as from a slow pipe, which must make no difference.
fn read(text: &[u8], options: &Options) -> Outcome {
    let outcome = read_from(text, options);
    if text.len() < 4096 {
        assert_eq!(read_from(io::BufReader::with_capacity(1, text), options), outcome);
    }
    outcome
}

fn read_csv(text: impl AsRef<[u8]>) -> Outcome {
    read(text.as_ref(), &Options::new(Format::Csv))
}

/// The entries and the bad lines of a text that can be read to its end.
fn read_all(format: Format, text: &[u8], first_line: u64) -> (Vec<Entry>, Vec<(u64, String)>) {
    let options = Options {
        first_line,
        ..Options::new(format)
    };
    let outcome = read(text, &options);
    assert_eq!(outcome.error, None);
    (outcome.entries, outcome.bad)
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        let fields = |entry: &Self| {
            (
                entry.line,
                entry.key.clone(),
                entry.value.clone(),
                entry.expiry,
                items(entry),
            )
        };
        fields(self) == fields(other)
    }
}

fn items(entry: &Entry) -> Option<Vec<generation_client::CollectionItem>> {
    Some(entry.collection.as_ref()?.parts().flat_map(Result::unwrap).collect())
}

fn entry(line: u64, key: &[u8], value: &[u8], ttl_ms: Option<u64>) -> Entry {
    Entry {
        line,
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        collection: None,
        expiry: ttl_ms.map(Expiry::After),
    }
}

#[test]
fn ndjson_is_read_with_its_variants() {
    let text = concat!(
        "\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n",
        "\n",
        "{\"key\":\"b\\n\\u00e4\",\"value\":\"x\\\"y\",\"ttl_ms\":1500}\r\n",
        "{\"key_b64\":\"/wA=\",\"value_b64\":\"\"}\n",
        "{\"key\":\"json\",\"value\":{ \"n\": 1.50 }}\n",
        "{\"key\":\"n\",\"value\":-7,\"ttl_ms\":null}\n",
        "{\"key\":\"e\",\"found\":true,\"value\":\"\",\"version\":\"65536\",\"ttl_ms\":null,\"shard\":0,",
        "\"index\":\"1\",\"consistency\":\"linearizable\",\"session_token\":\"0.1.1\"}"
    );
    let (entries, bad) = read_all(Format::Ndjson, text.as_bytes(), 1);
    assert_eq!(bad, []);
    assert_eq!(
        entries,
        [
            entry(1, b"a", b"1", None),
            entry(3, "b\nä".as_bytes(), b"x\"y", Some(1500)),
            entry(4, b"\xff\0", b"", None),
            entry(5, b"json", b"{ \"n\": 1.50 }", None),
            entry(6, b"n", b"-7", None),
            entry(7, b"e", b"", None),
        ]
    );
}

#[test]
fn bad_ndjson_lines_are_numbered_and_passed_over() {
    let long_key = "k".repeat(MAX_KEY_LEN + 1);
    let text = format!(
        "nonsense\n{{\"key\":\"a\"}}\n{{\"value\":\"a\"}}\n{{\"key\":\"\",\"value\":\"\"}}\n{{\"key\":\"a\",\"value\":\"\",\"ttl\":5}}\n\
         {{\"key\":\"a\",\"value\":\"\",\"ttl_ms\":0}}\n{{\"key\":\"a\",\"key_b64\":\"YQ==\",\"value\":\"\"}}\n\
         {{\"key\":\"a\",\"value_b64\":\"!\"}}\n{{\"key\":\"{long_key}\",\"value\":\"\"}}\n{{\"key\":\"a\",\"value\":null}}\n\
         {{\"key\":\"\\ud800\",\"value\":\"\"}}\n{{\"key\":\"a\",\"found\":false}}\n{{\"key\":\"good\",\"value\":\"\"}}\n{{\"key\":\"cut"
    );
    let (entries, bad) = read_all(Format::Ndjson, text.as_bytes(), 1);
    assert_eq!(entries, [entry(13, b"good", b"", None)]);
    let lines: Vec<_> = bad.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 14]);
    for (at, part) in [
        (0, "expected"),
        (1, "\"value\""),
        (2, "\"key\""),
        (3, "empty"),
        (4, "unknown field `ttl`"),
        (5, "ttl_ms is 0"),
        (6, "both"),
        (7, "base64"),
        (8, "65536 bytes"),
        (9, "missing"),
        (11, "found"),
    ] {
        assert!(bad[at].1.contains(part), "{:?}", bad[at]);
    }
}

#[test]
fn an_endless_line_is_skipped_and_not_kept() {
    let mut text = vec![b'x'; MAX_RECORD_LEN + 10];
    text.extend_from_slice(b"\n{\"key\":\"a\",\"value\":\"b\"}\n");
    let (entries, bad) = read_all(Format::Ndjson, &text, 1);
    assert_eq!(entries, [entry(2, b"a", b"b", None)]);
    assert!(bad[0].1.contains("longer than"), "{bad:?}");
}

#[test]
fn reading_resumes_at_a_line() {
    let text = b"{\"key\":\"a\",\"value\":\"1\"}\nbroken\n{\"key\":\"c\",\"value\":\"3\"}\n";
    let (entries, bad) = read_all(Format::Ndjson, text, 3);
    assert_eq!((entries, bad), (vec![entry(3, b"c", b"3", None)], vec![]));
    for end in ["\n", "\r\n"] {
        let text = ["key,value", "a,1", "", "\"b", "b\",2", "c,3", ""].join(end);
        let (entries, bad) = read_all(Format::Csv, text.as_bytes(), 6);
        assert_eq!((entries, bad), (vec![entry(6, b"c", b"3", None)], vec![]));
    }
}

#[test]
fn csv_is_read_by_its_header() {
    let text = b"\xef\xbb\xbfttl_ms,value,value_b64,key,key_b64\r\n,1,,a,\r\n250,\"x, \"\"y\"\"\nz\",,b,\r\n,,/w==,,AAE=\r\n,,,e,\r\n";
    let (entries, bad) = read_all(Format::Csv, text, 1);
    assert_eq!(bad, []);
    assert_eq!(
        entries,
        [
            entry(2, b"a", b"1", None),
            entry(3, b"b", b"x, \"y\"\nz", Some(250)),
            entry(5, b"\0\x01", b"\xff", None),
            entry(6, b"e", b"", None),
        ]
    );
}

#[test]
fn bad_csv_records_are_numbered_and_passed_over() {
    let text = b"key,value,ttl_ms\na,1\n,1,\nb,2,soon\nc,3,\nd,4,,\n";
    let (entries, bad) = read_all(Format::Csv, text, 1);
    assert_eq!(entries, [entry(5, b"c", b"3", None)]);
    let lines: Vec<_> = bad.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, [2, 3, 4, 6], "{bad:?}");
}

#[test]
fn a_csv_header_must_name_key_and_value() {
    for header in [
        "a,1\n",
        "key\n",
        "key,key,value\n",
        "key,value,comment\n",
        "value,ttl_ms\n",
    ] {
        let error = Reader::new(header.as_bytes(), &Options::new(Format::Csv))
            .err()
            .unwrap();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{header}");
    }
    assert_eq!(read_all(Format::Csv, b"", 1), (vec![], vec![]));
}

#[test]
fn an_open_quote_does_not_swallow_the_file() {
    struct Endless;
    impl Read for Endless {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            buffer.fill(b'x');
            Ok(buffer.len())
        }
    }
    let input = io::BufReader::new(b"key,value\n\"".chain(Endless));
    let mut reader = Reader::new(input, &Options::new(Format::Csv)).unwrap();
    let error = reader.read(&mut Batch::default()).unwrap_err();
    assert!(error.to_string().contains("quote"), "{error}");
}

#[test]
fn csv_from_spreadsheets_and_data_frames_reads_like_a_clean_file() {
    for text in [
        "key,value,ttl_ms\na,\"x, y\",60000\nb,2,\n",
        "Key;Value;TTL_MS\r\na;x, y;60000\r\nb;2;",
        "KEY\tVALUE\tTtl Ms\ra\tx, y\t60000\rb\t2\t\r",
        "key | value | ttl-ms\na   | x, y  | 60000\nb   | 2     |\n",
        "key, value, ttl_ms\na, \"x, y\", 60000\nb, 2, \n",
        "key ,value ,ttl_ms \na,\"x, y\" ,60000\nb,2,\n",
        "\u{feff}\"key\",\"value\",\"ttl_ms\"\n\"a\",\"x, y\",\"60000\"\n\"b\",\"2\",\"\"\n",
        "sep=;\nkey;value;ttl_ms\na;x, y;60000\nb;2;\n",
        "\n,,\nkey,value,ttl_ms\n\na,\"x, y\",60000\n   \n,,\nb,2,\n,,\n\n",
        "key,value,ttl_ms,\na,\"x, y\",60000,\nb,2,\n",
        // pandas, then R.
        ",key,value,ttl_ms\n0,a,\"x, y\",60000.0\n1,b,2,\n",
        "\"\",\"key\",\"key_b64\",\"value\",\"ttl_ms\"\n\"1\",\"a\",NA,\"x, y\",6e+04\n\"2\",\"b\",NA,\"2\",NA\n",
    ] {
        let outcome = read_csv(text);
        assert_eq!(outcome.pairs(), [("a", "x, y"), ("b", "2")], "{text:?}: {outcome:?}");
        let expiries: Vec<_> = outcome.entries.iter().map(|entry| entry.expiry).collect();
        assert_eq!(expiries, [Some(Expiry::After(60_000)), None], "{text:?}");
        assert_eq!((outcome.bad, outcome.warnings, outcome.error), (vec![], vec![], None));
    }
}

#[test]
fn text_above_the_header_is_skipped_with_a_warning() {
    for end in ["\n", "\r\n", "\r"] {
        let outcome = read_csv(["Stock, \"all", "# key facts", "", "key;value", "a;1", "b"].join(end));
        assert_eq!(outcome.entries, [entry(5, b"a", b"1", None)]);
        assert_eq!(outcome.bad_lines(), [6]);
        assert_eq!(outcome.warnings, [(1, WarningKind::TextAboveHeader)]);
    }
}

#[test]
fn cells_are_stored_verbatim_and_padded_keys_get_a_warning() {
    let outcome = read_csv("key,value\na, 5\" disk \nb ,NA\n ,\n");
    assert_eq!(outcome.pairs(), [("a", " 5\" disk "), ("b ", "NA"), (" ", "")]);
    let kind = WarningKind::SpacesAroundKey;
    assert_eq!(outcome.warnings, [(3, kind), (4, kind)]);
}

#[test]
fn totals_and_repeated_headers_get_a_warning() {
    let outcome = read_csv("key,value\ntotal,1\nKey,Value\nkey,2\nTotal,3\n");
    let kind = WarningKind::TotalOrHeaderRow;
    assert_eq!(
        (outcome.entries.len(), outcome.warnings),
        (4, vec![(3, kind), (5, kind)])
    );
}

#[test]
fn a_file_that_cannot_be_read_names_the_cause() {
    let late_header = format!("{}key,value\na,1\n", "\n".repeat(40));
    for (text, cause) in [
        (&b"a,1\nb,2\n"[..], "Line 1 is \"a,1\""),
        (b"key:value\n", "separated by"),
        (late_header.as_bytes(), "no header"),
        (b"{\"key\":\"a\",\"value\":\"1\"}\n", "--format ndjson"),
        (b"title\nkey,value,TTL\n", "line 2: unknown column \"TTL\""),
        (b"Key,KEY,value\n", "twice"),
        (b"PK\x03\x04rest", "workbook"),
        (b"\x1f\x8b\x08\0", "zcat"),
        (b"\xff\xfe\0\0k\0\0\0", "UTF-32"),
    ] {
        let (_, message) = read_csv(text).error.unwrap();
        assert!(message.contains(cause), "{message}");
    }
    for (text, cause) in [
        (&b"key,value\n"[..], "--format csv"),
        (b"[{\"key\":\"a\",\"value\":\"1\"}]\n", "jq"),
        (b"{\"key\":\"a\",\"value\":1}\r{\"key\":\"b\",\"value\":2}\r", "not CR"),
        (b"{\"key\":\"m\xfcller\",\"value\":1}\n", "--encoding"),
        (b"{\"key\":\"a\",\"value\":1,\"note\":2}\n", "--ignore"),
    ] {
        let (entries, bad) = read_all(Format::Ndjson, text, 1);
        assert!(entries.is_empty() && bad[0].1.contains(cause), "{bad:?}");
    }
}

#[test]
fn an_unnamed_column_never_hides_part_of_a_value() {
    let outcome = read_csv("key,value,\na,one,two\nb,2,\n");
    assert_eq!((outcome.pairs(), outcome.bad_lines()), (vec![("b", "2")], vec![2]));
}

#[test]
fn named_columns_and_fields_can_be_ignored() {
    for (format, text) in [
        (
            Format::Csv,
            "key,Remarks,value,ttl_ms,expires_at_ms\na,x,[ 1 ],5,1.8E+12\n",
        ),
        (
            Format::Ndjson,
            "\n{\"key\":\"a\",\"remarks\":{},\"value\":[ 1 ],\"ttl_ms\":5.0,\"expires_at_ms\":7}\n",
        ),
    ] {
        let options = Options {
            ignored: vec!["remarks".to_owned(), "expires_at_ms".to_owned()],
            ..Options::new(format)
        };
        let outcome = read(text.as_bytes(), &options);
        assert_eq!(outcome.entries, [entry(2, b"a", b"[ 1 ]", Some(5))], "{outcome:?}");
    }
}

#[test]
fn a_stray_quote_costs_only_its_own_row() {
    for broken in ["a,\"big sale", "a,\"Best\" offer", "\"a,1", "a,\"5\" disk\"", "a,\""] {
        for last in ["d,4", "d,\"4\""] {
            let outcome = read_csv(format!("key,value\nb,2\n{broken}\nc,3\n\n{last}\n"));
            assert_eq!(outcome.pairs(), [("b", "2"), ("c", "3"), ("d", "4")], "{outcome:?}");
            assert_eq!(outcome.bad_lines(), [3], "{outcome:?}");
            assert!(outcome.bad[0].1.contains("quote"), "{outcome:?}");
        }
    }
}

#[test]
fn the_lines_of_a_broken_multi_line_value_are_not_read_as_rows() {
    for value in [
        "\"one\nb,two\nsaid \"hi\",ok\"",
        "\"said \"hi\"\nb,two\nc,three\"",
        "\"cut\nb,two\nshort",
    ] {
        let text = format!("key,value\nfirst,1\na,{value}\nlast,2\n");
        let outcome = read_csv(&text);
        assert_eq!(outcome.pairs(), [("first", "1")], "{outcome:?}");
        let (line, message) = outcome.error.unwrap();
        assert!(line == 3 && message.contains("quote"), "{line}: {message}");
        assert_eq!(
            read_all(Format::Csv, text.as_bytes(), 6),
            (vec![entry(6, b"last", b"2", None)], vec![])
        );
    }
}

#[test]
fn two_stray_quotes_that_form_valid_csv_get_a_warning() {
    let outcome = read_csv("key,value\na,\"big\nb,2\nc,12\"\nd,\"two\nlines\"\n");
    assert_eq!(outcome.pairs(), [("a", "big\nb,2\nc,12"), ("d", "two\nlines")]);
    assert_eq!(outcome.warnings, [(2, WarningKind::RowsInsideQuotes)]);
}

#[test]
fn utf_16_is_detected_with_or_without_a_mark() {
    for (format, text) in [
        (Format::Csv, "key\tvalue\r\nmüller\t東京🙂\r\n"),
        (Format::Ndjson, "{\"key\":\"müller\",\"value\":\"東京🙂\"}\r\n"),
    ] {
        for mark in ["\u{feff}", ""] {
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = [mark, text].concat().encode_utf16().flat_map(to_bytes).collect();
                let outcome = read(&bytes, &Options::new(format));
                assert_eq!((outcome.pairs(), outcome.bad.len()), (vec![("müller", "東京🙂")], 0));
            }
        }
    }
}

#[test]
fn a_byte_order_mark_is_dropped_and_overrides_the_named_encoding() {
    for (format, lines) in [
        (Format::Csv, &["key,value", "müller,東京🙂", ""][..]),
        (Format::Ndjson, &["{\"key\":\"müller\",\"value\":\"東京🙂\"}", ""]),
    ] {
        for line_end in ["\n", "\r\n"] {
            let text = format!("\u{feff}{}", lines.join(line_end));
            let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
            for file in [text.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes)] {
                for encoding in [None, Some(encoding_rs::WINDOWS_1252)] {
                    let outcome = read(
                        file,
                        &Options {
                            encoding,
                            ..Options::new(format)
                        },
                    );
                    assert_eq!((outcome.pairs(), outcome.bad.len()), (vec![("müller", "東京🙂")], 0));
                }
            }
        }
    }
}

#[test]
fn malformed_utf_16_is_a_bad_line() {
    let mut units: Vec<u16> = "\u{feff}key,value\na,".encode_utf16().collect();
    units.push(0xd800);
    units.extend("\nb,2\nc,".encode_utf16());
    let mut bytes: Vec<u8> = units.into_iter().flat_map(u16::to_le_bytes).collect();
    bytes.push(b'3');
    let outcome = read_csv(bytes);
    assert_eq!((outcome.pairs(), outcome.bad_lines()), (vec![("b", "2")], vec![2, 4]));
    assert!(outcome.bad[0].1.contains("UTF-16LE"), "{outcome:?}");
}

#[test]
fn other_encodings_are_converted_on_request_and_otherwise_reported() {
    let text = b"key,value\na,1\nm\xfcller,caf\xe9 \x80\nb,\xe9\n";
    let read_as = |label| {
        let options = Options {
            encoding: Some(parse_encoding(label).unwrap()),
            ..Options::new(Format::Csv)
        };
        read(text, &options)
    };
    assert_eq!(
        read_as("cp1252").pairs(),
        [("a", "1"), ("müller", "café €"), ("b", "é")]
    );
    assert_eq!(read_as("utf-8").bad_lines(), [3, 4]);
    let raw = read_csv(text);
    assert_eq!(raw.entries[1], entry(3, b"m\xfcller", b"caf\xe9 \x80", None));
    assert_eq!(raw.warnings, [(3, WarningKind::NotUtf8)]);
    assert!(parse_encoding("ansi").unwrap_err().contains("windows-1252"));
}

proptest::proptest! {
    /// The `csv` crate is the reference for well-formed input.
    #[test]
    fn any_well_formed_csv_is_read_exactly(
        rows in proptest::collection::vec(("k[\",;\t\r\n a]{0,6}", "[\",;\t\r\n a]{0,8}"), 0..8),
        separator in proptest::sample::select(b",;\t|".to_vec()),
    ) {
        let mut writer = ::csv::WriterBuilder::new().delimiter(separator).from_writer(Vec::new());
        writer.write_record(["key", "value"]).unwrap();
        for (key, value) in &rows {
            writer.write_record([key, value]).unwrap();
        }
        let outcome = read_csv(writer.into_inner().unwrap());
        let expected: Vec<_> = rows.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        proptest::prop_assert_eq!(outcome.pairs(), expected);
    }

    #[test]
    fn any_text_is_read_to_an_end(text in "[\",\r\n a]{0,40}", first_line in 1..6u64) {
        let options = Options { first_line, ..Options::new(Format::Csv) };
        let outcome = read(format!("key,value\n{text}").as_bytes(), &options);
        proptest::prop_assert!(outcome.entries.iter().all(|entry| entry.line >= first_line));
    }
}

/// A line of the list `key` with `count` items, whose values count from `offset`.
fn list_line(key: &str, offset: usize, count: usize, more: bool) -> String {
    let items: Vec<_> = (offset..offset + count)
        .map(|n| serde_json::json!({ "value": n.to_string() }))
        .collect();
    serde_json::json!({ "key": key, "type": "list", "offset": offset, "more": more, "items": items }).to_string() + "\n"
}

#[test]
fn the_lines_of_a_collection_are_one_entry() {
    let text =
        list_line("a", 0, 20_000, true) + "\n" + &list_line("a", 20_000, 5, false) + &list_line("b", 0, 1, false);
    let (entries, bad) = read_all(Format::Ndjson, text.as_bytes(), 1);
    assert_eq!(
        (entries.iter().map(|entry| entry.line).collect::<Vec<_>>(), bad),
        (vec![1, 4], vec![])
    );
    assert!(!entries[0].collection.as_ref().unwrap().is_one_part());
    let values = items(&entries[0]).unwrap().into_iter().map(|item| item.value);
    assert!(values.eq((0..20_005).map(|n| n.to_string())));
}

#[test]
fn a_collection_with_a_missing_or_bad_line_is_not_stored() {
    let first = list_line("a", 0, 2, true);
    let string = "{\"key\":\"s\",\"value\":\"1\"}\n";
    for (text, stored, reported) in [
        (first.clone(), vec![], vec![1]),
        (first.clone() + string, vec![2], vec![1]),
        (
            first.clone() + &list_line("a", 3, 1, false) + string,
            vec![3],
            vec![1, 2],
        ),
        (first.clone() + &list_line("b", 2, 1, false), vec![], vec![1, 2]),
        (
            first.clone() + "{\"key\":\"a\",\"ty\n" + &list_line("a", 2, 1, false),
            vec![],
            vec![1, 2, 3],
        ),
        (first.clone() + &first + &list_line("a", 2, 1, false), vec![2], vec![1]),
        (list_line("a", 0, 0, false), vec![], vec![1]),
        ("{\"key\":\"a\",\"type\":\"hash\"}".to_owned(), vec![], vec![1]),
        (
            "{\"key\":\"a\",\"value\":\"1\",\"more\":true}".to_owned(),
            vec![],
            vec![1],
        ),
    ] {
        let (entries, bad) = read_all(Format::Ndjson, text.as_bytes(), 1);
        let entries: Vec<_> = entries.iter().map(|entry| entry.line).collect();
        assert_eq!(
            (entries, bad.iter().map(|(line, _)| *line).collect()),
            (stored, reported),
            "{text}{bad:?}"
        );
    }
}
