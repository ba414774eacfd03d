//! The text of a script or of a library of functions, with its SHA-1 and what its `#!lua` line says.

use std::fmt;
use std::sync::OnceLock;

use crate::value::{Error, shown};

/// The longest script, in bytes.
const MAX_SCRIPT_BYTES: usize = 256 << 10;

/// The longest name of a library or a function, in bytes.
const MAX_NAME_BYTES: usize = 255;

/// Checks a name of this kind: `Library` or `Function`.
pub(super) fn check_name(kind: &str, name: &[u8]) -> Result<String, Error> {
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        let rule = "can only contain letters, numbers, or underscores(_) and must be at least one character long";
        return Err(format!("ERR {kind} names {rule}").into());
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("ERR {kind} names may have {MAX_NAME_BYTES} bytes").into());
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// A SHA-1 in lower-case hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest([u8; 40]);

impl Digest {
    /// The number of its digits.
    pub(crate) const LEN: usize = 40;

    pub(super) fn of<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut hasher = sha1_smol::Sha1::new();
        for piece in pieces {
            hasher.update(piece);
        }
        let hex = hasher.digest().to_string();
        Self::parse(hex.as_bytes()).expect("invariant: a SHA-1 has 40 digits")
    }

    /// Reads 40 hexadecimal digits.
    pub fn parse(hex: &[u8]) -> Option<Self> {
        let mut digits: [u8; 40] = hex.try_into().ok()?;
        digits.make_ascii_lowercase();
        Some(Self(digits))
    }

    /// The digits.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

/// What a script declares in its `#!lua` line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Flags {
    pub(crate) has_shebang: bool,
    pub(crate) no_writes: bool,
    pub(crate) allow_oom: bool,
    pub(crate) allow_stale: bool,
    pub(crate) no_cluster: bool,
    pub(crate) allow_cross_slot_keys: bool,
}

impl Flags {
    fn parse(line: &[u8]) -> Result<Self, Error> {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let engine = words.next().unwrap_or_default();
        if !engine.eq_ignore_ascii_case(b"#!lua") {
            return Err(format!("ERR Unexpected engine in script shebang: {}", shown(engine)).into());
        }
        let mut flags = Self {
            has_shebang: true,
            ..Self::default()
        };
        for word in words {
            let names = word.strip_prefix(b"flags=");
            let names = names.ok_or_else(|| format!("ERR Unknown lua shebang option: {}", shown(word)))?;
            for name in names.split(|&byte| byte == b',').filter(|_| !names.is_empty()) {
                match name {
                    b"no-writes" => flags.no_writes = true,
                    b"allow-oom" => flags.allow_oom = true,
                    b"allow-stale" => flags.allow_stale = true,
                    b"no-cluster" => flags.no_cluster = true,
                    b"allow-cross-slot-keys" => flags.allow_cross_slot_keys = true,
                    _ => return Err(format!("ERR Unexpected flag in script shebang: {}", shown(name)).into()),
                }
            }
        }
        Ok(flags)
    }
}

/// The source of a script or a library.
#[derive(Debug, Clone)]
pub struct Script {
    /// The SHA-1 of the source.
    pub digest: Digest,
    source: Vec<u8>,
    /// The length of the `#!lua` line without its line break, which stays so that line numbers hold.
    shebang_len: usize,
    flags: Flags,
    ignores_counts: OnceLock<bool>,
}

impl Script {
    /// Checks the length and the `#!lua` line, and compiles nothing.
    pub fn new(source: &[u8]) -> Result<Self, Error> {
        if source.len() > MAX_SCRIPT_BYTES {
            return Err(format!("ERR a script may have {MAX_SCRIPT_BYTES} bytes").into());
        }
        let mut shebang_len = 0;
        let mut flags = Flags::default();
        if source.starts_with(b"#!") {
            let end = source.iter().position(|&byte| byte == b'\n');
            shebang_len = end.ok_or(Error::new("ERR Invalid script shebang"))?;
            flags = Flags::parse(&source[..shebang_len])?;
        }
        Ok(Self::of(source, shebang_len, flags))
    }

    /// A library of functions, with its name.
    pub fn library(source: &[u8]) -> Result<(String, Self), Error> {
        if source.len() > MAX_SCRIPT_BYTES {
            return Err(format!("ERR a library may have {MAX_SCRIPT_BYTES} bytes").into());
        }
        if !source.starts_with(b"#!") {
            return Err(Error::new("ERR Missing library metadata"));
        }
        let end = source.iter().position(|&byte| byte == b'\n');
        let shebang_len = end.ok_or(Error::new("ERR Invalid library metadata"))?;
        let mut words = source[2..shebang_len].split(u8::is_ascii_whitespace);
        let engine = words.next().unwrap_or_default();
        let mut name = None;
        for word in words.filter(|word| !word.is_empty()) {
            let named = word.split_at_checked(5);
            let Some((_, given)) = named.filter(|(key, _)| key.eq_ignore_ascii_case(b"name=")) else {
                return Err(format!("ERR Invalid metadata value given: {}", shown(word)).into());
            };
            let quoted = given.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
            if name.replace(quoted.unwrap_or(given)).is_some() {
                return Err(Error::new(
                    "ERR Invalid metadata value, name argument was given multiple times",
                ));
            }
        }
        let name = check_name("Library", name.ok_or(Error::new("ERR Library name was not given"))?)?;
        if !engine.eq_ignore_ascii_case(b"lua") {
            return Err(format!("ERR Engine '{}' not found", shown(engine)).into());
        }
        Ok((name, Self::of(source, shebang_len, Flags::default())))
    }

    fn of(source: &[u8], shebang_len: usize, flags: Flags) -> Self {
        Self {
            digest: Digest::of([source]),
            source: source.to_vec(),
            shebang_len,
            flags,
            ignores_counts: OnceLock::new(),
        }
    }

    /// The whole text, with its `#!lua` line.
    pub fn source(&self) -> &[u8] {
        &self.source
    }

    /// The flags of the `#!lua` line.
    pub fn flags(&self) -> Flags {
        self.flags
    }

    /// Whether it is known to drop the result of every `PUBLISH`.
    #[inline]
    pub fn ignores_counts(&self) -> bool {
        *self
            .ignores_counts
            .get_or_init(|| super::counts::ignores_counts(&self.source))
    }

    /// The Lua code.
    pub(super) fn body(&self) -> &[u8] {
        &self.source[self.shebang_len..]
    }
}
