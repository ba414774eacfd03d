//! Access traces.
//!
//! Formats: `u32be` (a big-endian 32-bit key per access), `lines` (a number a line; other lines are ignored), `blocks` (lines of
//! first block, count, two ignored), `sized` (lines of time, key, size; the size is ignored).

use std::collections::BTreeMap;

/// The keys of a trace; `None` for an unknown format.
pub fn parse(format: &str, input: &[u8]) -> Option<Vec<u64>> {
    let lines = || {
        input
            .split(|&byte| byte == b'\n')
            .map(|line| String::from_utf8_lossy(line).into_owned())
    };
    let field = |line: &str, at: usize| line.split_whitespace().nth(at)?.parse::<u64>().ok();
    Some(match format {
        "u32be" => input
            .as_chunks::<4>()
            .0
            .iter()
            .map(|key| u64::from(u32::from_be_bytes(*key)))
            .collect(),
        "lines" => lines().filter_map(|line| field(&line, 0)).collect(),
        "sized" => lines().filter_map(|line| field(&line, 1)).collect(),
        "blocks" => lines()
            .filter_map(|line| Some((field(&line, 0)?, field(&line, 1)?)))
            .flat_map(|(first, count)| first..first + count)
            .collect(),
        _ => return None,
    })
}

/// Keys from zero on, in order of first appearance.
pub fn renumber(raw: &[u64]) -> Vec<u32> {
    let mut numbers = BTreeMap::new();
    raw.iter()
        .map(|&key| {
            let next = numbers.len() as u32;
            *numbers.entry(key).or_insert(next)
        })
        .collect()
}
