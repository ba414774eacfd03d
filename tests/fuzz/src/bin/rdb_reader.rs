//! Reads any bytes as a dump file. Each collection that is read must be written again, and that must be readable.

#![no_main]

use generation_rdb::{Encoder, Error, REDIS_FIELD_EXPIRY, Reader, Shape, payload};
use libfuzzer_sys::fuzz_target;

const LIMIT: usize = 1 << 16;

fn read(file: &[u8]) -> Result<(), Error> {
    let mut reader = Reader::new(file, LIMIT, 1 << 40)?;
    while let Some(key) = reader.next_key(&mut Vec::new())? {
        let Shape::Collection(kind) = key.shape else { continue };
        let mut encoder = Encoder::new(kind, REDIS_FIELD_EXPIRY, true);
        let mut body = Vec::new();
        reader.value(&mut |name, value, expiry| {
            encoder
                .push((name, value, expiry), &mut body)
                .expect("an item is of its kind");
            body.len() < 16 * LIMIT
        })?;
        let head = encoder.finish(&mut body);
        // A stream with a group twice can have an entry pending twice, which is refused.
        let again = payload::decode(&payload::encode(head, &body), usize::MAX, 0, &mut |_, _, _| true);
        assert!(again.map_or(kind.name() == "stream", |again| again.shape == key.shape));
    }
    Ok(())
}

fuzz_target!(|data: &[u8]| {
    if let Err(error) = read(data) {
        assert!(error.offset <= data.len() as u64);
    }
});
