//! Counts distinct elements approximately, in the strings that Redis uses for that, so that they move between the two.
//!
//! ```text
//! string  "HYLL", u8 0 (dense) or 1 (sparse), 3 unused bytes, u64 cached count whose top bit says that it is stale, 16,384 registers
//! dense   6 bits for each register, from the lowest bit of the first byte on
//! sparse  runs: 00LLLLLL is L + 1 zeros, 01LLLLLL LLLLLLLL the same, 1VVVVVLL is L + 1 registers of V + 1
//! ```
//!
//! `PFCOUNT` is a read here: it uses a cached count, and stores none.

use std::collections::BTreeMap;

use super::{Call, Outcome, count, reply};
use crate::value::{Error, Value};

/// The bits of a hash that choose a register, and the others.
const INDEX_BITS: u32 = 14;
const RANK_BITS: usize = 50;
const REGISTERS: usize = 1 << INDEX_BITS;

const HEAD_LEN: usize = 16;
const ENCODING_AT: usize = 4;
const DENSE_LEN: usize = HEAD_LEN + REGISTERS * 6 / 8;

/// The head of a sparse string whose count is stale.
const HEAD: [u8; HEAD_LEN] = *b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80";

/// The longest sparse string, as by default in Redis, and the highest register that one can hold.
const SPARSE_LEN: usize = 3_000;
const SPARSE_MAX: u8 = 32;

/// What a pass over all registers and the hash of an element count as, in Lua instructions.
const PASS_WORK: usize = 1_000;
const ELEMENT_WORK: usize = 4;

/// The most elements that are added to a sparse string without unpacking it. Each takes a pass over its runs.
const FEW_ELEMENTS: usize = 16;

/// The most elements that are added to a dense string without unpacking it.
const MANY_ELEMENTS: usize = 512;

/// The one run of an empty sparse string.
const ALL_ZEROS: [u8; 2] = [0x7f, 0xff];

const INVALID: Error = Error::new("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPTED: Error = Error::new("INVALIDOBJ Corrupted HLL object detected");

/// The head and the length of a key's string, which must be valid.
fn head(call: &Call<'_>, key: usize) -> Result<Option<([u8; HEAD_LEN], usize)>, Error> {
    let Some(len) = call.string_len(key)? else {
        return Ok(None);
    };
    let head = call.read(key, 0..HEAD_LEN).first_chunk().copied();
    head.filter(|head| has_head(head, len))
        .map(|head| Some((head, len)))
        .ok_or(INVALID)
}

/// Whether a string of this length begins as it should.
const fn has_head(start: &[u8], len: usize) -> bool {
    match start {
        [b'H', b'Y', b'L', b'L', 0, ..] => len == DENSE_LEN,
        [b'H', b'Y', b'L', b'L', 1, ..] => len >= HEAD_LEN,
        _ => false,
    }
}

/// Whether two strings are the same `HyperLogLog`. The same commands can leave different bytes on two servers.
pub fn is_same_hyperloglog(left: &[u8], right: &[u8]) -> bool {
    let registers = |string: &[u8]| {
        let mut sketch = has_head(string, string.len()).then(Sketch::empty)?;
        sketch.merge(string).map(|()| sketch.registers)
    };
    registers(left).is_some_and(|left| registers(right) == Some(left))
}

const fn is_dense(string: &[u8]) -> bool {
    string[ENCODING_AT] == 0
}

/// Where the three bytes of a dense register and its three neighbours start, and its shift in them.
const fn place_of(index: usize) -> (usize, usize) {
    (HEAD_LEN + index / 4 * 3, index % 4 * 6)
}

fn group_at(string: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([string[at], string[at + 1], string[at + 2], 0])
}

/// The registers of a dense string, in fours.
fn unpacked(string: &[u8]) -> impl Iterator<Item = [u8; 4]> {
    let (groups, _) = string[HEAD_LEN..].as_chunks();
    groups.iter().map(|&[low, middle, high]| {
        let group = u32::from_le_bytes([low, middle, high, 0]);
        [group, group >> 6, group >> 12, group >> 18].map(|bits| bits as u8 & 0x3f)
    })
}

/// Adjacent registers of one value.
#[derive(Clone, Copy)]
struct Run {
    value: u8,
    len: usize,
}

impl Run {
    /// Takes the first run of a sparse string's registers.
    #[inline]
    fn take(rest: &mut &[u8]) -> Option<Self> {
        let first = *rest.split_off_first()?;
        let (value, more) = match first >> 6 {
            0 => (0, first.into()),
            1 => (0, u16::from_be_bytes([first & 0x3f, *rest.split_off_first()?])),
            _ => ((first >> 2 & 0x1f) + 1, (first & 3).into()),
        };
        let len = usize::from(more) + 1;
        Some(Self { value, len })
    }

    fn put(self, out: &mut Vec<u8>) {
        match (self.value, self.len) {
            (_, 0) => {}
            (0, len @ ..=64) => out.push(len as u8 - 1),
            (0, len) => out.extend((0x4000 | (len as u16 - 1)).to_be_bytes()),
            (value, len) => out.extend(
                (0..len)
                    .rev()
                    .step_by(4)
                    .map(|more| 0x80 | (value - 1) << 2 | more.min(3) as u8),
            ),
        }
    }
}

/// Raises a register of a sparse string. Returns whether it was lower, or `None` if the string cannot hold the rank.
fn raise_sparse(string: &mut Vec<u8>, mut index: usize, rank: u8) -> Option<bool> {
    let mut rest = &string[HEAD_LEN..];
    let mut before = Run { value: 0, len: 0 };
    let mut from_before = rest.len();
    let Run { value, len } = loop {
        let from_run = rest.len();
        let run = Run::take(&mut rest)?;
        if index < run.len {
            break run;
        }
        (before, from_before, index) = (run, from_run, index - run.len);
    };
    if value >= rank || rank > SPARSE_MAX {
        return (value >= rank).then_some(false);
    }
    // Its neighbours are encoded again, because they may join it.
    let parts = [(value, index), (rank, 1), (value, len - index - 1)].map(|(value, len)| Run { value, len });
    let mut open = before;
    let mut encoded = Vec::new();
    for run in parts.into_iter().chain(Run::take(&mut rest)).filter(|run| run.len > 0) {
        if run.value == open.value && run.value > 0 {
            open.len += run.len;
        } else {
            std::mem::replace(&mut open, run).put(&mut encoded);
        }
    }
    open.put(&mut encoded);
    let replaced = string.len() - from_before..string.len() - rest.len();
    string.splice(replaced, encoded);
    Some(true)
}

/// How many registers have each value.
struct Histogram([u32; 64]);

impl Histogram {
    fn of_registers(registers: &[u8]) -> Self {
        let mut counts = [0; 64];
        for register in registers {
            counts[usize::from(register & 0x3f)] += 1;
        }
        Self(counts)
    }

    /// Counts a string's registers without unpacking it. `None` if it is corrupted.
    fn of_string(string: &[u8]) -> Option<Self> {
        let mut counts = [0; 64];
        if is_dense(string) {
            for four in unpacked(string) {
                for register in four {
                    counts[usize::from(register)] += 1;
                }
            }
            return Some(Self(counts));
        }
        let mut rest = &string[HEAD_LEN..];
        let mut left = REGISTERS;
        while !rest.is_empty() {
            let run = Run::take(&mut rest)?;
            left = left.checked_sub(run.len)?;
            counts[usize::from(run.value)] += run.len as u32;
        }
        (left == 0).then_some(Self(counts))
    }

    /// The estimator of Ertl, "New cardinality estimation algorithms for `HyperLogLog` sketches" (2017), algorithm 6.
    #[expect(clippy::cast_sign_loss, reason = "an estimate is not negative")]
    fn estimate(&self) -> u64 {
        let counts = self.0.map(f64::from);
        let all = REGISTERS as f64;
        let full = all * tau(1.0 - counts[RANK_BITS + 1] / all);
        let sum = counts[1..=RANK_BITS]
            .iter()
            .rev()
            .fold(full, |sum, count| (sum + count) * 0.5);
        (0.5 / std::f64::consts::LN_2 * all * all / (sum + all * sigma(counts[0] / all))).round() as u64
    }
}

/// `MurmurHash64A` (Austin Appleby) with Redis's seed.
fn hash(bytes: &[u8]) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |bits: u64| (bits ^ bits >> 47).wrapping_mul(FACTOR);
    let (words, rest) = bytes.as_chunks();
    let mut hash = 0xadc8_3b19 ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    for word in words {
        hash = (hash ^ mix(u64::from_le_bytes(*word).wrapping_mul(FACTOR))).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let tail = rest.iter().rev().fold(0, |tail, byte| tail << 8 | u64::from(*byte));
        hash = (hash ^ tail).wrapping_mul(FACTOR);
    }
    hash = mix(hash);
    hash ^ hash >> 47
}

/// An element's register, and the least that it must hold.
fn observe(call: &Call<'_>, element: &[u8]) -> (usize, u8) {
    call.spend(ELEMENT_WORK);
    call.spend_bytes(element.len());
    let hash = hash(element);
    let zeros = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros();
    (hash as usize % REGISTERS, zeros as u8 + 1)
}

/// The union of some strings.
struct Sketch {
    registers: Vec<u8>,
    has_dense_source: bool,
}

impl Sketch {
    fn empty() -> Self {
        Self {
            registers: vec![0; REGISTERS],
            has_dense_source: false,
        }
    }

    /// The union of the first `keys` keys.
    fn of(call: &mut Call<'_>, keys: usize) -> Result<Self, Error> {
        let mut sketch = Self::empty();
        for key in 0..keys {
            call.open(key)?;
            if let Some((_, len)) = head(call, key)? {
                call.spend(PASS_WORK);
                call.check_copy(len)?;
                sketch.merge(&call.read(key, 0..len)).ok_or(CORRUPTED)?;
            }
        }
        Ok(sketch)
    }

    fn merge(&mut self, string: &[u8]) -> Option<()> {
        if is_dense(string) {
            self.has_dense_source = true;
            for (own, four) in self.registers.as_chunks_mut::<4>().0.iter_mut().zip(unpacked(string)) {
                *own = std::array::from_fn(|place| own[place].max(four[place]));
            }
            return Some(());
        }
        let mut rest = &string[HEAD_LEN..];
        let mut registers = &mut self.registers[..];
        while !rest.is_empty() {
            let Run { value, len } = Run::take(&mut rest)?;
            let run = registers.split_off_mut(..len)?;
            for register in run.iter_mut().take_while(|_| value > 0) {
                *register = value.max(*register);
            }
        }
        registers.is_empty().then_some(())
    }

    /// The sparse string, in which each of the first `single` registers is a run of its own.
    fn sparse(&self, single: usize) -> Vec<u8> {
        let mut out = HEAD.to_vec();
        let (first, rest) = self.registers.split_at(single);
        for run in first.chunks(1).chain(rest.chunk_by(|register, next| register == next)) {
            let value = run[0];
            let len = run.len();
            Run { value, len }.put(&mut out);
        }
        out
    }

    fn dense(&self) -> Vec<u8> {
        let mut out = HEAD.to_vec();
        out[ENCODING_AT] = 0;
        for four in self.registers.chunks(4) {
            let group = four
                .iter()
                .rev()
                .fold(0, |group, register| group << 6 | u32::from(*register));
            out.extend_from_slice(&group.to_le_bytes()[..3]);
        }
        out
    }

    /// Stores it in the first key. A write keeps the key's expiry only if it does not shorten the string, so runs are split to keep its length.
    fn store(&self, call: &mut Call<'_>) -> Result<(), Error> {
        let old_len = head(call, 0)?.map_or(0, |(_, len)| len);
        let may_be_sparse = !self.has_dense_source && self.registers.iter().all(|register| *register <= SPARSE_MAX);
        let mut new = may_be_sparse.then(|| self.sparse(0));
        let mut single = 0;
        while let Some(lacking @ 1..) = new.as_ref().map(|new| old_len.saturating_sub(new.len()))
            && single < REGISTERS
        {
            call.proceed(PASS_WORK);
            single = REGISTERS.min(2 * single + lacking);
            new = Some(self.sparse(single));
        }
        let new = new
            .filter(|new| new.len() <= SPARSE_LEN || old_len > DENSE_LEN)
            .unwrap_or_else(|| self.dense());
        call.check_len(new.len())?;
        call.spend(PASS_WORK);
        call.edit(|keys| keys.write(0, (new.len() >= old_len).then_some(0), &new))
    }
}

/// Adds terms until the sum stays the same.
#[expect(clippy::float_cmp, reason = "the series ends at the precision of its sum")]
fn converge(mut sum: f64, mut term: impl FnMut() -> f64) -> f64 {
    loop {
        let next = sum + term();
        if next == sum {
            return sum;
        }
        sum = next;
    }
}

fn sigma(mut share: f64) -> f64 {
    if share >= 1.0 {
        return f64::INFINITY;
    }
    let mut weight = 0.5;
    converge(share, || {
        (share, weight) = (share * share, 2.0 * weight);
        share * weight
    })
}

fn tau(mut share: f64) -> f64 {
    if share <= 0.0 || share >= 1.0 {
        return 0.0;
    }
    let mut weight = 1.0;
    let sum = converge(1.0 - share, || {
        (share, weight) = (share.sqrt(), 0.5 * weight);
        -(1.0 - share) * (1.0 - share) * weight
    });
    sum / 3.0
}

/// Adds the elements to a dense string, with one write from the first register that changes to the last.
fn add_to_dense(call: &mut Call<'_>, head: [u8; HEAD_LEN]) -> Outcome {
    let mut raised = BTreeMap::new();
    for element in call.args.from(2) {
        call.pace()?;
        let (index, rank) = observe(call, element);
        let (at, shift) = place_of(index);
        let group = raised
            .get(&at)
            .copied()
            .unwrap_or_else(|| group_at(&call.read(0, at..at + 3), 0));
        if group >> shift & 0x3f < rank.into() {
            raised.insert(at, group & !(0x3f << shift) | u32::from(rank) << shift);
        }
    }
    let Some((&first, &last)) = raised.keys().next().zip(raised.keys().next_back()) else {
        return count(0);
    };
    let mut bytes = call.read(0, first..last + 3).into_owned();
    for (at, group) in raised {
        bytes[at - first..][..3].copy_from_slice(&group.to_le_bytes()[..3]);
    }
    call.spend_bytes(DENSE_LEN);
    call.edit(|keys| keys.write(0, Some(first as u32), &bytes))?;
    let stale = head[HEAD_LEN - 1] | HEAD[HEAD_LEN - 1];
    if stale != head[HEAD_LEN - 1] {
        call.edit(|keys| keys.write(0, Some(HEAD_LEN as u32 - 1), &[stale]))?;
    }
    count(1)
}

/// Adds the elements to a sparse string. Returns whether it has changed, or `None` if it has to be [stored](Sketch::store) anew.
fn add_to_sparse(call: &Call<'_>, string: &mut Vec<u8>) -> Option<bool> {
    let old_len = string.len();
    let mut has_changed = false;
    for element in call.args.from(2) {
        let (index, rank) = observe(call, element);
        call.spend_bytes(string.len());
        has_changed |= raise_sparse(string, index, rank)?;
    }
    string[..HEAD_LEN].copy_from_slice(&HEAD);
    (old_len..=SPARSE_LEN).contains(&string.len()).then_some(has_changed)
}

/// `PFADD`.
pub fn add(call: &mut Call<'_>) -> Outcome {
    let old = head(call, 0)?;
    let sparse = match old {
        Some((head, _)) if is_dense(&head) && call.args.len() <= 2 + MANY_ELEMENTS => return add_to_dense(call, head),
        _ if call.args.len() > 2 + FEW_ELEMENTS => None,
        Some((_, len)) => (len <= SPARSE_LEN).then(|| call.read(0, 0..len).into_owned()),
        None => Some([&HEAD[..], &ALL_ZEROS].concat()),
    };
    if let Some(mut string) = sparse
        && let Some(has_changed) = add_to_sparse(call, &mut string)
    {
        if !has_changed && old.is_some() {
            return count(0);
        }
        call.check_len(string.len())?;
        call.edit(|keys| keys.write(0, Some(0), &string))?;
        return count(1);
    }
    let mut has_changed = old.is_none();
    let mut sketch = Sketch::of(call, 1)?;
    for element in call.args.from(2) {
        call.pace()?;
        let (index, rank) = observe(call, element);
        has_changed |= sketch.registers[index] < rank;
        sketch.registers[index] = sketch.registers[index].max(rank);
    }
    if has_changed {
        sketch.store(call)?;
    }
    count(has_changed)
}

/// `PFCOUNT`.
pub(crate) fn estimate(call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 2 {
        let union = Sketch::of(call, call.args.len() - 1)?;
        return count(Histogram::of_registers(&union.registers).estimate());
    }
    let Some((head, len)) = head(call, 0)? else {
        return count(0);
    };
    if let Some(cached @ 0..) = head.last_chunk().copied().map(i64::from_le_bytes) {
        return count(cached);
    }
    call.spend(PASS_WORK);
    count(Histogram::of_string(&call.read(0, 0..len)).ok_or(CORRUPTED)?.estimate())
}

/// `PFMERGE`.
pub(crate) fn merge(call: &mut Call<'_>) -> Outcome {
    Sketch::of(call, call.args.len() - 1)?.store(call)?;
    reply(Value::OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_registers_are_raised_and_counted_as_unpacked_ones() {
        let mut sketch = Sketch::empty();
        let mut string = [&HEAD[..], &ALL_ZEROS].concat();
        let mut seed = 1;
        for spread in [40, 400, REGISTERS].repeat(200) {
            let bits = generation_proto::splitmix::next(&mut seed);
            let index = (bits as usize % spread + REGISTERS - 20) % REGISTERS;
            let rank = (bits >> 62) as u8 + 1;
            assert_eq!(
                raise_sparse(&mut string, index, rank),
                Some(sketch.registers[index] < rank)
            );
            sketch.registers[index] = sketch.registers[index].max(rank);
        }
        assert_eq!(raise_sparse(&mut string, 0, SPARSE_MAX + 1), None);
        assert!(is_same_hyperloglog(&string, &sketch.dense()));
        assert!(Histogram::of_string(&string[..string.len() - 1]).is_none());
        for string in [string, sketch.dense()] {
            assert_eq!(
                Histogram::of_string(&string).unwrap().0,
                Histogram::of_registers(&sketch.registers).0
            );
        }
    }

    #[test]
    fn every_encoding_holds_the_same_registers() {
        let mut sketch = Sketch::empty();
        let empty = Sketch::empty().dense();
        sketch.registers[5..11].fill(SPARSE_MAX);
        sketch.registers[REGISTERS - 1] = 1;
        for string in [sketch.sparse(0), sketch.sparse(8), sketch.sparse(REGISTERS)] {
            assert!(is_same_hyperloglog(&string, &sketch.dense()) && !is_same_hyperloglog(&string, &empty));
        }
        assert!(!is_same_hyperloglog(b"one", b"other"));
    }
}
