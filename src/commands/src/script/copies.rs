//! A core's copies of the scripts that its clients use, so that running a known script takes no lock.
//!
//! All copies are dropped when the node's cache drops any script. The next use then looks there again, which also tells
//! that cache which scripts are still in use.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::cache::{ScriptCache, ScriptOwner, Tenure};
use super::source::{Digest, Script};

/// The sources that a core copies, in bytes. Further scripts share their reference counts with other cores.
const COPIED_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Used {
    script: Arc<Script>,
    /// The owners for which the node's cache is known to hold it.
    holders: BTreeSet<(Tenure, ScriptOwner)>,
}

/// One core's access to a [`ScriptCache`].
#[derive(Debug)]
pub struct CoreScripts {
    cache: ScriptCache,
    /// The cache's epoch before the first of `used` was looked up.
    epoch: u64,
    used: BTreeMap<Digest, Used>,
    used_bytes: usize,
}

impl CoreScripts {
    /// Starts without copies.
    pub const fn new(cache: ScriptCache) -> Self {
        Self {
            cache,
            epoch: 0,
            used: BTreeMap::new(),
            used_bytes: 0,
        }
    }

    /// Drops the copies if they are outdated.
    #[inline]
    pub fn refresh(&mut self) {
        let epoch = self.cache.epoch();
        if epoch != self.epoch {
            (self.epoch, self.used, self.used_bytes) = (epoch, BTreeMap::new(), 0);
        }
    }

    /// The script with this SHA-1, if the node has it.
    pub fn get(&mut self, hex: &[u8]) -> Option<&Arc<Script>> {
        self.refresh();
        let used = match self.used.entry(Digest::parse(hex)?) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let mut script = self.cache.get(hex)?;
                self.used_bytes += script.source().len();
                if self.used_bytes <= COPIED_BYTES {
                    // Each copy would work this out again.
                    script.ignores_counts();
                    script = Arc::new(Script::clone(&script));
                }
                entry.insert(Used {
                    script,
                    holders: BTreeSet::new(),
                })
            }
        };
        Some(&used.script)
    }

    /// Stores a script in the node's cache, unless that is known to hold it for this owner.
    pub fn insert(&mut self, script: Script, owner: ScriptOwner, tenure: Tenure) -> Arc<Script> {
        self.refresh();
        if let Some(used) = self.used.get_mut(&script.digest)
            && !used.holders.insert((tenure, owner))
        {
            return Arc::clone(&used.script);
        }
        self.cache.insert(script, owner, tenure)
    }
}
