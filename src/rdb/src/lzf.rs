//! Decompresses LZF (Marc Lehmann's liblzf), in which Redis stores long strings.
//!
//! ```text
//! literals   000LLLLL, L + 1 bytes
//! reference  LLLDDDDD, [u8 more length if L is 7], u8 low distance: L + 2 bytes from D + 1 back
//! ```

/// The most bytes that one byte of input yields: a reference of 3 bytes copies 264.
pub(crate) const MAX_RATIO: u64 = 88;

/// Replaces `out` by the `len` bytes that `input` stands for. `None` if it stands for anything else.
pub(crate) fn decompress(mut input: &[u8], len: usize, out: &mut Vec<u8>) -> Option<()> {
    out.clear();
    out.reserve(len);
    while let Some(&control) = input.split_off_first() {
        let mut count = usize::from(control >> 5);
        let low = usize::from(control & 0x1f);
        if count == 0 {
            out.extend_from_slice(input.split_off(..=low).filter(|run| out.len() + run.len() <= len)?);
            continue;
        }
        if count == 7 {
            count += usize::from(*input.split_off_first()?);
        }
        let distance = (low << 8 | usize::from(*input.split_off_first()?)) + 1;
        let start = out.len().checked_sub(distance)?;
        let end = out.len() + count + 2;
        if end > len {
            return None;
        }
        // A reference may overlap its own output, which repeats what lies between them.
        while out.len() < end {
            out.extend_from_within(start..out.len().min(start + end - out.len()));
        }
    }
    (out.len() == len).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_may_overlap_its_output_and_must_stay_inside_it() {
        let input = [2, b'a', b'b', b'c', 0xe0, 1, 2];
        let mut out = Vec::new();
        assert_eq!(decompress(&input, 13, &mut out), Some(()));
        assert_eq!(out, b"abcabcabcabca");
        for len in [2, 12, 14] {
            assert_eq!(decompress(&input, len, &mut out), None);
        }
        assert_eq!(decompress(&[0, b'a', 0x20, 1], 4, &mut out), None);
    }
}
