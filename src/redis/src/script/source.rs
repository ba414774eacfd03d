//! A script's text, with its SHA-1 and the flags of its `#!lua` line.

use std::fmt;
use std::sync::OnceLock;

use crate::value::{Error, shown};

/// The longest script, in bytes.
const MAX_SCRIPT_BYTES: usize = 256 << 10;

/// A SHA-1 in lower-case hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest([u8; 40]);

impl Digest {
    pub(super) fn of<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut hasher = sha1_smol::Sha1::new();
        for piece in pieces {
            hasher.update(piece);
        }
        let hex = hasher.digest().to_string();
        Self::parse(hex.as_bytes()).expect("invariant: a SHA-1 has 40 digits")
    }

    pub(crate) fn parse(hex: &[u8]) -> Option<Self> {
        let mut digits: [u8; 40] = hex.try_into().ok()?;
        digits.make_ascii_lowercase();
        Some(Self(digits))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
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
pub(crate) struct Flags {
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

#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) digest: Digest,
    source: Vec<u8>,
    /// The length of the `#!lua` line without its line break, which stays so that line numbers hold.
    shebang_len: usize,
    flags: Flags,
    ignores_counts: OnceLock<bool>,
}

impl Script {
    pub(crate) fn new(source: &[u8]) -> Result<Self, Error> {
        if source.len() > MAX_SCRIPT_BYTES {
            return Err(format!("ERR a script may have {MAX_SCRIPT_BYTES} bytes").into());
        }
        let (mut shebang_len, mut flags) = (0, Flags::default());
        if source.starts_with(b"#!") {
            let end = source.iter().position(|&byte| byte == b'\n');
            shebang_len = end.ok_or(Error::new("ERR Invalid script shebang"))?;
            flags = Flags::parse(&source[..shebang_len])?;
        }
        Ok(Self {
            digest: Digest::of([source]),
            source: source.to_vec(),
            shebang_len,
            flags,
            ignores_counts: OnceLock::new(),
        })
    }

    /// The whole text, with its `#!lua` line.
    pub(crate) fn source(&self) -> &[u8] {
        &self.source
    }

    pub(crate) fn flags(&self) -> Flags {
        self.flags
    }

    /// Whether it is known to drop the result of every `PUBLISH`.
    #[inline]
    pub(crate) fn ignores_counts(&self) -> bool {
        *self
            .ignores_counts
            .get_or_init(|| super::counts::ignores_counts(&self.source))
    }

    /// The Lua code.
    pub(super) fn body(&self) -> &[u8] {
        &self.source[self.shebang_len..]
    }
}
