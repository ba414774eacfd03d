//! `LCS`: the longest common subsequence of two strings, by the usual table of all pairs of their prefixes. Only one
//! row of lengths is kept, and for each pair one bit that says which way the result goes. Ties are broken as in Redis.

use super::{Call, Held, Outcome, count, reply};
use crate::value::{Error, Value};
use crate::word::integer;

/// The most pairs of prefixes. Redis has the same limit by default.
const MAX_PAIRS: usize = 1 << 27;

/// The pairs that count as one Lua instruction, and those between two looks at the budget.
const PAIRS_PER_WORK: usize = 8;
const PAIRS_PER_STEP: usize = 16 << 10;

/// Equal bytes that follow one another in both strings.
#[derive(Debug, Clone, Copy)]
struct Run {
    starts: [usize; 2],
    len: usize,
}

pub(crate) fn longest_common(call: &mut Call<'_>) -> Outcome {
    let len_of = |key| match call.held(key) {
        Held::Absent => Ok(0),
        Held::String(len) => Ok(len),
        Held::Collection(..) => Err(Error::new("ERR The specified keys must contain string values")),
    };
    let lens = [len_of(0)?, len_of(1)?];
    let mut wants_len = false;
    let mut wants_runs = false;
    let mut shows_lens = false;
    let mut least = 0;
    let mut at = 3;
    while at < call.args.len() {
        match (call.word(at).as_str(), call.args.get(at + 1)) {
            ("len", _) => wants_len = true,
            ("idx", _) => wants_runs = true,
            ("withmatchlen", _) => shows_lens = true,
            ("minmatchlen", Some(value)) => (least, at) = (usize::try_from(integer(value)?).unwrap_or(0), at + 1),
            _ => return Err(Error::SYNTAX),
        }
        at += 1;
    }
    if wants_len && wants_runs {
        return Err(Error::new(
            "ERR If you want both the length and indexes, please just use IDX.",
        ));
    }
    let pairs = (lens[0] + 1).saturating_mul(lens[1] + 1);
    if pairs > MAX_PAIRS {
        return Err(format!("ERR the product of the lengths of the strings may be {MAX_PAIRS} at most").into());
    }
    call.check_room(pairs / 8 + lens[0] + 3 * lens[1])?;
    call.expect(pairs / PAIRS_PER_WORK)?;
    let [one, other] = [0, 1].map(|key| call.read(key, 0..lens[key]).into_owned());
    let runs = runs(&one, &other, |pairs| call.proceed(pairs / PAIRS_PER_WORK));
    let len: usize = runs.iter().map(|run| run.len).sum();
    if wants_len {
        return count(len);
    }
    if !wants_runs {
        let bytes = runs.iter().rev().flat_map(|run| &one[run.starts[0]..][..run.len]);
        return reply(Value::bulk(bytes.copied().collect::<Vec<_>>()));
    }
    let shown = runs.iter().filter(|run| run.len >= least).map(|run| {
        let range = |start| Value::Array(vec![Value::count(start), Value::count(start + run.len - 1)]);
        let len = shows_lens.then(|| Value::count(run.len));
        Value::Array(run.starts.map(range).into_iter().chain(len).collect())
    });
    reply(Value::Map(vec![
        Value::bulk("matches"),
        Value::Array(shown.collect()),
        Value::bulk("len"),
        Value::count(len),
    ]))
}

/// The runs of the subsequence, the last first. `progress` is told of the pairs that are done.
fn runs(one: &[u8], other: &[u8], mut progress: impl FnMut(usize)) -> Vec<Run> {
    const _: () = assert!(MAX_PAIRS.isqrt() <= u16::MAX as usize, "a length fits the row");
    let mut row = vec![0_u16; other.len()];
    let mut shortens_one = vec![0_u64; (one.len() * other.len()).div_ceil(64)];
    let mut pair = 0;
    for byte in one.iter().take_while(|_| !other.is_empty()) {
        let mut diagonal = 0;
        let mut left = 0;
        for (above, theirs) in row.iter_mut().zip(other) {
            shortens_one[pair / 64] |= u64::from(*above > left) << (pair % 64);
            left = if byte == theirs { diagonal + 1 } else { left.max(*above) };
            diagonal = std::mem::replace(above, left);
            pair += 1;
            if pair % PAIRS_PER_STEP == 0 {
                progress(PAIRS_PER_STEP);
            }
        }
    }
    progress(pair % PAIRS_PER_STEP);
    let mut ends = [one.len(), other.len()];
    let mut runs = Vec::<Run>::new();
    while let [Some(own), Some(theirs)] = ends.map(|end| end.checked_sub(1)) {
        if one[own] != other[theirs] {
            let pair = own * other.len() + theirs;
            ends[usize::from(shortens_one[pair / 64] >> (pair % 64) & 1 == 0)] -= 1;
            continue;
        }
        let continued = runs.pop_if(|run| run.starts == ends);
        ends = [own, theirs];
        runs.push(Run {
            starts: ends,
            len: 1 + continued.map_or(0, |run| run.len),
        });
    }
    runs
}
