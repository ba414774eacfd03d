//! Text files that an editor has saved. This is for Generation's own crates, and is not part of the stable interface.

/// The text without a UTF-8 byte-order mark at the start of any line. A file that was joined from several can have several, and a PEM
/// parser silently skips the section behind each.
pub fn without_byte_order_marks(text: &[u8]) -> Vec<u8> {
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    lines
        .flat_map(|line| line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line))
        .copied()
        .collect()
}
