//! The keys of the probes in one slot, and the acknowledged writes that have yet to be read back.
//!
//! # Invariants
//! - Every acknowledged write is read back once, after at least [`RECENT`] later ones or at the end of the run.
//! - A key is written again only after that, so the probes take bounded memory and hide no lost write.
//! - A sample of writes from the whole run is read back only at its end, so that a loss of old data shows too.
//! - The key of a write in doubt is never used again, because that write may still be applied.

use std::collections::VecDeque;

/// The newest acknowledged writes, which are not read back yet. A shard has two ledgers, and so twice as many.
const RECENT: usize = 128;
/// Writes that are read back together during a run.
const BATCH: usize = 32;
/// The most writes in the sample.
const SAMPLE: usize = 32;

/// One write of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Write {
    /// The number of its key.
    pub(super) key: u64,
    /// Its position among the slot's writes, which makes its value unique.
    pub(super) number: u64,
}

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ledger {
    /// The start of every key.
    prefix: String,
    sent: u64,
    /// The number of keys that have been used, and those that may be written again.
    keys: u64,
    free: Vec<u64>,
    /// Oldest first.
    recent: VecDeque<Write>,
    /// The writes whose numbers are multiples of 2 to the power of `thinned`.
    sample: Vec<Write>,
    thinned: u32,
    lost: u64,
}

impl Ledger {
    pub(super) fn new(prefix: String) -> Self {
        Self {
            prefix,
            ..Self::default()
        }
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(super) fn key(&self, write: Write) -> String {
        format!("{}{}", self.prefix, write.key)
    }

    pub(super) fn value(&self, write: Write) -> String {
        format!("{}{}", self.prefix, write.number)
    }

    /// Chooses the key of the next write.
    pub(super) fn next_write(&mut self) -> Write {
        let key = self.free.pop().unwrap_or_else(|| {
            self.keys += 1;
            self.keys - 1
        });
        self.sent += 1;
        Write {
            key,
            number: self.sent - 1,
        }
    }

    pub(super) fn acknowledged(&mut self, write: Write) {
        if write.number.trailing_zeros() < self.thinned {
            self.recent.push_back(write);
            return;
        }
        self.sample.push(write);
        if self.sample.len() > SAMPLE {
            self.thinned += 1;
            let dropped = self
                .sample
                .extract_if(.., |write| write.number.trailing_zeros() < self.thinned);
            self.recent.extend(dropped);
        }
    }

    /// Frees the key of a write that is known not to have been executed.
    pub(super) fn not_executed(&mut self, write: Write) {
        self.free.push(write.key);
    }

    /// Takes the writes that are due to be read back. Each must be passed to [`Self::read_back`] or [`Self::unread`].
    pub(super) fn take_due(&mut self) -> Option<Vec<Write>> {
        (self.recent.len() >= RECENT + BATCH).then(|| self.recent.drain(..BATCH).collect())
    }

    /// Takes all writes that have not been read back, at the end of the run.
    pub(super) fn take_all(&mut self) -> Vec<Write> {
        self.recent.drain(..).chain(self.sample.drain(..)).collect()
    }

    /// Records what a write's key holds, and frees the key.
    pub(super) fn read_back(&mut self, write: Write, found: Option<&[u8]>) {
        self.lost += u64::from(found != Some(self.value(write).as_bytes()));
        self.free.push(write.key);
    }

    /// Takes back a write whose key could not be read.
    pub(super) fn unread(&mut self, write: Write) {
        self.recent.push_front(write);
    }

    /// The acknowledged writes that were missing when they were read back.
    pub(super) const fn lost(&self) -> u64 {
        self.lost
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    const WRITES: u64 = 20_000;

    /// Runs probes against a map, which `fault` may change before each write. Returns the lost writes and the map's size.
    fn probe(mut fault: impl FnMut(u64, &mut HashMap<String, String>)) -> (u64, usize) {
        let mut ledger = Ledger::new("p-".to_owned());
        let mut store = HashMap::<String, String>::new();
        let read = |ledger: &mut Ledger, store: &HashMap<String, String>, write| {
            ledger.read_back(write, store.get(&ledger.key(write)).map(String::as_bytes));
        };
        for number in 0..WRITES {
            fault(number, &mut store);
            let write = ledger.next_write();
            if number % 10 == 3 {
                ledger.not_executed(write);
                continue;
            }
            store.insert(ledger.key(write), ledger.value(write));
            ledger.acknowledged(write);
            for write in ledger.take_due().into_iter().flatten() {
                if (write.number + number) % 7 == 0 {
                    ledger.unread(write);
                } else {
                    read(&mut ledger, &store, write);
                }
            }
        }
        for write in ledger.take_all() {
            read(&mut ledger, &store, write);
        }
        (ledger.lost(), store.len())
    }

    #[test]
    fn a_long_run_uses_few_keys_and_loses_nothing() {
        let (lost, keys) = probe(|_, _| ());
        assert!(
            lost == 0 && keys <= RECENT + BATCH + 2 * SAMPLE,
            "{lost} lost, {keys} keys"
        );
    }

    #[test]
    fn one_write_that_is_rolled_back_is_found_although_its_key_is_used_again() {
        let mut earlier = HashMap::new();
        let (lost, _) = probe(|number, store| match number {
            5_000 => earlier.clone_from(store),
            5_001 => store.clone_from(&earlier),
            _ => {}
        });
        assert_eq!(lost, 1);
    }

    #[test]
    fn a_loss_of_only_old_writes_is_found() {
        let (lost, _) = probe(|number, store| {
            if number == WRITES - 1_000 {
                store.retain(|_, value| value["p-".len()..].parse::<u64>().unwrap() > WRITES / 2);
            }
        });
        assert!(lost >= SAMPLE as u64 / 8, "{lost}");
    }
}
