//! Reads a dump file, key by key.

use std::collections::BTreeMap;
use std::io::Read;

use crate::decoder::{Decoder, Encoding, Loss, Shape, Visit};
use crate::error::{Error, Problem};
use crate::format::{FIRST_WITH_CHECKSUM, HEADER_LEN, VALKEY, is_known, opcode, version_of};
use crate::input::Input;

/// The most memory that the libraries of functions in one file take.
const MAX_LIBRARY_BYTES: u64 = 16 << 20;

/// What a file has before a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// The number of its database.
    pub database: u32,
    /// When it expires, in milliseconds since the Unix epoch. That may have passed.
    pub expires_at_ms: Option<u64>,
    /// What it holds.
    pub shape: Shape,
}

/// Reads a dump file. It makes many short reads, so give it a buffered source. It reads nothing beyond the file's end.
///
/// The checksum comes last: a key may be damaged until [`Reader::next_key`] has returned `None`.
pub struct Reader<R> {
    decoder: Decoder<R>,
    version: u16,
    database: u32,
    stream_database: u32,
    is_log_base: bool,
    /// The value that comes next.
    unread: Option<Encoding>,
    /// The last database that had an empty key.
    with_empty_key: Option<u32>,
    libraries: Vec<Vec<u8>>,
    /// The memory of all libraries so far.
    library_bytes: u64,
}

impl<R: Read> Reader<R> {
    /// Reads the header. Strings and packed nodes above `max_string_bytes` are passed over, and fields of hashes that have expired at
    /// `now_ms` are left out.
    pub fn new(source: R, max_string_bytes: usize, now_ms: u64) -> Result<Self, Error> {
        let mut input = Input::new(source, max_string_bytes);
        let version = version_of(&input.array::<HEADER_LEN>()?).ok_or_else(|| input.error(Problem::NotDump))?;
        if version == 0 {
            return Err(input.error(Problem::Version(version)));
        }
        Ok(Self {
            decoder: Decoder::new(input, now_ms),
            version,
            database: 0,
            stream_database: 0,
            is_log_base: false,
            unread: None,
            with_empty_key: None,
            libraries: Vec::new(),
            library_bytes: 0,
        })
    }

    /// The number of bytes that have been read.
    pub const fn offset(&self) -> u64 {
        self.decoder.input.offset()
    }

    /// The database that is selected in the replication stream which follows the file.
    pub const fn stream_database(&self) -> u32 {
        self.stream_database
    }

    /// Whether the file was written as the start of an append-only log, whose later writes it lacks.
    pub const fn is_log_base(&self) -> bool {
        self.is_log_base
    }

    /// Takes the counts of what was left out since the last call.
    pub fn take_losses(&mut self) -> BTreeMap<Loss, u64> {
        std::mem::take(&mut self.decoder.losses)
    }

    /// Takes the sources of the libraries of functions that have been read since the last call.
    pub fn take_libraries(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.libraries)
    }

    /// Reads up to the next value, and puts its key into `name`. A value that was not read is passed over. `None`: the file has ended, and
    /// its checksum is right.
    pub fn next_key(&mut self, name: &mut Vec<u8>) -> Result<Option<Key>, Error> {
        self.read_key(name).map_err(|error| self.blame_version(error))
    }

    /// What looks wrong in a file of a later version is most likely new.
    fn blame_version(&self, mut error: Error) -> Error {
        if !is_known(self.version) && matches!(error.problem, Problem::Unknown(_) | Problem::Damaged(_)) {
            error.problem = Problem::Version(self.version);
        }
        error
    }

    fn read_key(&mut self, name: &mut Vec<u8>) -> Result<Option<Key>, Error> {
        self.value(&mut |_, _, _| true)?;
        let mut expires_at_ms = None;
        let code = loop {
            let input = &mut self.decoder.input;
            match input.byte()? {
                opcode::END => return self.end().map(|()| None),
                opcode::DATABASE => {
                    let number = input.length()?.try_into();
                    self.database = number.map_err(|_| input.damaged("a database's number is too high"))?;
                }
                opcode::EXPIRY_MS => expires_at_ms = Some(input.time()?.unwrap_or(0)),
                opcode::EXPIRY_SECONDS => expires_at_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1_000),
                opcode::FREQUENCY => _ = input.byte()?,
                opcode::IDLE_TIME => input.skip_lengths(1)?,
                opcode::DATABASE_SIZES => input.skip_lengths(2)?,
                opcode::SLOT_SIZES => input.skip_lengths(3)?,
                opcode::ATTRIBUTE => self.attribute(name)?,
                opcode::FUNCTION => self.library()?,
                opcode::MODULE_DATA => {
                    let name = self.decoder.module_name()?;
                    self.decoder.skip_module_value()?;
                    self.decoder.lose(Loss::ModuleData(name), 1)?;
                }
                opcode::KEY_METADATA if self.version >= VALKEY => return Err(input.error(Problem::Migrating)),
                opcode::KEY_METADATA => {
                    for _ in 0..input.length()? {
                        self.decoder.input.array::<4>()?;
                        self.decoder.skip_module_value()?;
                    }
                    self.decoder.lose(Loss::KeyMetadata, 1)?;
                }
                code => break code,
            }
        };
        let input = &mut self.decoder.input;
        let encoding = Encoding::of(code, self.version).ok_or_else(|| input.error(Problem::Unknown(code)))?;
        input.too_long = None;
        // A run of zeros reads as empty keys with empty values, and would not end before the file does.
        if input.string(name)? && name.is_empty() && self.with_empty_key.replace(self.database) == Some(self.database) {
            return Err(input.damaged("a database has the empty key twice"));
        }
        self.unread = Some(encoding);
        Ok(Some(Key {
            database: self.database,
            expires_at_ms,
            shape: encoding.shape(),
        }))
    }

    /// Passes the items of the last key's value to `visit`. If the key or one of its strings is above the limit, the result is that
    /// string's length, and the items are incomplete.
    pub fn value(&mut self, visit: Visit<'_>) -> Result<Option<u64>, Error> {
        if let Some(encoding) = self.unread.take() {
            self.decoder
                .value(encoding, visit)
                .map_err(|error| self.blame_version(error))?;
        }
        Ok(self.decoder.input.too_long)
    }

    fn library(&mut self) -> Result<(), Error> {
        let mut source = Vec::new();
        let is_whole = self.decoder.input.string(&mut source)?;
        self.library_bytes += (source.len() + size_of::<Vec<u8>>()) as u64;
        if !is_whole || self.library_bytes > MAX_LIBRARY_BYTES {
            return self.decoder.lose(Loss::Function, 1);
        }
        self.libraries.push(source);
        Ok(())
    }

    fn attribute(&mut self, buffer: &mut Vec<u8>) -> Result<(), Error> {
        self.decoder.input.string(buffer)?;
        let names_database = buffer == b"repl-stream-db";
        // The second name is that of servers before Redis 7.
        let names_base = buffer == b"aof-base" || buffer == b"aof-preamble";
        self.decoder.input.string(buffer)?;
        self.is_log_base |= names_base && buffer == b"1";
        if names_database {
            let number = str::from_utf8(buffer).ok().and_then(|text| text.parse().ok());
            self.stream_database = number.unwrap_or(0);
        }
        Ok(())
    }

    fn end(&mut self) -> Result<(), Error> {
        let input = &mut self.decoder.input;
        let expected = input.checksum();
        // A server with `rdbchecksum no` writes 0.
        if self.version >= FIRST_WITH_CHECKSUM && ![0, expected].contains(&u64::from_le_bytes(input.array()?)) {
            return Err(input.error(Problem::Checksum));
        }
        Ok(())
    }
}
