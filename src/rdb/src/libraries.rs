//! Libraries of functions, as a file holds them and as `FUNCTION DUMP` returns them.
//!
//! ```text
//! library  0xf5 | its source as a string
//! payload  libraries | u16 version | u64 CRC-64
//! ```

use crate::error::{Error, Problem};
use crate::format::{CRC, is_known, opcode, put_string};
use crate::input::Input;

/// The first version that has libraries, which is that of Redis 7.0.
pub const VERSION: u16 = 10;

/// Appends a library to the keys of a file.
pub fn put(out: &mut Vec<u8>, source: &[u8]) {
    out.push(opcode::FUNCTION);
    put_string(out, source);
}

/// The payload of libraries with these sources.
pub fn encode<'a>(sources: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut payload = Vec::new();
    sources.into_iter().for_each(|source| put(&mut payload, source));
    payload.extend(VERSION.to_le_bytes());
    payload.extend(CRC.checksum(&payload).to_le_bytes());
    payload
}

/// Checks a payload's version and checksum, and returns its sources. `None`: they have more than `max_bytes` together.
pub fn decode(payload: &[u8], max_bytes: usize) -> Result<Option<Vec<Vec<u8>>>, Error> {
    let refusal = |problem| Error {
        offset: payload.len() as u64,
        problem,
    };
    if payload.len() > 2 * max_bytes {
        return Ok(None);
    }
    let intact = payload.split_last_chunk();
    let intact = intact.filter(|(summed, sum)| CRC.checksum(summed) == u64::from_le_bytes(**sum));
    let (body, version) = intact
        .and_then(|(summed, _)| summed.split_last_chunk())
        .ok_or_else(|| refusal(Problem::Checksum))?;
    let version = u16::from_le_bytes(*version);
    if !is_known(version) {
        return Err(refusal(Problem::Version(version)));
    }
    let mut input = Input::new(body, max_bytes);
    let mut sources = Vec::new();
    let mut len_bytes = 0;
    while input.offset() < body.len() as u64 {
        let code = input.byte()?;
        let mut source = Vec::new();
        if code != opcode::FUNCTION {
            return Err(input.error(Problem::Unknown(code)));
        }
        let is_whole = input.string(&mut source)?;
        len_bytes += source.len() + size_of::<Vec<u8>>();
        if !is_whole || len_bytes > max_bytes {
            return Ok(None);
        }
        sources.push(source);
    }
    Ok(Some(sources))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_read_whole_or_refused() {
        let sources = [b"#!lua name=a\n".to_vec(), vec![b'x'; 100]];
        let payload = encode(sources.iter().map(Vec::as_slice));
        assert_eq!(decode(&payload, 1_000).unwrap().unwrap(), sources);
        assert_eq!(decode(&payload, 100).unwrap(), None);
        assert!((0..payload.len()).all(|len| decode(&payload[..len], 1_000).is_err()));
    }
}
