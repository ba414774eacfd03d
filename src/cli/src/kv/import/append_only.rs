//! Finds the files of an append-only log (AOF): a base, which may be a dump, and the commands that follow it.
//!
//! ```text
//! since Redis 7   a directory with NAME.manifest, whose lines are: file NAME seq NUMBER type b|i|h    base, increment, history
//! before          one file: perhaps a dump, and then commands
//! ```

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use generation_commands::parser::{ParseLimits, Parser};
use generation_rdb::{HEADER_LEN, is_dump};

use super::dump::{Checked, are_commands};
use crate::{Exit, Failure};

const BUFFER_BYTES: usize = 64 << 10;

/// The longest manifest.
const MAX_MANIFEST_BYTES: usize = 1 << 20;

/// See the module.
pub(super) struct Log {
    /// What messages call it.
    pub(super) name: String,
    pub(super) base: Option<Checked>,
    /// In order. None is empty.
    pub(super) parts: Vec<Part>,
    pub(super) has_manifest: bool,
}

/// The commands in one file.
#[derive(Clone)]
pub(super) struct Part {
    pub(super) path: PathBuf,
    /// Where they begin and end. A running server may append more.
    start: u64,
    end: u64,
}

impl Part {
    /// Passes its bytes to `take`, in pieces. It blocks.
    pub(super) fn read(&self, mut take: impl FnMut(&[u8]) -> Result<(), Failure>) -> Result<(), Failure> {
        let failed = |error| unreadable(&self.path, &error);
        let mut file = File::open(&self.path).map_err(failed)?;
        file.seek(SeekFrom::Start(self.start)).map_err(failed)?;
        let mut input = BufReader::with_capacity(BUFFER_BYTES, file.take(self.end - self.start));
        loop {
            let bytes = input.fill_buf().map_err(failed)?;
            let len = bytes.len();
            if len == 0 {
                let is_whole = input.get_ref().limit() == 0;
                return is_whole
                    .then_some(())
                    .ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()));
            }
            take(bytes)?;
            input.consume(len);
        }
    }
}

impl Log {
    /// The log that `path` names, if that is a directory with a manifest, a manifest, or a file of commands.
    pub(super) fn find(path: &Path) -> Result<Option<Self>, Failure> {
        let is_manifest = |path: &Path| path.extension().is_some_and(|extension| extension == "manifest");
        let manifests: Vec<PathBuf> = match std::fs::read_dir(path) {
            Ok(entries) => entries
                .flatten()
                .map(|entry| entry.path())
                .filter(|path| is_manifest(path))
                .collect(),
            Err(_) => Vec::from_iter(is_manifest(path).then(|| path.to_owned())),
        };
        let files = match &manifests[..] {
            [] if path.is_file() && are_commands(&start_of(path, 0)?) => vec![path.to_owned()],
            [] => return Ok(None),
            [manifest] => listed_in(manifest)?,
            _ => {
                return Err(Failure::usage(format!(
                    "{} has several manifests; pass one of them",
                    path.display()
                )));
            }
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if manifests.is_empty() && (name.ends_with(".incr.aof") || name.ends_with(".base.aof")) {
            return Err(Failure::usage(format!(
                "{} is only a part of an append-only log; pass its directory",
                path.display()
            )));
        }
        let base = files
            .first()
            .filter(|first| start_of(first, 0).is_ok_and(|start| is_dump(&start)));
        let base = base.map(|path| Checked::of_file(path)).transpose()?;
        Ok(Some(Self {
            has_manifest: !manifests.is_empty(),
            ..Self::new(path.display().to_string(), base, files)?
        }))
    }

    /// The log in `files`, the first of which begins with `base` if there is one.
    pub(super) fn new(name: String, base: Option<Checked>, files: Vec<PathBuf>) -> Result<Self, Failure> {
        let mut parts = Vec::new();
        let mut start = base.as_ref().map_or(0, |base| base.survey.len_bytes);
        for path in files {
            let end = path.metadata().map_err(|error| unreadable(&path, &error))?.len();
            let start = std::mem::take(&mut start);
            if start < end {
                // The server may have died within the first command.
                if !matches!(start_of(&path, start)?.first(), Some(b'*' | b'#')) {
                    return Err(damaged(&path, &format!("it has no command at byte {start}")));
                }
                parts.push(Part { path, start, end });
            }
        }
        Ok(Self {
            name,
            base,
            parts,
            has_manifest: false,
        })
    }
}

/// The first bytes of a file from an offset on.
fn start_of(path: &Path, offset: u64) -> Result<Vec<u8>, Failure> {
    let mut start = Vec::new();
    let failed = |error| unreadable(path, &error);
    let mut file = File::open(path).map_err(failed)?;
    file.seek(SeekFrom::Start(offset)).map_err(failed)?;
    file.take(2 * HEADER_LEN as u64)
        .read_to_end(&mut start)
        .map_err(failed)?;
    Ok(start)
}

/// The base and the increments of a manifest, in order.
fn listed_in(manifest: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut text = Vec::new();
    let read = File::open(manifest).and_then(|file| file.take(MAX_MANIFEST_BYTES as u64 + 1).read_to_end(&mut text));
    read.map_err(|error| unreadable(manifest, &error))?;
    let malformed = || damaged(manifest, "it is not a manifest of an append-only log");
    let limits = ParseLimits {
        arguments: 64,
        bytes: MAX_MANIFEST_BYTES,
    };
    let mut files = Vec::new();
    let mut parser = Parser::default();
    for line in text
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| !line.starts_with(b"#"))
    {
        // A name with spaces is quoted as in an inline command.
        let (args, _) = parser.parse(line, limits).ok().flatten().ok_or_else(malformed)?;
        let words: Vec<&[u8]> = args.iter().collect();
        let field = |name: &[u8]| {
            words
                .as_chunks::<2>()
                .0
                .iter()
                .find(|pair| pair[0] == name)
                .map(|pair| pair[1])
        };
        let name = field(b"file")
            .and_then(|name| str::from_utf8(name).ok())
            .filter(|name| !name.contains('/'));
        match (name.map(|name| manifest.with_file_name(name)), field(b"type")) {
            (Some(path), Some(b"b")) => files.insert(0, path),
            (Some(path), Some(b"i")) => files.push(path),
            (Some(_), Some(b"h")) => {}
            _ => return Err(malformed()),
        }
    }
    (!files.is_empty() && text.len() <= MAX_MANIFEST_BYTES)
        .then_some(files)
        .ok_or_else(malformed)
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("{}: {error}", path.display()))
}

fn damaged(path: &Path, problem: &str) -> Failure {
    Failure::new(Exit::Corruption, format!("cannot import {}: {problem}", path.display())).with_code("bad_dump")
}
