//! Where commands have their keys, as the nodes report it in `COMMAND INFO`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::core::command::{FromValue as _, Value};

/// Where a command that can be part of a block has its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// Every `step`th word from `first` to `last`, which counts from the end if it is negative.
    At { first: usize, last: isize, step: usize },
    /// That depends on its arguments, so `COMMAND GETKEYS` has to be asked.
    Movable,
    /// It has none, or in a block it would not do the same: it may wait, or it publishes.
    Alone,
}

impl Keys {
    fn of(info: &Value) -> Option<Self> {
        let Value::Array(fields) = info else { return None };
        let [_, _, flags, first, last, step, ..] = &fields[..] else {
            return None;
        };
        let flags = Vec::<String>::from_value(flags)?;
        let has = |flag| flags.iter().any(|own| own == flag);
        let first = usize::from_value(first)?;
        let last = isize::from_value(last)?;
        let step = usize::from_value(step)?;
        Some(if has("blocking") || has("no_multi") || has("pubsub") {
            Self::Alone
        } else if has("movablekeys") {
            Self::Movable
        } else if first > 0 && step > 0 {
            Self::At { first, last, step }
        } else {
            Self::Alone
        })
    }
}

/// The commands that the client has asked about, by their names in lower case. Only those that a node knows are kept.
#[derive(Debug, Default)]
pub(crate) struct CommandKeys(Mutex<BTreeMap<Vec<u8>, Keys>>);

impl CommandKeys {
    pub(crate) fn get(&self, name: &[u8]) -> Option<Keys> {
        self.lock().get(&name.to_ascii_lowercase()).copied()
    }

    /// Takes a command's part of the reply to `COMMAND INFO`.
    pub(crate) fn learn(&self, name: &[u8], info: &Value) {
        if let Some(keys) = Keys::of(info) {
            self.lock().insert(name.to_ascii_lowercase(), keys);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Keys>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
