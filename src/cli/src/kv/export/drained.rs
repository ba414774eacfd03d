//! The databases that are empty here and have keys at the server, in an export that names no database.
//!
//! Such a database is either a queue whose jobs are done, or another application's. Emptying it cannot be undone, so `--replace` does
//! that only with evidence that it was used here.

use std::collections::BTreeSet;

use generation_client::Client;
use generation_health::databases::Report;

use super::Args;
use crate::kv::output::warn;

/// Returns those of `drained` that the export empties at the server, and warns of each database. If the command `has_probed` the
/// server, it has written to database 0 itself.
pub(super) async fn to_be_emptied(
    client: &Client,
    args: &Args,
    mut drained: BTreeSet<u32>,
    has_probed: bool,
    json: bool,
) -> BTreeSet<u32> {
    if args.merge || drained.is_empty() {
        return BTreeSet::new();
    }
    let report = Report::take(client).await.unwrap_or_default();
    // `--as-redis` sets all databases, which says nothing about any one of them.
    let are_all_set = report.settings().iter().all(|database| database.revision > 0);
    let was_used = |number: u8| {
        let was_named = !are_all_set && report.settings()[usize::from(number)].revision > 0;
        was_named || (report.has_had_keys(number) && !(has_probed && number == 0))
    };
    drained.retain(|&database| {
        let is_emptied = args.replace && u8::try_from(database).is_ok_and(was_used);
        let outcome = match (is_emptied, args.replace) {
            (true, _) => "and was used here, so the server's is emptied too",
            (false, true) => "and is not known to have been used here, so the server's keeps its keys",
            (false, false) => "and the server's keeps its keys",
        };
        let advice = if is_emptied {
            ""
        } else {
            ": if those are from before the move, delete them there with FLUSHDB"
        };
        warn(
            "empty_database",
            &format!("database {database} is empty here, {outcome}{advice}"),
            json,
        );
        is_emptied
    });
    drained
}
