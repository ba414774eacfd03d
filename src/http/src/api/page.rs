//! A listing as one page of JSON, and the negotiation that chooses it over a stream.

use http::{HeaderMap, header};
use utoipa::ToSchema;

use super::params::{Kind, Param};
use super::row::{self, Row};

/// The entries of a page without a `limit`, and with any.
pub(super) const DEFAULT_ENTRIES: u64 = 1_000;
pub(super) const MAX_ENTRIES: u64 = 10_000;

/// A page of this size takes no more entries.
pub(super) const FULL_BYTES: usize = 1 << 20;

/// Most generators derive the header from the response's types. This is for those that send `*/*`.
pub(super) const ACCEPT: Param = Param {
    kind: Kind::Preset("application/json"),
    ..Param::header(
        "Accept",
        "",
        "`application/json` for a page. Without it the response is a stream.",
    )
};

/// One page of a listing.
#[derive(ToSchema)]
#[expect(dead_code, reason = "the type only describes a body")]
pub(super) struct EntryPage<'a> {
    /// In no particular order, unless one was asked for. A page that is not the last may have fewer than `limit`, or none.
    entries: Vec<Row<'a>>,
    /// Where the next page begins; null after the last.
    #[schema(required)]
    cursor: Option<String>,
}

impl EntryPage<'_> {
    /// The page of entries that are encoded one to a line.
    pub(super) fn of_lines(lines: &[u8], cursor: Option<&str>) -> Vec<u8> {
        let mut json = b"{\"entries\":[".to_vec();
        // JSON escapes every other line break.
        json.extend(
            lines
                .trim_ascii_end()
                .iter()
                .map(|&byte| if byte == b'\n' { b',' } else { byte }),
        );
        json.extend(b"],\"cursor\":");
        row::append(&mut json, &cursor);
        json.push(b'}');
        json
    }
}

/// Whether `Accept` prefers JSON to NDJSON, or names both alike. A client that takes anything as readily as JSON gets the stream.
pub(super) fn is_preferred(headers: &HeaderMap) -> bool {
    let lines = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let ranges: Vec<_> = lines.flat_map(|line| line.split(',')).map(weighted).collect();
    let weight = |name: &str| {
        let found = ranges.iter().find(|(range, _)| range.eq_ignore_ascii_case(name));
        found.map(|(_, weight)| *weight)
    };
    let other = weight("application/*").or_else(|| weight("*/*")).unwrap_or(0.0);
    match (weight("application/json"), weight("application/x-ndjson")) {
        (Some(json), Some(stream)) => json > 0.0 && json >= stream,
        (json, stream) => json.unwrap_or(other) > stream.unwrap_or(other),
    }
}

/// A media range and its `q`.
fn weighted(item: &str) -> (&str, f32) {
    let mut parts = item.split(';').map(str::trim);
    let range = parts.next().unwrap_or_default();
    let weight = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse().ok());
    (range, weight.unwrap_or(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_must_be_preferred() {
        for (accept, is_json) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("application/json, */*;q=0.5", true),
            ("application/x-ndjson, application/json", true),
            ("application/x-ndjson, application/json;q=0.9", false),
            ("application/json, text/plain, */*", false),
            ("application/json;q=0", false),
            ("*/*", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT, accept.parse().unwrap())]);
            assert_eq!(is_preferred(&headers), is_json, "{accept}");
        }
    }
}
