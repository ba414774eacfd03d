//! A primary's `FUNCTION` commands. Each can be repeated. The cluster may have libraries of other applications, so a
//! flush deletes only those that this import has stored.

use std::collections::BTreeSet;
use std::time::Instant;

use generation_commands::libraries::{Change, Libraries, Policy, Refusal};

use super::rewrite::is_any;

/// What one command does to the libraries.
#[derive(Debug, Default)]
pub(super) struct Edit {
    /// It first deletes all.
    is_flush: bool,
    deleted: Option<String>,
    added: Libraries,
}

impl Edit {
    /// Reads the words after `FUNCTION`.
    pub(super) fn new(words: &[&[u8]]) -> Result<Self, Refusal> {
        let mut edit = Self::default();
        match words {
            [verb, .., source] if is_any(verb, &["load"]) => {
                edit.added = Libraries::compile([*source], Instant::now())?;
            }
            [verb, payload, policy @ ..] if is_any(verb, &["restore"]) => {
                edit.added = Libraries::of_dump(payload, Instant::now())?;
                edit.is_flush = policy.iter().any(|word| is_any(word, &["flush"]));
            }
            [verb, name] if is_any(verb, &["delete"]) => {
                edit.deleted = Some(String::from_utf8_lossy(name).into_owned());
            }
            [verb, ..] => edit.is_flush = is_any(verb, &["flush"]),
            [] => {}
        }
        Ok(edit)
    }

    /// The changes that make it. `stored` has the names of this import's libraries, before and afterwards.
    pub(super) fn changes(&self, stored: &mut BTreeSet<String>) -> Vec<Change> {
        let added = names(&self.added);
        let is_deleted =
            |name: &&String| (self.is_flush || self.deleted.as_ref() == Some(name)) && !added.contains(*name);
        let deleted: BTreeSet<String> = stored.iter().filter(is_deleted).cloned().collect();
        stored.retain(|name| !deleted.contains(name));
        stored.extend(added);
        let deletion = (!deleted.is_empty()).then_some(Change::Forget(deleted));
        let addition = (!self.added.is_empty()).then(|| Change::Add(self.added.clone(), Policy::Replace));
        deletion.into_iter().chain(addition).collect()
    }
}

pub(super) fn names(libraries: &Libraries) -> BTreeSet<String> {
    libraries.sources().map(|(name, _)| name.to_owned()).collect()
}
