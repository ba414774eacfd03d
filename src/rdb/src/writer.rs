//! Writes a dump file. Its header has the version that its values need, so its keys are encoded first and framed afterwards.

use std::io::{self, BufRead, Write};

use crate::encoder::Head;
use crate::format::{CRC, VALKEY, opcode, put_length, put_string};

/// Appends the mark that the keys after it are of this database.
pub fn put_database(out: &mut Vec<u8>, database: u8) {
    out.push(opcode::DATABASE);
    put_length(out, database.into());
}

/// Appends a key, which the body of its value must follow. A file must not have a key twice in one database.
pub fn put_key(out: &mut Vec<u8>, key: &[u8], expires_at_ms: Option<u64>, head: Head) {
    if let Some(at_ms) = expires_at_ms {
        out.push(opcode::EXPIRY_MS);
        out.extend(i64::try_from(at_ms).unwrap_or(i64::MAX).to_le_bytes());
    }
    out.push(head.code);
    put_string(out, key);
    head.put_count(out);
}

/// Writes the file of these databases and keys. `version` is the highest [`Head::version`] among them.
pub fn write_file(version: u16, mut keys: impl BufRead, mut out: impl Write) -> io::Result<()> {
    let mut digest = CRC.digest();
    let mut write = |bytes: &[u8]| {
        digest.update(bytes);
        out.write_all(bytes)
    };
    let signature = if version >= VALKEY { "VALKEY" } else { "REDIS0" };
    write(format!("{signature}{version:03}").as_bytes())?;
    while let piece @ [_, ..] = keys.fill_buf()? {
        let len = piece.len();
        write(piece)?;
        keys.consume(len);
    }
    write(&[opcode::END])?;
    out.write_all(&digest.finalize().to_le_bytes())?;
    out.flush()
}
