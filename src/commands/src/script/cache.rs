//! The scripts that a node knows by their SHA-1. Its cores share them, because a client may load a script on one connection and run it on
//! another, and nodes exchange them for the same reason.
//!
//! A script belongs to the identities that have loaded it. When the cache is full, the one that has the most loses one.
//! Scripts that have only come with `EVAL` go before loaded ones, unless they take less than a tenth of the cache, and
//! among them those go first that were not used again.
//!
//! Each cache counts the flushes that it knows of, and messages carry that count. A node that has missed one thus empties its cache
//! before it can hand a flushed script back to the others.
//!
//! # Message
//! Numbers are little-endian.
//! ```text
//! request  u8 verb, u64 flushes, and by verb: 0 u64 owner, and a script to store; 1 the SHA-1s of scripts to send, 40 digits each;
//!          2 nothing: a flush; 3 u64 owner, whose scripts are dropped
//! answer   only to verb 1: u64 flushes, and for each script that is known: 40 digits, u32 length, the script
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use siphasher::sip::SipHasher13;

use super::source::{Digest, Script};

/// Scripts that a node keeps. One counts for each of its owners.
const MAX_SCRIPTS: usize = 10_000;
/// The sources that a node keeps, in bytes.
pub const CACHE_BYTES: usize = 32 << 20;

/// Passing scripts keep one in so many parts of a full cache.
const PASSING_SHARE: usize = 10;

/// Scripts that one message asks for, the bytes after which an answer takes no more, and the nodes that are asked.
const MAX_REQUESTED: usize = 64;
const ANSWER_BYTES: usize = 1 << 20;
const ASKED_NODES: usize = 8;

const DIGEST_LEN: usize = 40;

const STORE: u8 = 0;
const FETCH: u8 = 1;
const FLUSH: u8 = 2;
const DROP: u8 = 3;

/// A hash of an identity, which is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScriptOwner([u8; 8]);

impl ScriptOwner {
    /// Hashes the name of an identity.
    pub fn of(identity: Option<&str>) -> Self {
        Self(
            SipHasher13::new()
                .hash(identity.unwrap_or_default().as_bytes())
                .to_le_bytes(),
        )
    }
}

/// Why a script is in the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenure {
    /// It has come with `EVAL`, whose sender has the text.
    Passing,
    /// It was loaded, or was asked for by its SHA-1.
    Loaded,
}

/// A message for the script caches of other nodes.
#[derive(Debug)]
pub struct Sharing {
    /// What each of them gives to [`ScriptCache::answer`].
    pub message: Vec<u8>,
    /// How many of them should get it.
    pub max_nodes: usize,
}

/// The scripts of a node. A handle: clones share them.
#[derive(Debug, Clone)]
pub struct ScriptCache {
    scripts: Arc<RwLock<Scripts>>,
    /// Grows whenever scripts are dropped, which outdates the [cores' copies](super::CoreScripts).
    epoch: Arc<AtomicU64>,
    max_bytes: usize,
}

#[derive(Debug, Default)]
struct Scripts {
    by_digest: BTreeMap<Digest, Known>,
    parts: BTreeMap<Holder, Part>,
    /// The sums over the parts.
    count: usize,
    bytes: usize,
    flushes: u64,
}

/// An owner of a script, with its reason.
type Holder = (Tenure, ScriptOwner);

#[derive(Debug)]
struct Known {
    script: Arc<Script>,
    holders: BTreeSet<Holder>,
    /// It was looked up since it came, or since it was last passed over.
    is_used: AtomicBool,
}

/// The scripts of one holder.
#[derive(Debug, Default)]
struct Part {
    by_age: VecDeque<Digest>,
    bytes: usize,
}

impl Scripts {
    /// Takes a holder's oldest script from it, and drops that unless it has others. `None` if the holder has no
    /// scripts.
    fn drop_oldest(&mut self, holder: Holder) -> Option<()> {
        let part = self.parts.get_mut(&holder)?;
        let digest = part.by_age.pop_front()?;
        let known = self.by_digest.get_mut(&digest)?;
        let len = known.script.source().len();
        (part.bytes, self.bytes, self.count) = (part.bytes - len, self.bytes - len, self.count - 1);
        known.holders.remove(&holder);
        if known.holders.is_empty() {
            self.by_digest.remove(&digest);
        }
        if part.by_age.is_empty() {
            self.parts.remove(&holder);
        }
        Some(())
    }

    /// Drops one script of a cache that is too large, by the count of scripts or else by their bytes. `None` if there
    /// is none.
    fn evict(&mut self, max_bytes: usize) -> Option<()> {
        let is_by_count = self.count > MAX_SCRIPTS;
        let size = |part: &Part| if is_by_count { part.by_age.len() } else { part.bytes };
        let passing = self.parts.iter().filter(|((tenure, _), _)| *tenure == Tenure::Passing);
        let kept = if is_by_count { MAX_SCRIPTS } else { max_bytes } / PASSING_SHARE;
        let tenure = if passing.map(|(_, part)| size(part)).sum::<usize>() > kept {
            Tenure::Passing
        } else {
            Tenure::Loaded
        };
        let alike = self.parts.iter_mut().filter(|((own, _), _)| *own == tenure);
        let (&holder, part) = alike.max_by_key(|(_, part)| size(part))?;
        let is_used = |digest: &&Digest| self.by_digest[*digest].is_used.swap(false, Ordering::Relaxed);
        let used = part.by_age.iter().take_while(is_used).count();
        part.by_age.rotate_left(used);
        self.drop_oldest(holder)
    }
}

impl Default for ScriptCache {
    fn default() -> Self {
        Self::within(CACHE_BYTES)
    }
}

impl ScriptCache {
    /// Handles another node's [message](Sharing), and returns the answer.
    pub fn answer(&self, message: &[u8]) -> Vec<u8> {
        let mut answer = Vec::new();
        let Some((&verb, (flushes, body))) = message
            .first()
            .zip(message.get(1..).and_then(<[u8]>::split_first_chunk))
        else {
            return answer;
        };
        let flushes = u64::from_le_bytes(*flushes);
        // The sender of a flush may have restarted, and know of fewer.
        self.catch_up(if verb == FLUSH {
            flushes.max(self.flushes() + 1)
        } else {
            flushes
        });
        match (verb, body.split_first_chunk()) {
            (STORE, Some((owner, source))) => self.adopt(source, ScriptOwner(*owner)),
            (DROP, Some((owner, _))) => self.drop_part(ScriptOwner(*owner)),
            (FETCH, _) => {
                answer.extend(self.flushes().to_le_bytes());
                let digests = body.chunks(DIGEST_LEN).take(MAX_REQUESTED);
                for script in digests.filter_map(|hex| self.get(hex)) {
                    if answer.len() < ANSWER_BYTES {
                        answer.extend_from_slice(script.digest.as_bytes());
                        answer.extend((script.source().len() as u32).to_le_bytes());
                        answer.extend_from_slice(script.source());
                    }
                }
            }
            _ => {}
        }
        answer
    }

    /// The message that makes other nodes store a script.
    pub fn announce(&self, source: &[u8], owner: ScriptOwner) -> Sharing {
        Self::sharing(STORE, self.flushes(), &[&owner.0, source].concat())
    }

    /// The message that makes other nodes [drop an owner's part](Self::drop_part).
    pub fn announce_drop(&self, owner: ScriptOwner) -> Sharing {
        Self::sharing(DROP, self.flushes(), &owner.0)
    }

    /// The message that makes other nodes flush their scripts. Once it is sent, this cache must [catch up](Self::catch_up) with the count.
    pub fn announce_flush(&self) -> (Sharing, u64) {
        let flushes = self.flushes() + 1;
        (Self::sharing(FLUSH, flushes, &[]), flushes)
    }

    /// Empties the cache, unless it knows of so many flushes.
    pub fn catch_up(&self, flushes: u64) {
        if flushes > self.flushes() {
            self.empty(flushes);
        }
    }

    pub(crate) fn within(max_bytes: usize) -> Self {
        Self {
            scripts: Arc::default(),
            epoch: Arc::default(),
            max_bytes,
        }
    }

    /// The message that asks for those of some scripts that are not here, if any are.
    pub fn request_missing<'a>(&self, named: impl Iterator<Item = &'a [u8]>) -> Option<Sharing> {
        let missing = named.filter(|hex| hex.len() == DIGEST_LEN && self.get(hex).is_none());
        let digests: Vec<u8> = missing.take(MAX_REQUESTED).flatten().copied().collect();
        (!digests.is_empty()).then(|| Self::sharing(FETCH, self.flushes(), &digests))
    }

    /// Stores the scripts of another node's answer for the owner that has asked.
    pub fn learn(&self, answer: &[u8], owner: ScriptOwner) {
        let Some((flushes, mut answer)) = answer.split_first_chunk() else {
            return;
        };
        self.catch_up(u64::from_le_bytes(*flushes));
        if u64::from_le_bytes(*flushes) < self.flushes() {
            return;
        }
        while let Some((digest, rest)) = answer.split_at_checked(DIGEST_LEN)
            && let Some((len, rest)) = rest.split_first_chunk()
            && let Some((source, rest)) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)
        {
            if self.get(digest).is_none() {
                self.adopt(source, owner);
            }
            answer = rest;
        }
    }

    /// How many scripts it has, and the bytes that they count for.
    pub fn size(&self) -> (usize, usize) {
        let scripts = self.scripts.read().unwrap_or_else(PoisonError::into_inner);
        (scripts.by_digest.len(), scripts.bytes)
    }

    /// The script with this SHA-1, which counts as used.
    pub fn get(&self, hex: &[u8]) -> Option<Arc<Script>> {
        let scripts = self.scripts.read().unwrap_or_else(PoisonError::into_inner);
        let known = scripts.by_digest.get(&Digest::parse(hex)?)?;
        known.is_used.store(true, Ordering::Relaxed);
        Some(Arc::clone(&known.script))
    }

    /// Stores a script for an owner, and evicts others if the cache is full.
    pub fn insert(&self, script: Script, owner: ScriptOwner, tenure: Tenure) -> Arc<Script> {
        let holder = (tenure, owner);
        let is_held =
            |known: &&Known| known.holders.contains(&holder) || known.holders.contains(&(Tenure::Loaded, owner));
        let scripts = self.scripts.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = scripts.by_digest.get(&script.digest).filter(is_held) {
            return Arc::clone(&known.script);
        }
        drop(scripts);
        let scripts = &mut *self.scripts.write().unwrap_or_else(PoisonError::into_inner);
        let known = scripts.by_digest.entry(script.digest).or_insert_with(|| Known {
            script: Arc::new(script),
            holders: BTreeSet::new(),
            is_used: AtomicBool::new(false),
        });
        let script = Arc::clone(&known.script);
        if known.holders.insert(holder) {
            let part = scripts.parts.entry(holder).or_default();
            let len = script.source().len();
            part.by_age.push_back(script.digest);
            (part.bytes, scripts.bytes, scripts.count) = (part.bytes + len, scripts.bytes + len, scripts.count + 1);
        }
        while (scripts.count > MAX_SCRIPTS || scripts.bytes > self.max_bytes) && scripts.evict(self.max_bytes).is_some()
        {
            self.epoch.fetch_add(1, Ordering::Release);
        }
        script
    }

    /// Drops the scripts of this node that belong to nobody but `owner`.
    pub fn drop_part(&self, owner: ScriptOwner) {
        let mut scripts = self.scripts.write().unwrap_or_else(PoisonError::into_inner);
        self.epoch.fetch_add(1, Ordering::Release);
        for tenure in [Tenure::Passing, Tenure::Loaded] {
            while scripts.drop_oldest((tenure, owner)).is_some() {}
        }
    }

    /// Empties this node's cache alone.
    pub fn clear(&self) {
        self.empty(0);
    }

    fn empty(&self, flushes: u64) {
        let mut scripts = self.scripts.write().unwrap_or_else(PoisonError::into_inner);
        let old = std::mem::take(&mut *scripts);
        scripts.flushes = old.flushes.max(flushes);
        self.epoch.fetch_add(1, Ordering::Release);
        // The scripts are freed after the lock is released.
        drop(scripts);
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    fn flushes(&self) -> u64 {
        self.scripts.read().unwrap_or_else(PoisonError::into_inner).flushes
    }

    fn sharing(verb: u8, flushes: u64, body: &[u8]) -> Sharing {
        Sharing {
            message: [&[verb][..], &flushes.to_le_bytes(), body].concat(),
            max_nodes: if verb == FETCH { ASKED_NODES } else { usize::MAX },
        }
    }

    /// Stores a script that another node has compiled.
    fn adopt(&self, source: &[u8], owner: ScriptOwner) {
        if let Ok(script) = Script::new(source) {
            self.insert(script, owner, Tenure::Loaded);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANYONE: ScriptOwner = ScriptOwner([0; 8]);

    #[test]
    fn an_owner_loses_and_drops_only_its_own_scripts_on_every_node() {
        let near = ScriptCache::within(1_000);
        let far = ScriptCache::within(1_000);
        let [greedy, other] = ["token/a", "token/b"].map(|name| ScriptOwner::of(Some(name)));
        let load = |source: &str, owner| {
            far.answer(&near.announce(source.as_bytes(), owner).message);
            near.insert(Script::new(source.as_bytes()).unwrap(), owner, Tenure::Loaded)
                .digest
        };
        let own = load("return 'own'", other);
        let many: Vec<_> = (0..500)
            .map(|number| load(&format!("return {number}"), greedy))
            .collect();
        let both = load("return 499", other);
        let known = |digest: Digest| [&near, &far].map(|cache| cache.get(digest.as_bytes()).is_some());
        assert_eq!([own, many[0], many[498]].map(known), [[true; 2], [false; 2], [true; 2]]);
        near.drop_part(greedy);
        far.answer(&near.announce_drop(greedy).message);
        assert_eq!([own, both, many[498]].map(known), [[true; 2], [true; 2], [false; 2]]);
    }

    #[test]
    fn scripts_that_run_once_push_out_neither_a_loaded_one_nor_one_in_use() {
        let cache = ScriptCache::within(1_000);
        let add = |source: &str, owner, tenure| {
            let script = Script::new(source.as_bytes()).unwrap();
            cache.insert(script, ScriptOwner::of(Some(owner)), tenure).digest
        };
        let is_known = |digest: Digest| cache.get(digest.as_bytes()).is_some();
        add("return 'first sent'", "a", Tenure::Passing);
        let mut loaded = vec![add("return 'first sent'", "a", Tenure::Loaded)];
        loaded.extend((0..50).map(|number| add(&format!("return -{number}"), "a", Tenure::Loaded)));
        let used = add("return 'used'", "a", Tenure::Passing);
        let once = add("return 'once'", "a", Tenure::Passing);
        for number in 0..1_000 {
            add(&format!("return {number}"), ["a", "b"][number % 2], Tenure::Passing);
            assert!(is_known(used));
        }
        assert!(loaded.into_iter().all(is_known) && !is_known(once));
    }

    fn fetch(asker: &ScriptCache, from: &ScriptCache, digest: Digest) -> bool {
        let request = asker.request_missing([digest.as_bytes()].into_iter()).unwrap();
        asker.learn(&from.answer(&request.message), ANYONE);
        asker.get(digest.as_bytes()).is_some()
    }

    #[test]
    fn a_node_that_missed_a_flush_hands_no_script_back() {
        let [first, stalled, restarted] = [(); 3].map(|()| ScriptCache::default());
        let old = stalled
            .insert(Script::new(b"return 1").unwrap(), ANYONE, Tenure::Loaded)
            .digest;
        assert!(fetch(&first, &stalled, old));
        first.catch_up(first.announce_flush().1);
        assert!(!fetch(&first, &stalled, old));
        assert!(stalled.get(old.as_bytes()).is_none());

        let new = first
            .insert(Script::new(b"return 2").unwrap(), ANYONE, Tenure::Loaded)
            .digest;
        assert!(fetch(&restarted, &first, new) && fetch(&stalled, &restarted, new));
    }

    #[test]
    fn a_flush_counts_whatever_its_sender_knows() {
        let [old, restarted] = [(); 2].map(|()| ScriptCache::default());
        old.catch_up(5);
        let digest = old
            .insert(Script::new(b"return 1").unwrap(), ANYONE, Tenure::Loaded)
            .digest;
        old.answer(&restarted.announce_flush().0.message);
        assert!(old.get(digest.as_bytes()).is_none());
    }

    #[test]
    fn a_core_uses_its_copy_until_the_node_drops_a_script() {
        let cache = ScriptCache::within(12);
        let owner = ScriptOwner::of(None);
        let mut core = crate::script::CoreScripts::new(cache.clone());
        let script = || Script::new(b"return 1").unwrap();
        let digest = script().digest;
        let drops: [&dyn Fn(); 3] = [&|| cache.clear(), &|| cache.drop_part(owner), &|| {
            cache.adopt(b"return 2", owner);
            cache.adopt(b"return 3", owner);
        }];
        for drop_script in drops {
            core.insert(script(), owner, Tenure::Loaded);
            let copy = Arc::clone(core.get(digest.as_bytes()).unwrap());
            assert!(!Arc::ptr_eq(&copy, &cache.get(digest.as_bytes()).unwrap()));
            core.insert(script(), owner, Tenure::Passing);

            // A lookup in the node's cache would find nothing meanwhile.
            let hidden = std::mem::take(&mut *cache.scripts.write().unwrap());
            assert!(core.get(digest.as_bytes()).is_some());
            assert!(Arc::ptr_eq(&copy, &core.insert(script(), owner, Tenure::Passing)));
            assert_eq!(cache.size(), (0, 0));
            *cache.scripts.write().unwrap() = hidden;

            drop_script();
            assert!(core.get(digest.as_bytes()).is_none());
        }
    }
}
