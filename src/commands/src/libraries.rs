//! The libraries of Redis functions. The shard that has [`SLOT`] keeps all of them in its *catalog*, which is
//! replicated beside its entries, and its leader makes each [`Change`].
//!
//! The sender of a library has run its top level, and sends the functions that it has found. So no change runs Lua at a
//! leader.
//!
//! # Format
//! Numbers are little-endian, and a *string* is a u32 length and as many bytes.
//! ```text
//! catalog   each library in the order of their names: its source as a string, its functions as a string
//! function  u8 flags, its name as a string, u8 1 if a description follows as a string
//! ```
//!
//! Not here: calling a function (`script`), and a gateway's copy of the catalog (`gateway::functions`).

mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

pub use self::request::{Answer, Executed, Request, execute, is_change, is_request};
use crate::procedure::program::{put_string, take_string};
use crate::script::{Function, Interpreter, Script};
use crate::value::Error;

/// The slot whose shard keeps the libraries.
pub const SLOT: u16 = 0;

/// The longest catalog, in bytes.
pub const MAX_BYTES: usize = 1 << 20;

/// The slices of Lua, of about 2 ms each, that the libraries of one command may take to load beyond the first of each.
const LOAD_SLICES: usize = 32;

/// The most libraries.
const MAX_LIBRARIES: usize = 256;

/// Why libraries cannot be loaded or changed. It displays as the text of a Redis error without its code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal(pub Error);

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = &self.0.0;
        f.write_str(text.strip_prefix("ERR ").unwrap_or(text))
    }
}

impl std::error::Error for Refusal {}

impl From<String> for Refusal {
    fn from(reason: String) -> Self {
        Self(format!("ERR {reason}").into())
    }
}

/// A library of Redis functions.
#[derive(Debug, Clone)]
pub struct Library {
    /// The source.
    pub script: Arc<Script>,
    /// The functions that it registers.
    pub functions: Vec<Function>,
}

/// Some libraries by their names.
#[derive(Debug, Clone, Default)]
pub struct Libraries(pub BTreeMap<String, Library>);

/// What becomes of the libraries that are present when others are added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// None may have the name of a new one.
    Append,
    /// A new one takes the place of one with its name.
    Replace,
    /// A new one is left out if one has its name.
    Keep,
    /// All are deleted.
    Flush,
}

/// A change of the catalog, which is made as a whole or not at all.
#[derive(Debug, Clone)]
pub enum Change {
    /// Adds libraries.
    Add(Libraries, Policy),
    /// Deletes the library of this name, which must be present.
    Delete(Vec<u8>),
    /// Deletes those of these libraries that are present.
    Forget(BTreeSet<String>),
}

impl Libraries {
    /// Runs the top level of each source. Its limit counts steps, so the instant stands for any.
    pub fn compile<'a>(sources: impl IntoIterator<Item = &'a [u8]>, now: Instant) -> Result<Self, Refusal> {
        let mut interpreter = Interpreter::new(Rc::new(move || now));
        let mut slices = LOAD_SLICES;
        let mut all = Self::default();
        let mut len_bytes = 0;
        for source in sources {
            len_bytes += source.len();
            check_size(all.0.len() + 1, len_bytes)?;
            let (name, script) = Script::library(source).map_err(Refusal)?;
            if all.0.contains_key(&name) {
                return Err(format!("Library '{name}' already exists").into());
            }
            let functions = interpreter.functions_of(&script, &mut slices).map_err(Refusal)?;
            let script = script.into();
            all.0.insert(name, Library { script, functions });
        }
        check_size(all.0.len(), all.encode().len()).map(|()| all)
    }

    /// [`Libraries::compile`] for the payload of `FUNCTION DUMP`.
    pub fn of_dump(payload: &[u8], now: Instant) -> Result<Self, Refusal> {
        let sources = generation_rdb::libraries::decode(payload, MAX_BYTES)
            .map_err(|_| "DUMP payload version or checksum are wrong".to_owned())?
            .ok_or_else(too_large)?;
        Self::compile(sources.iter().map(Vec::as_slice), now)
    }

    /// The payload of `FUNCTION DUMP`.
    pub fn dump(&self) -> Vec<u8> {
        generation_rdb::libraries::encode(self.sources().map(|(_, source)| source))
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name and the source of each.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.0
            .iter()
            .map(|(name, library)| (name.as_str(), library.script.source()))
    }

    /// The libraries that Redis, or else Valkey, refuses, each with the reason. Those servers hide Lua's own functions while a library
    /// loads, and only Valkey has the name `server`.
    pub fn refused_elsewhere(&self, is_valkey: bool, now: Instant) -> BTreeMap<&str, Refusal> {
        let refused = self.0.iter().filter_map(|(name, library)| {
            let checked =
                Interpreter::new(Rc::new(move || now)).check_foreign(&library.script, is_valkey, LOAD_SLICES + 1);
            Some((name.as_str(), Refusal(checked.err()?)))
        });
        refused.collect()
    }

    /// Reads a catalog.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut all = Self::default();
        while !bytes.is_empty() {
            let (name, script) = Script::library(take_string(&mut bytes)?).ok()?;
            let mut rest = take_string(&mut bytes)?;
            let mut functions = Vec::new();
            while let Some(&flags) = rest.split_off_first() {
                functions.push(Function {
                    flags,
                    name: str::from_utf8(take_string(&mut rest)?).ok()?.to_owned(),
                    description: match rest.split_off_first()? {
                        0 => None,
                        _ => Some(take_string(&mut rest)?.to_vec()),
                    },
                });
            }
            let script = script.into();
            all.0.insert(name, Library { script, functions });
        }
        Some(all)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for library in self.0.values() {
            let mut functions = Vec::new();
            for function in &library.functions {
                functions.push(function.flags);
                put_string(&mut functions, function.name.as_bytes());
                functions.push(function.description.is_some().into());
                if let Some(description) = &function.description {
                    put_string(&mut functions, description);
                }
            }
            put_string(&mut out, library.script.source());
            put_string(&mut out, &functions);
        }
        out
    }

    /// The catalog after a change.
    fn changed(mut self, change: Change) -> Result<Vec<u8>, Refusal> {
        match change {
            Change::Add(added, policy) => self.add(added, policy)?,
            Change::Delete(name) => {
                let removed = str::from_utf8(&name).ok().and_then(|name| self.0.remove(name));
                removed.ok_or_else(|| "Library not found".to_owned())?;
            }
            Change::Forget(names) => self.0.retain(|name, _| !names.contains(name)),
        }
        let catalog = self.encode();
        check_size(self.0.len(), catalog.len()).map(|()| catalog)
    }

    fn add(&mut self, mut added: Self, policy: Policy) -> Result<(), Refusal> {
        match policy {
            Policy::Append => {
                if let Some(name) = added.0.keys().find(|name| self.0.contains_key(*name)) {
                    return Err(format!("Library '{name}' already exists").into());
                }
            }
            Policy::Replace => self.0.retain(|name, _| !added.0.contains_key(name)),
            Policy::Keep => added.0.retain(|name, _| !self.0.contains_key(name)),
            Policy::Flush => self.0.clear(),
        }
        let libraries = self.0.values().chain(added.0.values());
        let mut names = BTreeSet::new();
        for Function { name, .. } in libraries.flat_map(|library| &library.functions) {
            if !names.insert(name.to_ascii_lowercase()) {
                return Err(format!("Function {name} already exists").into());
            }
        }
        self.0.append(&mut added.0);
        Ok(())
    }
}

/// How many libraries and how many functions a catalog has. Unlike [`Libraries::decode`], it reads no source.
pub fn count(mut catalog: &[u8]) -> [u64; 2] {
    let mut libraries = 0;
    let mut functions = 0;
    while let Some(mut rest) = take_string(&mut catalog).and_then(|_| take_string(&mut catalog)) {
        libraries += 1;
        while skip_function(&mut rest).is_some() {
            functions += 1;
        }
    }
    [libraries, functions]
}

fn skip_function(rest: &mut &[u8]) -> Option<()> {
    rest.split_off_first()?;
    take_string(rest)?;
    if *rest.split_off_first()? != 0 {
        take_string(rest)?;
    }
    Some(())
}

fn check_size(libraries: usize, len_bytes: usize) -> Result<(), Refusal> {
    let fits = libraries <= MAX_LIBRARIES && len_bytes <= MAX_BYTES;
    fits.then_some(()).ok_or_else(too_large)
}

fn too_large() -> Refusal {
    format!(
        "a cluster may have {MAX_LIBRARIES} libraries with {MAX_BYTES} bytes together: remove some with FUNCTION DELETE"
    )
    .into()
}

#[cfg(test)]
mod tests {
    use generation_proto::procedure::ProcedureReply;

    use super::*;
    use crate::procedure::program::as_retry;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn compile(name: &str, body: &str) -> Result<Libraries, String> {
        let source = format!("#!lua name={name}\n{body}");
        Libraries::compile([source.as_bytes()], Instant::now()).map_err(|refusal| refusal.to_string())
    }

    fn library(name: &str, function: &str) -> Libraries {
        compile(name, &format!("redis.register_function('{function}', function() end)")).unwrap()
    }

    fn ask(catalog: &mut Vec<u8>, request: &Request) -> Answer {
        let executed = execute(&request.program(), catalog, 7);
        *catalog = executed.catalog.unwrap_or_else(|| catalog.clone());
        let reply = ProcedureReply {
            applied: 1,
            refusal: None,
            results: Some(&executed.results),
        };
        let mut body = bytes::BytesMut::new();
        reply.encode(&mut body);
        Answer::decode(&body).unwrap()
    }

    #[test]
    fn a_change_is_made_as_a_whole_or_not_at_all() {
        let mut catalog = Vec::new();
        for (change, outcome) in [
            (Change::Add(library("a", "f"), Policy::Append), "a:f"),
            (
                Change::Add(library("a", "g"), Policy::Append),
                "Library 'a' already exists",
            ),
            (
                Change::Add(library("b", "F"), Policy::Replace),
                "Function F already exists",
            ),
            (Change::Add(library("a", "g"), Policy::Keep), "a:f"),
            (Change::Add(library("a", "g"), Policy::Replace), "a:g"),
            (Change::Add(library("b", "f"), Policy::Append), "a:g b:f"),
            (Change::Delete(b"c".to_vec()), "Library not found"),
            (Change::Forget(["a".to_owned(), "c".to_owned()].into()), "b:f"),
            (Change::Add(library("c", "f"), Policy::Flush), "c:f"),
            (Change::Delete(b"c".to_vec()), ""),
        ] {
            let before = catalog.clone();
            if let Answer::Refused(refusal) = ask(&mut catalog, &Request::Change(change)) {
                assert_eq!((refusal.to_string().as_str(), &catalog), (outcome, &before));
                continue;
            }
            let Answer::Current(7, all) = ask(&mut catalog, &Request::Read(None)) else {
                panic!("{outcome}");
            };
            let names = all
                .0
                .iter()
                .map(|(name, one)| format!("{name}:{}", one.functions[0].name));
            assert_eq!(names.collect::<Vec<_>>().join(" "), outcome);
        }
        assert!(matches!(ask(&mut catalog, &Request::Read(Some(7))), Answer::Done));
    }

    #[test]
    fn loading_the_same_again_is_logged_only_as_a_retry() {
        let program = Request::Change(Change::Add(library("a", "f"), Policy::Replace)).program();
        let catalog = execute(&program, &[], 0).catalog.unwrap();
        let retry = as_retry(&program).unwrap();
        let again = execute(&program, &catalog, 1);
        let retried = execute(&retry, &catalog, 1);
        assert_eq!((again.catalog, again.is_retry, retried.is_retry), (None, false, true));
        assert!(is_change(&retry) && !is_change(&Request::Read(None).program()));
        assert!((0..program.len() - catalog.len()).all(|len| execute(&program[..len], &[], 0).catalog.is_none()));
    }

    #[test]
    fn a_catalog_is_counted() {
        let body = "redis.register_function{function_name = 'g', callback = pcall, description = 'd'} \
                    redis.register_function('h', pcall)";
        let catalog = [library("a", "f").encode(), compile("b", body).unwrap().encode()].concat();
        assert_eq!([count(&[]), count(&catalog)], [[0, 0], [2, 3]]);
    }

    #[test]
    fn loading_is_bounded_and_calls_no_command() {
        for (body, reason) in [
            ("while true do end", "too long"),
            ("redis.call('ping')", "cannot call commands"),
            (
                "for n = 0, 1024 do redis.register_function('f' .. n, pcall) end",
                "1024 functions",
            ),
            (
                "for n = 1, 300 do redis.register_function{function_name = 'f' .. n, callback = pcall, \
                 description = ('x'):rep(4000)} end",
                "bytes together",
            ),
        ] {
            let error = compile("a", body).unwrap_err();
            assert!(error.contains(reason), "{body}: {error}");
        }
    }
}
