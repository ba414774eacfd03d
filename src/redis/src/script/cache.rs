//! The scripts that a node knows by their SHA-1. Its cores share them, because a client may load a script on one connection and run it on
//! another.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use crate::value::{Error, shown};

/// The longest script, in bytes.
const MAX_SCRIPT_BYTES: usize = 256 << 10;

/// Scripts that a node keeps, and their bytes. The oldest is dropped first.
const MAX_SCRIPTS: usize = 10_000;
pub(crate) const CACHE_BYTES: usize = 32 << 20;

/// A SHA-1 in lower-case hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest([u8; 40]);

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let hex = sha1_smol::Sha1::from(bytes).digest().to_string();
        Self::parse(hex.as_bytes()).expect("invariant: a SHA-1 has 40 digits")
    }

    fn parse(hex: &[u8]) -> Option<Self> {
        let mut digits: [u8; 40] = hex.try_into().ok()?;
        digits.make_ascii_lowercase();
        Some(Self(digits))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) digest: Digest,
    /// The source without its `#!lua` line.
    pub(super) body: Vec<u8>,
    pub(super) is_read_only: bool,
}

impl Script {
    pub(crate) fn new(source: &[u8]) -> Result<Self, Error> {
        if source.len() > MAX_SCRIPT_BYTES {
            return Err(format!("ERR a script may have {MAX_SCRIPT_BYTES} bytes").into());
        }
        let (mut body, mut is_read_only) = (source, false);
        if source.starts_with(b"#!") {
            let end = source.iter().position(|&byte| byte == b'\n');
            let (line, rest) = source.split_at(end.ok_or(Error::new("ERR Invalid script shebang"))?);
            let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            if words.next() != Some(b"#!lua") {
                return Err(Error::new("ERR Unexpected engine in script shebang"));
            }
            for word in words {
                let flags = word.strip_prefix(b"flags=");
                let flags = flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {}", shown(word)))?;
                is_read_only |= flags.split(|&byte| byte == b',').any(|flag| flag == b"no-writes");
            }
            body = rest;
        }
        Ok(Self {
            digest: Digest::of(source),
            body: body.to_vec(),
            is_read_only,
        })
    }
}

/// The scripts of a node. A handle: clones share them.
#[derive(Debug, Clone, Default)]
pub struct ScriptCache(Arc<RwLock<Scripts>>);

#[derive(Debug, Default)]
struct Scripts {
    by_digest: BTreeMap<Digest, Arc<Script>>,
    by_age: VecDeque<Digest>,
    bytes: usize,
}

impl ScriptCache {
    pub(crate) fn get(&self, hex: &[u8]) -> Option<Arc<Script>> {
        let scripts = self.0.read().unwrap_or_else(PoisonError::into_inner);
        scripts.by_digest.get(&Digest::parse(hex)?).cloned()
    }

    pub(crate) fn insert(&self, script: Script) -> Arc<Script> {
        if let Some(known) = self.get(&script.digest.0) {
            return known;
        }
        let script = Arc::new(script);
        let mut scripts = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if scripts.by_digest.insert(script.digest, Arc::clone(&script)).is_none() {
            scripts.by_age.push_back(script.digest);
            scripts.bytes += script.body.len();
        }
        while (scripts.by_age.len() > MAX_SCRIPTS || scripts.bytes > CACHE_BYTES)
            && let Some(oldest) = scripts.by_age.pop_front()
        {
            scripts.bytes -= scripts.by_digest.remove(&oldest).map_or(0, |script| script.body.len());
        }
        script
    }

    pub(crate) fn clear(&self) {
        // The scripts are freed after the lock is released.
        let old = std::mem::take(&mut *self.0.write().unwrap_or_else(PoisonError::into_inner));
        drop(old);
    }
}
