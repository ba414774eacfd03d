//! `kv export`: all entries, or those of a prefix, into a file that `kv import` reads back.
//!
//! Pages are written as they come, and the next one travels meanwhile, so memory is bounded by two pages and what
//! [collections](super::collection) take. A file appears under its name when it is complete, never before: until then it is
//! `FILE.partial`, cut at a page's end, from which a failed export goes on.
//!
//! [`dump`] and [`mod@redis`] write for Redis instead, and take all databases.

mod drained;
mod dump;
mod libraries;
mod redis;
mod values;

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use generation_backup::gitignore;
use generation_client::{Client, Cursor, GetReply, ListedCollection, Listing, Meta, Scan};
use indicatif::HumanCount;
use serde::Serialize;

use super::bulk::Bulk;
use super::collection::{Found, Printer, Style};
use super::output::{Output, Stop, escape, millis, spool_failed, warn};
use super::progress::{Progress, per_second};
use super::records::Format;
use super::remote::{self, Role, Server, TlsOptions};
use super::write::{Lifetime, Writer};
use super::{Prefix, ReadOptions};
use crate::connection::Connection;
use crate::{Exit, Failure, Globals};

/// Entries a page is asked for.
const PAGE_ENTRIES: u32 = 2048;

/// Options of `kv export`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = EXPORT_HELP)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags of the command line")]
pub(crate) struct Args {
    /// File to write, `-` for standard output, or the URL of a Redis or Valkey server.
    file: PathBuf,
    #[command(flatten)]
    prefix: Prefix,
    /// Format [default: csv for *.csv, tsv for *.tsv, rdb for *.rdb, else ndjson].
    #[arg(long)]
    format: Option<FileFormat>,
    /// The value of `--database`.
    #[arg(from_global)]
    database: Option<u8>,
    /// Resume a failed export from the cursor it printed.
    #[arg(long, value_name = "CURSOR")]
    resume_from: Option<Cursor>,
    /// Export only strings, and count the collections that are left out.
    #[arg(long)]
    skip_collections: bool,
    /// Dump file: its highest version: 9 for Redis 6, 10 for Redis 7.0, 11 for Redis 7.2 and Valkey 8, 12 for Redis
    /// from 7.4 on, 80 for Valkey 9. Only fields that expire need more than 11 [default: 12].
    #[arg(long, value_name = "VERSION", value_parser = dump::parse_version)]
    rdb_version: Option<u16>,
    /// Redis: keep the server's keys, except those that the export has.
    #[arg(long, conflicts_with = "replace")]
    merge: bool,
    /// Redis: first delete all keys in the server's databases that are written, or that are known to have been used here.
    #[arg(long)]
    replace: bool,
    /// Redis: exit with 0 although the server evicts keys, exported ones or others.
    #[arg(long)]
    allow_eviction: bool,
    /// Redis: what to do with libraries of functions [default: refuse if the server has one of them with other code].
    #[arg(long, value_name = "CHOICE")]
    libraries: Option<libraries::Choice>,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    read: ReadOptions,
    #[command(flatten)]
    bulk: Bulk,
}

/// The format of an exported file.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FileFormat {
    /// One JSON object per line.
    Ndjson,
    /// Comma-separated values with a header.
    Csv,
    /// CSV with tabs as separators.
    Tsv,
    /// A dump file of Redis and Valkey.
    Rdb,
}

impl Args {
    /// `None` for a dump file.
    fn text_format(&self) -> Option<Format> {
        match self.format {
            Some(FileFormat::Ndjson) => Some(Format::Ndjson),
            Some(FileFormat::Csv) => Some(Format::Csv),
            Some(FileFormat::Tsv) => Some(Format::Tsv),
            Some(FileFormat::Rdb) => None,
            None if self
                .file
                .extension()
                .is_some_and(|extension| extension.eq_ignore_ascii_case("rdb")) =>
            {
                None
            }
            None => Some(Format::of_path(&self.file)),
        }
    }
}

const EXPORT_HELP: &str = "\
Every entry that exists for the whole export is written at least once, in no particular order.
Entries added or removed during the export may or may not be included. An entry that expires has its
remaining time to live in ttl_ms and its expiry time in expires_at_ms. An existing file is replaced
only when the export is complete.

A collection is exported as one version, in lines with `type` and `items`. CSV holds only strings: an
export to CSV that meets a collection fails, unless --skip-collections is given.

In CSV, bytes that are not UTF-8 and text that a spreadsheet would run as a formula are written to
the key_b64 and value_b64 columns.

NDJSON and CSV hold one database. Without --database or --prefix, the exit code is 1 if others have
keys. A dump file (RDB) and redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] take every database
unless --database or the URL names one. The server's databases must be empty, or --merge or --replace
be given. A listener of this cluster is refused.

Examples:
  generation kv export dump.rdb
  generation kv export redis://old:6379/0 --database 1 --replace
  generation kv export all.ndjson
  generation kv export users.csv --prefix user:
  generation kv export - | gzip > dump.ndjson.gz";

/// How an export went.
#[derive(Debug, Default, Serialize)]
struct Summary {
    exported: u64,
    /// How many of those are collections.
    collections: u64,
    /// Collections that were left out (`--skip-collections`).
    skipped: u64,
    /// Bytes of keys and values.
    bytes: u64,
    elapsed_ms: u64,
    per_second: u64,
    /// Where to go on; `None` when everything was written.
    resume_from: Option<String>,
}

/// Where entries go.
enum Target {
    Stdout,
    /// Written under its name at once: a device, a pipe.
    Direct,
    /// Written beside, renamed at the end.
    Renamed {
        partial: PathBuf,
        file: File,
    },
}

impl Target {
    /// Gives a complete file its name.
    fn complete(&self, path: &Path) -> Result<(), Failure> {
        let Self::Renamed { partial, file } = self else {
            return Ok(());
        };
        // An older export is replaced by a whole one or not at all, whatever happens to the machine.
        let renamed = file.sync_all().and_then(|()| std::fs::rename(partial, path));
        renamed.map_err(|error| file_failure(path, &error))
    }

    fn discard(&self) {
        if let Self::Renamed { partial, .. } = self {
            // The failure to report is the export's.
            let _ = std::fs::remove_file(partial);
        }
    }
}

/// Runs `kv export`.
pub(crate) async fn run(args: &Args, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    args.read.consistency()?;
    let url = remote::url(&args.file);
    let format = args.text_format();
    let misplaced = [
        (
            url.is_none() && (args.merge || args.replace || args.allow_eviction || args.tls.is_given()),
            "--merge, --replace, --allow-eviction and the --redis options need a redis:// URL",
        ),
        (
            args.replace && !args.prefix.bytes().is_empty(),
            "--replace would also delete the server's keys outside --prefix: use --merge",
        ),
        (
            url.is_none() && args.libraries.is_some_and(|choice| choice != libraries::Choice::Skip),
            "--libraries keep and --libraries replace need a redis:// URL",
        ),
        (url.is_some() && args.format.is_some(), "--format is for files"),
        (
            (url.is_some() || format.is_some()) && args.rdb_version.is_some(),
            "--rdb-version is for dump files",
        ),
        (
            (url.is_some() || format.is_none()) && args.resume_from.is_some(),
            "--resume-from is for NDJSON and CSV",
        ),
    ];
    if let Some((_, message)) = misplaced.iter().find(|(is_misplaced, _)| *is_misplaced) {
        return Err(Failure::usage(*message));
    }
    match (url, format) {
        (Some(url), _) => to_server(&url, args, connection, globals).await,
        (None, None) => to_dump(args, connection, globals).await,
        (None, Some(format)) => to_text(format, args, connection, globals).await,
    }
}

async fn to_server(url: &str, args: &Args, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    let server = Server::new(url, Role::Target, &args.tls, args.bulk.timeout)?;
    let client = args.bulk.connect(connection).await?;
    let start = Instant::now();
    let result = redis::write(&client, args, &server, globals.json).await;
    client.close().await;
    conclude(result, start, false, globals)
}

async fn to_dump(args: &Args, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    let (target, out) = open(&args.file, false)?;
    let start = Instant::now();
    let write = async {
        // Where there is room for the file, there is most likely room for its copy.
        let beside = args.file.parent().filter(|_| matches!(target, Target::Renamed { .. }));
        let spool = beside.map_or_else(tempfile::tempfile, |directory| {
            tempfile::tempfile_in(Path::new(".").join(directory))
        });
        let spool = spool.map_err(|error| spool_failed(&error))?;
        let client = args.bulk.connect(connection).await?;
        let result = dump::write(&client, args, spool, out, globals.json).await;
        client.close().await;
        let summary = result?;
        target.complete(&args.file)?;
        Ok(summary)
    };
    let result = write.await.inspect_err(|_| target.discard());
    conclude(result, start, matches!(target, Target::Stdout), globals)
}

fn conclude(
    result: Result<Summary, Stop>,
    start: Instant,
    to_stderr: bool,
    globals: &Globals,
) -> Result<Exit, Failure> {
    match result {
        Ok(mut summary) => {
            summary.elapsed_ms = millis(start.elapsed());
            summary.per_second = per_second(summary.exported, start.elapsed());
            report(&summary, to_stderr, globals).map(|()| Exit::Ok)
        }
        Err(Stop::Closed) => Ok(Exit::Ok),
        Err(Stop::Failure(failure)) => Err(failure),
    }
}

/// Fails if an export of all keys has left out databases that have keys. It only warns if they may have some, or the export is of a prefix.
async fn check_other_databases(client: &Client, args: &Args, json: bool) -> Result<(), Failure> {
    let occupied = generation_backup::occupied_databases(client, Duration::ZERO).await;
    let is_incomplete = occupied.is_ok() && args.prefix.bytes().is_empty();
    let others = match occupied {
        Ok(occupied) if occupied.iter().all(|database| *database == 0) => return Ok(()),
        Ok(occupied) => {
            let others: Vec<String> = occupied.range(1..).map(u8::to_string).collect();
            format!("there are keys in database {} too", others.join(", "))
        }
        Err(error) => format!("the others could not be looked at ({error})"),
    };
    let message = format!(
        "{} has only database 0, and {others}: export each with --database, or all into a dump file (--format rdb)",
        if args.file == Path::new("-") {
            "the output"
        } else {
            "the file"
        }
    );
    let failure = Failure::new(Exit::Rejected, message).with_code("other_databases");
    if is_incomplete {
        return Err(failure);
    }
    warn(failure.code, &failure.message, json);
    Ok(())
}

async fn to_text(format: Format, args: &Args, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    let consistency = args.read.consistency()?;
    let (target, file) = open(&args.file, args.resume_from.is_some())?;
    let discard = || {
        if args.resume_from.is_none() {
            target.discard();
        }
    };
    let client = args.bulk.connect(connection).await.inspect_err(|_| discard())?;
    let scan = client
        .entries()
        .prefix(args.prefix.bytes())
        .page_size(PAGE_ENTRIES)
        .consistency(consistency.clone());
    let printer = Printer {
        client: &client,
        consistency: &consistency,
        style: Style::Export,
    };
    let printer = (!args.skip_collections).then_some(printer);
    let scan = match args.resume_from {
        Some(cursor) => scan.resume(cursor),
        None => scan,
    };
    let start = Instant::now();
    let mut summary = Summary::default();
    let partial = match &target {
        Target::Renamed { file, .. } => Some(file),
        Target::Stdout | Target::Direct => None,
    };
    let mut complete_len = len_of(partial);
    // What failed on its first page has left nothing, not even a header.
    let goes_on = args.resume_from.is_some() && (partial.is_none() || complete_len > 0);
    let result = copy((&scan, printer), format, file, goes_on, &mut summary, || {
        complete_len = len_of(partial);
    })
    .await;
    if let (Err(_), Some(file)) = (&result, partial) {
        // A page that was cut by a full disk must not stay; if that fails too, the failure to report is the first.
        let _ = file.set_len(complete_len);
    }
    let others = if result.is_ok() && args.database.is_none() {
        check_other_databases(&client, args, globals.json).await
    } else {
        Ok(())
    };
    client.close().await;
    match result {
        Ok(()) => {
            target.complete(&args.file)?;
            let exit = conclude(Ok(summary), start, matches!(target, Target::Stdout), globals)?;
            others.map(|()| exit)
        }
        Err(Stop::Closed) => Ok(Exit::Ok),
        Err(Stop::Failure(mut failure)) => {
            if let Some(cursor) = &summary.resume_from {
                let kept = match &target {
                    Target::Renamed { partial, .. } => {
                        format!(" are in {}", escape(partial.as_os_str().as_encoded_bytes()))
                    }
                    Target::Stdout | Target::Direct => " were written".to_owned(),
                };
                let again = format!(
                    "\n{} entries{kept}. To resume, rerun with the same options and --resume-from {cursor}",
                    summary.exported
                );
                failure.message.push_str(&again);
            } else {
                // Without a cursor nothing can go on from the file.
                discard();
            }
            Err(failure)
        }
    }
}

fn open(path: &Path, resumes: bool) -> Result<(Target, Box<dyn Write>), Failure> {
    if path == Path::new("-") {
        return Ok((Target::Stdout, Box::new(io::stdout().lock())));
    }
    if path.is_dir() {
        return Err(Failure::usage(format!(
            "{} is a directory; pass a file, or - for standard output",
            path.display()
        )));
    }
    // A device or a pipe cannot be renamed over.
    let direct = std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file());
    let mut name = path.as_os_str().to_owned();
    if !direct {
        name.push(".partial");
        let ignored = gitignore::add_file(path).and_then(|()| gitignore::add_file(Path::new(&name)));
        ignored.map_err(|error| file_failure(path, &error))?;
    }
    let path = PathBuf::from(name);
    let mut options = OpenOptions::new();
    options.write(true);
    match (direct, resumes) {
        (true, _) => &mut options,
        (false, false) => {
            // The file of an earlier attempt would keep its mode. If it cannot be removed, the creation fails.
            let _ = std::fs::remove_file(&path);
            options.create_new(true).mode(0o600)
        }
        (false, true) => options.append(true),
    };
    let file = options.open(&path).map_err(|error| file_failure(&path, &error))?;
    if direct {
        return Ok((Target::Direct, Box::new(file)));
    }
    let writer = file.try_clone().map_err(|error| file_failure(&path, &error))?;
    Ok((Target::Renamed { partial: path, file }, Box::new(writer)))
}

fn file_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("{}: {error}", path.display()))
}

/// Writes all pages. On failure the summary says where to go on, and everything before that has been written.
async fn copy(
    (scan, printer): (&Scan, Option<Printer<'_>>),
    format: Format,
    file: Box<dyn Write>,
    goes_on: bool,
    summary: &mut Summary,
    mut page_written: impl FnMut(),
) -> Result<(), Stop> {
    let mut writer = Writer::new(format, BufWriter::with_capacity(256 << 10, file), goes_on)
        .map_err(|error| output_failed(&error))?;
    let mut progress = Progress::new(None);
    let mut cursor = Some(scan.first());
    let mut ahead = fetch(scan, scan.first());
    while let Some(at) = cursor {
        let page = match ahead.await {
            Ok(Ok(page)) => page,
            Ok(Err(error)) => {
                summary.resume_from = Some(at.to_string());
                return Err(error.into());
            }
            Err(error) => return Err(Failure::new(Exit::Rejected, format!("fetching a page failed: {error}")).into()),
        };
        if let Some(listed) = page
            .collections
            .first()
            .filter(|_| printer.is_some() && format != Format::Ndjson)
        {
            return Err(not_for_csv(listed).into());
        }
        cursor = page.next;
        // The next page is asked for before this one is written.
        ahead = fetch(scan, page.next.unwrap_or(at));
        if page.next.is_none() {
            ahead.abort();
        }
        tokio::task::yield_now().await;
        if let Err(stop) = write_page(&mut writer, &page, printer, summary).await {
            summary.resume_from = Some(at.to_string());
            return Err(stop);
        }
        page_written();
        progress.update(summary.bytes, summary.exported);
    }
    progress.finish();
    writer.flush().map_err(|error| output_failed(&error))
}

/// Length of a file whose pages are all written.
fn len_of(file: Option<&File>) -> u64 {
    file.and_then(|file| file.metadata().ok())
        .map_or(0, |metadata| metadata.len())
}

fn fetch(scan: &Scan, cursor: Cursor) -> tokio::task::JoinHandle<Result<Listing, generation_client::Error>> {
    let scan = scan.clone();
    tokio::spawn(async move { scan.listing(cursor).await })
}

/// Writes a page. `printer` is `None` if collections are skipped.
async fn write_page<W: Write>(
    writer: &mut Writer<W>,
    page: &Listing,
    printer: Option<Printer<'_>>,
    summary: &mut Summary,
) -> Result<(), Stop> {
    let mut added = Summary::default();
    for entry in &page.strings {
        write_string(
            writer,
            (&entry.key, &entry.value, entry.expires_at_ms),
            &page.meta,
            &mut added,
        )?;
    }
    if let Some(printer) = printer {
        let mut collections = pin!(printer.read_all(&page.collections));
        while let Some((key, found)) = collections.try_next().await? {
            match found {
                Found::Collection(lines) => {
                    let out = writer
                        .ndjson()
                        .expect("invariant: a page with collections is refused for CSV");
                    (added.exported, added.collections) = (added.exported + 1, added.collections + 1);
                    added.bytes += key.len() as u64 + lines.item_bytes;
                    lines.copy(|piece| out.write_all(piece).map_err(|error| output_failed(&error)))?;
                }
                Found::Other(GetReply {
                    entry: Some(entry),
                    meta,
                }) => {
                    write_string(writer, (key, &entry.value, entry.expires_at_ms), &meta, &mut added)?;
                }
                Found::Other(_) => {}
            }
        }
    } else {
        added.skipped = page.collections.len() as u64;
    }
    // A file is cut at a page's end whatever happens next.
    writer.flush().map_err(|error| output_failed(&error))?;
    summary.exported += added.exported;
    summary.collections += added.collections;
    summary.skipped += added.skipped;
    summary.bytes += added.bytes;
    Ok(())
}

fn write_string<W: Write>(
    writer: &mut Writer<W>,
    (key, value, expires_at_ms): (&[u8], &[u8], Option<u64>),
    meta: &Meta,
    added: &mut Summary,
) -> Result<(), Stop> {
    let lifetime = expires_at_ms.map(|at_ms| Lifetime::new(at_ms, meta));
    // Skip an entry that has expired by the node's clock but has not been removed yet.
    if lifetime.is_none_or(|lifetime| lifetime.ttl_ms > 0) {
        writer
            .write(key, value, lifetime)
            .map_err(|error| output_failed(&error))?;
        added.exported += 1;
        added.bytes += (key.len() + value.len()) as u64;
    }
    Ok(())
}

fn not_for_csv(listed: &ListedCollection) -> Failure {
    let message = format!(
        "the key {} holds a {}, and CSV holds only strings: export to NDJSON, or pass --skip-collections",
        escape(&listed.key),
        listed.kind.name()
    );
    Failure::new(Exit::Rejected, message).with_code("wrong_type")
}

fn output_failed(error: &io::Error) -> Stop {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Stop::Closed,
        _ => Stop::Failure(Failure::new(Exit::Rejected, format!("writing failed: {error}"))),
    }
}

/// The summary goes to standard output unless the entries went there.
fn report(summary: &Summary, to_stderr: bool, globals: &Globals) -> Result<(), Failure> {
    let text = if globals.json {
        serde_json::to_string(summary).map_err(|error| Failure::new(Exit::Rejected, error.to_string()))?
    } else {
        let skipped = (summary.skipped > 0).then(|| format!(", skipped {} collections", HumanCount(summary.skipped)));
        format!(
            "exported {} entries ({}) in {:.2} s, {}/s{}",
            HumanCount(summary.exported),
            indicatif::HumanBytes(summary.bytes),
            summary.elapsed_ms as f64 / 1000.0,
            HumanCount(summary.per_second),
            skipped.unwrap_or_default()
        )
    };
    if to_stderr {
        // In a pipe nobody asked for it.
        if io::stderr().is_terminal() {
            let _ = writeln!(io::stderr(), "{text}");
        }
        return Ok(());
    }
    let mut out = Output::new();
    match out.line(&text).and_then(|()| out.flush()) {
        Ok(()) | Err(Stop::Closed) => Ok(()),
        Err(Stop::Failure(failure)) => Err(failure),
    }
}
