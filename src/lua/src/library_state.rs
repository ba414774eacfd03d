//! What the libraries keep outside Lua. It is part of a machine's context, and so knows nothing of the stack.

use std::cell::{Cell, RefCell};

use siphasher::sip::SipHasher13;

use crate::reference::Reference;

/// The settings of one instance of `cjson`, in the order of `library::json::Setting`.
pub(crate) type JsonSettings = [u32; 9];

/// The settings of a new instance.
pub(crate) const JSON_DEFAULTS: JsonSettings = [0, 2, 10, 1_000, 1_000, 14, 1, 0, 1];

/// See the module.
#[derive(Default)]
pub(crate) struct LibraryState {
    /// The writable table behind `_G`.
    pub(crate) globals: Cell<Option<Reference>>,
    pub(crate) random: Cell<Generator>,
    /// The settings of `cjson`, and of the instances that the task has made.
    pub(crate) json: RefCell<Vec<JsonSettings>>,
}

impl LibraryState {
    /// Forgets what the previous task has set.
    pub(crate) fn reset(&self, seed: u128) {
        self.random.set(Generator::new(seed));
        let mut json = self.json.borrow_mut();
        json.clear();
        json.push(JSON_DEFAULTS);
    }
}

/// The state of `math.random`.
#[derive(Clone, Copy)]
pub(crate) enum Generator {
    Keyed {
        key: u128,
        draws: u64,
    },
    /// The state of POSIX's `lrand48`.
    Seeded(u64),
}

impl Default for Generator {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Generator {
    fn new(key: u128) -> Self {
        Self::Keyed { key, draws: 0 }
    }

    /// At least 0, and below 1.
    pub(crate) fn fraction(&mut self) -> f64 {
        match self {
            Self::Keyed { key, draws } => {
                *draws += 1;
                let bits = SipHasher13::new_with_key(&key.to_le_bytes()).hash(&draws.to_le_bytes());
                (bits >> 11) as f64 / (1_u64 << 53) as f64
            }
            Self::Seeded(state) => {
                const MAX: u64 = (1 << 31) - 1;
                *state = state.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & ((1 << 48) - 1);
                ((*state >> 17) % MAX) as f64 / MAX as f64
            }
        }
    }
}
