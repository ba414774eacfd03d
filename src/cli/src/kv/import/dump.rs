//! Reads the keys of a dump file, in two passes.
//!
//! A dump's checksum comes last, and what Generation cannot hold can be anywhere in it. So the first pass only checks, and nothing is
//! written unless it succeeds. A dump that can be read only once, from a pipe or a socket, is copied to a temporary file meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use generation_client::CollectionItem;
use generation_commands::libraries::Libraries;
use generation_proto::limits::MAX_LONG_VALUE_LEN;
use generation_rdb::{HEADER_LEN, Loss, Problem, Reader, Shape, is_dump};
use indicatif::HumanCount;

use super::keys::{Chunk, Mapping, Sender};
use super::{Args, BATCH_BYTES, libraries};
use crate::kv::output::{now_ms, spool_failed, warn};
use crate::kv::progress::Progress;
use crate::kv::records::{Collected, Expiry};
use crate::{Exit, Failure};

/// The longest string or packed node that is read. A node can hold the longest value among others.
const MAX_STRING_BYTES: usize = MAX_LONG_VALUE_LEN + (1 << 20);

/// Most databases with keys that a dump may have.
const MAX_DATABASES: usize = 1 << 16;

const BUFFER_BYTES: usize = 256 << 10;

/// The digits that end a transfer without a disk. `redis-cli --rdb -` leaves them after the dump.
const MARK_BYTES: usize = 40;

/// Keys that are checked between two updates of the progress bar.
const PROGRESS_KEYS: u64 = 4096;

type Source = Box<dyn BufRead + Send>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    const fn of(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Self::Zstd,
            _ => Self::None,
        }
    }

    fn decode(self, input: Source) -> io::Result<Source> {
        let decoder: Box<dyn Read + Send> = match self {
            Self::None => return Ok(input),
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
            Self::Zstd => Box::new(zstd::Decoder::with_buffer(input)?),
        };
        Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, decoder)))
    }
}

/// What a file or standard input holds.
pub(super) enum Input {
    /// Anything but a dump. Of compressed data only the start is left, by which the reader of text refuses it.
    Text(Source),
    Dump(Unchecked),
}

/// Looks at the start of `input`, which is open at `path`.
pub(super) fn recognise(input: Source, path: &Path) -> Result<Input, Failure> {
    let peek = |mut input: Source| -> io::Result<(Vec<u8>, Source)> {
        let mut start = Vec::new();
        input.by_ref().take(HEADER_LEN as u64).read_to_end(&mut start)?;
        Ok((start.clone(), Box::new(io::Cursor::new(start).chain(input))))
    };
    let (start, input) = peek(input).map_err(|error| Failure::usage(format!("cannot read the input: {error}")))?;
    let compression = Compression::of(&start);
    let input = match compression {
        Compression::None => Some((start.clone(), input)),
        _ => compression.decode(input).and_then(peek).ok(),
    };
    match input {
        Some((decoded, input)) if is_dump(&decoded) => Ok(Input::Dump(Unchecked {
            input,
            path: path.to_owned(),
            compression,
        })),
        _ if path.extension().is_some_and(|extension| extension == "rdb") => Err(Failure::usage(format!(
            "{}: {}; it may be plain, or compressed with gzip or zstd",
            path.display(),
            Problem::NotDump
        ))),
        Some((_, input)) if compression == Compression::None => Ok(Input::Text(input)),
        _ => Ok(Input::Text(Box::new(io::Cursor::new(start)))),
    }
}

/// A dump file before its first pass.
pub(super) struct Unchecked {
    input: Source,
    path: PathBuf,
    compression: Compression,
}

/// Whether bytes begin as the commands of an append-only log do.
pub(super) fn are_commands(start: &[u8]) -> bool {
    let count = start.strip_prefix(b"*").unwrap_or_default();
    let digits = count.iter().take_while(|byte| byte.is_ascii_digit()).count();
    start.starts_with(b"#TS:") || (digits > 0 && count[digits..].starts_with(b"\r\n$"))
}

impl Unchecked {
    /// Makes the first pass. A regular file has a length, and may go on with the commands of an append-only log. Its
    /// path is then returned too.
    pub(super) fn check(mut self, file_bytes: Option<u64>, json: bool) -> Result<(Checked, Option<PathBuf>), Failure> {
        let name = if self.path == Path::new("-") {
            "standard input".to_owned()
        } else {
            self.path.display().to_string()
        };
        let checked = if file_bytes.is_some() {
            let len_bytes = file_bytes.filter(|_| self.compression == Compression::None);
            let survey = Survey::take(&mut self.input, &name, len_bytes)?;
            let again = File::open(&self.path).and_then(|file| self.compression.decode(buffered(file)));
            let input = again.map_err(|error| Failure::usage(format!("{name}: {error}")))?;
            Checked { name, input, survey }
        } else {
            Checked::spool(&mut self.input, name, None)?
        };
        // This also makes a decompressor check its own sum.
        let mut rest = Vec::new();
        let is_plain_file = file_bytes.is_some() && self.compression == Compression::None;
        let problem = match self.input.take(MARK_BYTES as u64 + 1).read_to_end(&mut rest) {
            Ok(0) => None,
            Ok(MARK_BYTES) if rest.iter().all(u8::is_ascii_hexdigit) => None,
            Ok(_) if is_plain_file && (are_commands(&rest) || checked.survey.is_log_base) => {
                return Ok((checked, Some(self.path)));
            }
            Ok(_) if are_commands(&rest) => {
                return Err(Failure::usage(format!(
                    "{} is an append-only file: pass it as a file, without compression",
                    checked.name
                )));
            }
            Ok(_) => Some(Problem::Damaged("bytes follow its end")),
            Err(error) => Some(Problem::Io(error)),
        };
        if let Some(problem) = problem {
            let offset = checked.survey.len_bytes;
            return Err(unreadable(&checked.name, &generation_rdb::Error { offset, problem }));
        }
        if checked.survey.is_log_base && self.path.extension().is_none_or(|extension| extension != "aof") {
            let message = format!(
                "{} is the base of an append-only log, and lacks the later writes: import the log's directory",
                checked.name
            );
            warn("append_only_base", &message, json);
        }
        Ok((checked, None))
    }
}

fn buffered(file: File) -> Source {
    Box::new(BufReader::with_capacity(BUFFER_BYTES, file))
}

/// What the first pass finds.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Those with keys.
    databases: BTreeSet<u32>,
    /// By database, if they are in one.
    losses: BTreeMap<(Option<u32>, Loss), u64>,
    /// The sources of its libraries of functions.
    libraries: Vec<Vec<u8>>,
    pub(super) len_bytes: u64,
    /// See [`Reader::stream_database`].
    pub(super) stream_database: u32,
    /// See [`Reader::is_log_base`].
    is_log_base: bool,
}

impl Survey {
    fn take(input: impl Read, name: &str, len_bytes: Option<u64>) -> Result<Self, Failure> {
        let failure = |error| unreadable(name, &error);
        let mut reader = Reader::new(input, MAX_STRING_BYTES, now_ms()).map_err(failure)?;
        let mut survey = Self::default();
        let mut key = Vec::new();
        let mut progress = Progress::new(len_bytes).labelled("checking");
        for count in 0.. {
            let found = reader.next_key(&mut key).map_err(failure)?;
            survey.add_losses(None, reader.take_losses());
            let Some(found) = found else { break };
            reader.value(&mut |_, _, _| true).map_err(failure)?;
            survey.add_losses(Some(found.database), reader.take_losses());
            survey.databases.insert(found.database);
            if survey.databases.len().max(survey.losses.len()) > MAX_DATABASES {
                let offset = reader.offset();
                let problem = Problem::Damaged("it has too many databases or modules");
                return Err(failure(generation_rdb::Error { offset, problem }));
            }
            if count % PROGRESS_KEYS == 0 {
                progress.update(reader.offset(), count);
            }
        }
        progress.finish();
        (survey.len_bytes, survey.stream_database) = (reader.offset(), reader.stream_database());
        (survey.is_log_base, survey.libraries) = (reader.is_log_base(), reader.take_libraries());
        Ok(survey)
    }

    fn add_losses(&mut self, database: Option<u32>, losses: BTreeMap<Loss, u64>) {
        for (loss, count) in losses {
            *self.losses.entry((database, loss)).or_default() += count;
        }
    }
}

fn unreadable(name: &str, error: &generation_rdb::Error) -> Failure {
    let (exit, advice) = match error.problem {
        Problem::Version(_) | Problem::Unknown(_) => (
            Exit::Usage,
            "; import from the running server instead, with redis:// and without --follow",
        ),
        Problem::Migrating | Problem::NotDump => (Exit::Usage, ""),
        _ => (Exit::Corruption, "; get a new copy of it"),
    };
    Failure::new(exit, format!("cannot import {name}: {error}{advice}")).with_code("bad_dump")
}

/// Copies what is read from it.
struct Tee<R> {
    input: R,
    copy: BufWriter<File>,
    /// Why the copy has failed.
    failure: Option<Failure>,
}

impl<R: Read> Read for Tee<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(buffer)?;
        let copied = self.copy.write_all(&buffer[..len]);
        copied.inspect_err(|error| self.failure = Some(spool_failed(error)))?;
        Ok(len)
    }
}

/// A dump that is intact.
pub(super) struct Checked {
    /// What messages call it.
    pub(super) name: String,
    input: Source,
    pub(super) survey: Survey,
}

impl Checked {
    /// Makes the first pass over the dump at the start of a plain file.
    pub(super) fn of_file(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let open = || {
            File::open(path)
                .map(buffered)
                .map_err(|error| Failure::usage(format!("{name}: {error}")))
        };
        let survey = Survey::take(open()?, &name, None)?;
        let input = open()?;
        Ok(Self { name, input, survey })
    }

    /// Makes the first pass over a dump that can be read only once. Nothing beyond its end is read.
    pub(super) fn spool(input: impl Read, name: String, len_bytes: Option<u64>) -> Result<Self, Failure> {
        let file = tempfile::tempfile().map_err(|error| spool_failed(&error))?;
        let mut tee = Tee {
            input,
            copy: BufWriter::with_capacity(BUFFER_BYTES, file),
            failure: None,
        };
        let survey =
            Survey::take(&mut tee, &name, len_bytes).map_err(|failure| tee.failure.take().unwrap_or(failure))?;
        let mut file = tee.copy.into_inner().map_err(|error| spool_failed(error.error()))?;
        file.rewind().map_err(|error| spool_failed(&error))?;
        let input = buffered(file);
        Ok(Self { name, input, survey })
    }

    /// Decides by the options where the keys of a dump file go.
    pub(super) fn route(self, args: &Args, json: bool) -> Result<Dump, Failure> {
        let databases = &self.survey.databases;
        let listed = || databases.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
        let from = match (args.from_database, args.destination()?) {
            (Some(from), _) if !databases.is_empty() && !databases.contains(&from) => {
                let message = format!(
                    "database {from} of the dump is empty; its keys are in database {}",
                    listed()
                );
                return Err(Failure::usage(message));
            }
            (None, Some(_)) if databases.len() > 1 => {
                return Err(Failure::usage(format!(
                    "the dump has keys in the databases {}: choose one with --from-database, or leave out --database and \
                     --into-database to import each under its own number",
                    listed()
                )));
            }
            (None, Some(into)) => Some(databases.first().copied().unwrap_or(into.into())),
            (from, _) => from,
        };
        self.admit(Mapping::new(from, args.destination()?)?, args, json)
    }

    /// Fails unless the cluster can hold all that `mapping` selects, or the user allows the loss.
    pub(super) fn admit(self, mapping: Mapping, args: &Args, json: bool) -> Result<Dump, Failure> {
        let mut used = Vec::new();
        for database in &self.survey.databases {
            used.extend(mapping.destination(*database)?);
        }
        let mut losses: BTreeMap<&Loss, u64> = BTreeMap::new();
        for ((database, loss), count) in &self.survey.losses {
            if database.is_none_or(|database| matches!(mapping.destination(database), Ok(Some(_)))) {
                *losses.entry(loss).or_default() += count;
            }
        }
        let mut losses: Vec<String> = losses
            .iter()
            .map(|(loss, count)| format!("{loss} ({})", HumanCount(*count)))
            .collect();
        let libraries = libraries::compile(&self.survey.libraries).unwrap_or_else(|refusal| {
            losses.push(format!("libraries of functions ({refusal})"));
            Libraries::default()
        });
        if !losses.is_empty() {
            let message = format!("{} has what Generation cannot hold: {}", self.name, losses.join(", "));
            if !args.allow_loss && !args.verify {
                let message = format!("{message}. Nothing of it was imported; pass --allow-loss to import the rest");
                return Err(Failure::new(Exit::Rejected, message).with_code("unsupported"));
            }
            warn("unsupported", &message, json);
        }
        Ok(Dump {
            checked: self,
            mapping,
            used,
            libraries,
            skips_collections: args.skip_collections,
            keeps_expired: false,
        })
    }
}

/// A dump that is ready for its second pass.
pub(super) struct Dump {
    checked: Checked,
    mapping: Mapping,
    /// The databases that receive keys.
    pub(super) used: Vec<u8>,
    pub(super) libraries: Libraries,
    skips_collections: bool,
    /// Whether fields that have expired are read too.
    keeps_expired: bool,
}

impl Dump {
    /// The same for a source whose later writes may renew what has expired.
    pub(super) fn keeping_expired(self) -> Self {
        Self {
            keeps_expired: true,
            ..self
        }
    }

    pub(super) fn destinations(&self) -> Vec<u8> {
        self.mapping.destinations()
    }

    /// Its length without compression.
    pub(super) const fn len_bytes(&self) -> u64 {
        self.checked.survey.len_bytes
    }

    /// Sends its libraries and its keys. It blocks.
    pub(super) fn read(self, sender: &Sender) -> Result<(), Failure> {
        sender.send(Chunk::of_libraries(Ok(self.libraries)))?;
        let failure = |error| unreadable(&self.checked.name, &error);
        let now_ms = if self.keeps_expired { 0 } else { now_ms() };
        let mut reader = Reader::new(self.checked.input, MAX_STRING_BYTES, now_ms).map_err(failure)?;
        let mut chunk = Chunk::new(0);
        let mut name = Vec::new();
        let mut arena = Arena::default();
        let read_at = Instant::now();
        while let Some(key) = reader.next_key(&mut name).map_err(failure)? {
            let Some(database) = self.mapping.destination(key.database)? else {
                continue;
            };
            if database != chunk.database {
                sender.send(std::mem::replace(&mut chunk, Chunk::new(database)))?;
            }
            let mut string = Bytes::new();
            let mut longest = 0;
            let mut spooled = Ok(());
            let mut items = match key.shape {
                Shape::String => None,
                Shape::Foreign => {
                    chunk.other_types.push("unsupported".to_owned());
                    sender.send_if_full(&mut chunk)?;
                    continue;
                }
                Shape::Collection(kind) if self.skips_collections => {
                    chunk.other_types.push(kind.name().to_owned());
                    sender.send_if_full(&mut chunk)?;
                    continue;
                }
                Shape::Collection(kind) => Some(Collected::new(kind)),
            };
            let too_long = reader.value(&mut |name, value, expiry| {
                match &mut items {
                    Some(items) => {
                        spooled = items.push(CollectionItem::new(arena.keep(name), arena.keep(value)).expiring(expiry));
                    }
                    None if value.len() > MAX_LONG_VALUE_LEN => longest = value.len() as u64,
                    None => string = arena.keep(value),
                }
                spooled.is_ok()
            });
            spooled?;
            let expiry = key.expires_at_ms.map(Expiry::At);
            match (too_long.map_err(failure)?.unwrap_or(longest), items) {
                (len @ 1.., _) => chunk.refuse_long(&name, len),
                (_, None) => chunk.add_string(arena.keep(&name), string, expiry, read_at),
                // All its fields have expired.
                (_, Some(items)) if items.count == 0 => chunk.vanished += 1,
                (_, Some(items)) => chunk.add_collection(arena.keep(&name), items, expiry, read_at),
            }
            chunk.offset = reader.offset();
            sender.send_if_full(&mut chunk)?;
        }
        sender.send(chunk)
    }
}

/// Holds many short strings in one allocation.
#[derive(Default)]
struct Arena(BytesMut);

impl Arena {
    fn keep(&mut self, bytes: &[u8]) -> Bytes {
        if self.0.capacity() < bytes.len() {
            self.0 = BytesMut::with_capacity(bytes.len().max(BATCH_BYTES));
        }
        self.0.extend_from_slice(bytes);
        self.0.split().freeze()
    }
}
