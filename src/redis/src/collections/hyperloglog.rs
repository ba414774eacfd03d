//! Counts distinct elements approximately, in the strings that Redis uses for that, so that they move between the two.
//!
//! ```text
//! string  "HYLL", u8 0 (dense) or 1 (sparse), 3 unused bytes, u64 cached count whose top bit says that it is stale, 16,384 registers
//! dense   6 bits for each register, from the lowest bit of the first byte on
//! sparse  runs: 00LLLLLL is L + 1 zeros, 01LLLLLL LLLLLLLL the same, 1VVVVVLL is L + 1 registers of V + 1
//! ```
//!
//! `PFCOUNT` is a read here: it uses a cached count, and stores none.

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
            for (index, register) in self.registers.iter_mut().enumerate() {
                let (at, shift) = place_of(index);
                *register = (*register).max((group_at(string, at) >> shift) as u8 & 0x3f);
            }
            return Some(());
        }
        let (mut rest, mut registers) = (&string[HEAD_LEN..], &mut self.registers[..]);
        while let Some(&first) = rest.split_off_first() {
            let (value, len) = match first >> 6 {
                0 => (0, usize::from(first)),
                1 => (
                    0,
                    usize::from(u16::from_be_bytes([first & 0x3f, *rest.split_off_first()?])),
                ),
                _ => ((first >> 2 & 0x1f) + 1, usize::from(first & 3)),
            };
            let run = registers.split_off_mut(..=len)?;
            for register in run.iter_mut().take_while(|_| value > 0) {
                *register = value.max(*register);
            }
        }
        registers.is_empty().then_some(())
    }

    /// The sparse string, in which each of the first `single` registers is a run of its own.
    fn sparse(&self, single: usize) -> Vec<u8> {
        let (mut out, (first, rest)) = (HEAD.to_vec(), self.registers.split_at(single));
        for run in first.chunks(1).chain(rest.chunk_by(|register, next| register == next)) {
            match (run[0], run.len() - 1) {
                (0, more @ ..64) => out.push(more as u8),
                (0, more) => out.extend((0x4000 | more as u16).to_be_bytes()),
                (value, _) => out.extend(
                    run.chunks(4)
                        .map(|part| 0x80 | (value - 1) << 2 | (part.len() - 1) as u8),
                ),
            }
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
        let (mut new, mut single) = (may_be_sparse.then(|| self.sparse(0)), 0);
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

    /// The estimator of Ertl, "New cardinality estimation algorithms for `HyperLogLog` sketches" (2017), algorithm 6.
    #[expect(clippy::cast_sign_loss, reason = "an estimate is not negative")]
    fn estimate(&self) -> u64 {
        let mut counts = [0.0; 64];
        for register in &self.registers {
            counts[usize::from(*register)] += 1.0;
        }
        let all = REGISTERS as f64;
        let full = all * tau(1.0 - counts[RANK_BITS + 1] / all);
        let sum = counts[1..=RANK_BITS]
            .iter()
            .rev()
            .fold(full, |sum, count| (sum + count) * 0.5);
        (0.5 / std::f64::consts::LN_2 * all * all / (sum + all * sigma(counts[0] / all))).round() as u64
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

/// `PFADD`.
pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    let old = head(call, 0)?.map(|(head, _)| head);
    // The usual call writes three bytes, or none.
    if let Some(old) = old.filter(|old| is_dense(old) && call.args.len() == 3) {
        let (index, rank) = observe(call, call.args.at(2));
        let ((at, shift), stale) = (place_of(index), old[HEAD_LEN - 1] | HEAD[HEAD_LEN - 1]);
        let (group, is_cached) = (group_at(&call.read(0, at..at + 3), 0), stale != old[HEAD_LEN - 1]);
        if group >> shift & 0x3f >= rank.into() {
            return count(0);
        }
        let group = group & !(0x3f << shift) | u32::from(rank) << shift;
        call.spend_bytes(DENSE_LEN);
        call.edit(|keys| keys.write(0, Some(at as u32), &group.to_le_bytes()[..3]))?;
        if is_cached {
            call.edit(|keys| keys.write(0, Some(HEAD_LEN as u32 - 1), &[stale]))?;
        }
        return count(1);
    }
    let (mut has_changed, mut sketch) = (old.is_none(), Sketch::of(call, 1)?);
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
    match head(call, 0)?
        .and_then(|(head, _)| head.last_chunk().copied())
        .map(i64::from_le_bytes)
    {
        Some(cached @ 0..) if call.args.len() == 2 => count(cached),
        _ => count(Sketch::of(call, call.args.len() - 1)?.estimate()),
    }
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
    fn every_encoding_holds_the_same_registers() {
        let (mut sketch, empty) = (Sketch::empty(), Sketch::empty().dense());
        sketch.registers[5..11].fill(SPARSE_MAX);
        sketch.registers[REGISTERS - 1] = 1;
        for string in [sketch.sparse(0), sketch.sparse(8), sketch.sparse(REGISTERS)] {
            assert!(is_same_hyperloglog(&string, &sketch.dense()) && !is_same_hyperloglog(&string, &empty));
        }
        assert!(!is_same_hyperloglog(b"one", b"other"));
    }
}
