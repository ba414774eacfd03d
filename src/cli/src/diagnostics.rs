//! `generation diagnostics`: slow requests, and the hottest and largest keys.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use generation_health::diagnostics::{Diagnostics, LISTED, key_text, per_second, type_name};
use generation_proto::diagnostics::{Key, operation_name, outcome_name};
use generation_proto::keyspace::DATABASES;

use super::connection::{Connection, block_on};
use super::{Exit, Failure, Globals, serve};

/// Options of `generation diagnostics`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation diagnostics slow\n  \
    generation diagnostics hot-keys --limit 5\n  \
    generation diagnostics large-keys --database 1 --json\n\n\
    These commands need an administrator certificate. If a node does not respond, the others are shown and the exit \
    code is 5.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the latest requests that exceeded `monitoring.slow_request`, and where their time went.
    Slow(Listing),
    /// Show the most used keys, with rates estimated from samples.
    HotKeys(Listing),
    /// Show the keys with the largest values and collections.
    LargeKeys(Listing),
}

#[derive(Debug, clap::Args)]
struct Listing {
    #[command(flatten)]
    connection: Connection,
    /// Ask only this node.
    #[arg(long, value_name = "NODE")]
    node: Option<u64>,
    /// Show only this database [default: all].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    database: Option<u8>,
    /// Show at most this many, up to 200.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=LISTED as i64))]
    limit: u16,
}

/// Rows of cells, headings first.
type Table = Vec<Vec<String>>;

/// Runs `generation diagnostics`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let (listing, list, table): (_, _, fn(&Diagnostics) -> Table) = match &args.command {
        Command::Slow(listing) => (listing, "slow", slow),
        Command::HotKeys(listing) => (listing, "hot", hot),
        Command::LargeKeys(listing) => (listing, "large", large),
    };
    let mut all = block_on(async {
        let client = listing.connection.connect().await?;
        let all = match listing.node {
            Some(node) => Diagnostics::merge([(node, client.diagnostics_of(node).await)]),
            None => Diagnostics::gather(&client).await,
        };
        client.close().await;
        Ok(all)
    })?;
    all.select(listing.database, listing.limit.into());
    let mut text = String::new();
    if globals.json {
        for item in all.json()[list].as_array().into_iter().flatten() {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{item}");
        }
    } else {
        let rows = table(&all);
        if rows.len() > 1 {
            text = align(&rows);
        } else if all.unreachable.is_empty() {
            eprintln!("none recorded");
        }
    }
    let printed = serve::print(&text)?;
    let failure = all.unreachable.into_iter().next();
    failure.map_or(Ok(printed), |(node, error)| {
        let mut failure = Failure::from(error);
        if failure.exit == Exit::Unavailable {
            failure.message =
                format!("node {node} does not answer, so its entries are missing: check `generation status`");
        }
        Err(failure)
    })
}

fn slow(all: &Diagnostics) -> Table {
    let rows = all.slow.iter().map(|(node, slow, detail)| {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(slow.time_ms));
        let mut row = vec![
            time.to_string(),
            node.to_string(),
            or_dash(slow.shard.map(|shard| shard.to_string())),
            operation_name(slow.opcode),
            slow.requests.to_string(),
        ];
        let stages = [
            slow.total_us(),
            slow.queue_us,
            slow.journal_us,
            slow.quorum_us,
            slow.apply_us,
            slow.forward_us,
        ];
        row.extend(stages.map(|us| format!("{}.{}ms", us / 1_000, us % 1_000 / 100)));
        row.push(or_dash(slow.failure.map(outcome_name)));
        row.push(or_dash(Some(slow.client.escape_debug().to_string())));
        row.push(detail.database.to_string());
        let command = format!("{} {}", detail.command, detail.script);
        row.push(or_dash(Some(command.trim_end().escape_debug().to_string())));
        row.push(escaped(&slow.key));
        row
    });
    let head = "TIME NODE SHARD OPERATION REQUESTS TOTAL QUEUE JOURNAL QUORUM APPLY FORWARD FAILURE CLIENT DATABASE COMMAND KEY";
    with_head(head, rows)
}

fn hot(all: &Diagnostics) -> Table {
    let rate = |per_ks| format!("{:.1}", per_second(per_ks));
    let rows = all.hot.iter().map(|(hot, detail)| {
        let reads = rate(hot.reads_per_ks);
        let writes = rate(hot.writes_per_ks);
        vec![
            reads,
            writes,
            hot.shard.to_string(),
            detail.database.to_string(),
            escaped(&hot.key),
        ]
    });
    with_head("READS/S WRITES/S SHARD DATABASE KEY", rows)
}

fn large(all: &Diagnostics) -> Table {
    let rows = all.large.iter().map(|(large, detail)| {
        vec![
            ByteSize::b(detail.len_bytes).to_string(),
            large.shard.to_string(),
            detail.database.to_string(),
            type_name(detail).to_owned(),
            or_dash(detail.kind.map(|_| detail.length.to_string())),
            escaped(&large.key),
        ]
    });
    with_head("VALUE SHARD DATABASE TYPE LENGTH KEY", rows)
}

fn with_head(head: &str, rows: impl Iterator<Item = Vec<String>>) -> Table {
    let head = head.split(' ').map(str::to_owned).collect();
    std::iter::once(head).chain(rows).collect()
}

fn or_dash(text: Option<String>) -> String {
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// A key in quotes, with nothing in it that a terminal would interpret.
fn escaped(key: &Key) -> String {
    let quoted = match key_text(key) {
        Some("") => return "-".to_owned(),
        Some(text) => format!("{text:?}"),
        None => format!("\"{}\"", key.head.escape_ascii()),
    };
    if key.head.len() < key.len.into() {
        return format!("{quoted}... ({} bytes)", key.len);
    }
    quoted
}

/// Pads every column but the last.
fn align(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len() - 1).map(width).chain([0]).collect();
    let lines = rows.iter().map(|row| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ") + "\n"
    });
    lines.collect()
}
