//! The commands that only read their keys, as the nodes report them in `COMMAND`. The client has no table of commands of its own.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use crate::core::command::{FromValue as _, Value, take_words};

/// The time after which the nodes are asked again, if no answer has come.
const ASK_INTERVAL: Duration = Duration::from_secs(10);

/// The names of those commands, once a node has answered.
#[derive(Debug, Default)]
pub(crate) struct ReadCommands {
    /// In lower case, and sorted.
    names: OnceLock<Vec<Vec<u8>>>,
    asked_at: Mutex<Option<Duration>>,
}

impl ReadCommands {
    /// Whether these commands in RESP all only read their keys. `None`: the names are not known yet.
    pub(crate) fn contains_all(&self, mut commands: &[u8]) -> Option<bool> {
        let names = self.names.get()?;
        let contains = |name: &&[u8]| {
            let order = |known: &Vec<u8>| known.iter().copied().cmp(name.iter().map(u8::to_ascii_lowercase));
            names.binary_search_by(order).is_ok()
        };
        while take_words(&mut commands).is_some_and(|words| words.first().is_some_and(contains)) {
            if commands.is_empty() {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Whether the caller is to ask a node for the names.
    pub(crate) fn begin_asking(&self, now: Duration) -> bool {
        let mut asked_at = self.asked_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = asked_at.is_none_or(|at| now >= at + ASK_INTERVAL);
        if is_due {
            *asked_at = Some(now);
        }
        is_due
    }

    /// Takes the items of the reply to `COMMAND`.
    pub(crate) fn learn(&self, infos: &[Value]) {
        self.names.get_or_init(|| {
            let mut names: Vec<_> = infos.iter().filter_map(name_if_read).collect();
            names.sort_unstable();
            names
        });
    }
}

/// The name of a command that reads keys and never waits for a write.
fn name_if_read(info: &Value) -> Option<Vec<u8>> {
    let Value::Array(fields) = info else { return None };
    let [Value::Bytes(name), _, flags, first_key, ..] = &fields[..] else {
        return None;
    };
    let flags = Vec::<String>::from_value(flags)?;
    let has = |flag| flags.iter().any(|own| own == flag);
    let has_keys = usize::from_value(first_key)? > 0 || has("movablekeys");
    (has("readonly") && has_keys && !has("blocking")).then(|| name.to_ascii_lowercase())
}
