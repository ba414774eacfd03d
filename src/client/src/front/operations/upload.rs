//! Writes a string or an item that no frame holds, in pieces.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use generation_proto::Operation;
use generation_proto::collection::{Item, Items, Load, LoadPiece};

use super::transaction::write;
use crate::core::error::Error;
use crate::front::connections::answer::Answer;
use crate::front::handle::Client;
use crate::front::requests::pieces::ATTEMPTS;

const PIECE_BYTES: usize = 1 << 20;

/// The time that the last piece of a write gets for each byte of all, beyond its timeout.
const TIME_PER_BYTE: Duration = Duration::from_nanos(150);

/// Returns the length of the encoding of some items.
pub(super) fn encoded_len(items: &[Item<'_>]) -> usize {
    let len = |(name, value, expiry): &Item<'_>| {
        Items::OVERHEAD + expiry.map_or(0, |_| Items::EXPIRY_LEN) + name.len() + value.len()
    };
    items.iter().map(len).sum()
}

/// Returns a range of the encoding of some items. It copies nothing outside that range, and borrows one that lies within a value.
pub(super) fn encode<'a>(items: &[Item<'a>], range: Range<usize>) -> Cow<'a, [u8]> {
    let mut out = Vec::new();
    let mut head = Vec::new();
    let mut position = 0;
    for &(name, value, expiry) in items {
        head.clear();
        Items::put_head(&mut head, (name.len(), value.len()), expiry);
        let start = range.start.checked_sub(position + head.len() + name.len());
        if let Some(piece) = start.and_then(|start| value.get(start..start + range.len())) {
            return piece.into();
        }
        out.reserve_exact(range.len() - out.len());
        for run in [&head, name, value] {
            let within = |at: usize| at.saturating_sub(position).min(run.len());
            out.extend_from_slice(&run[within(range.start)..within(range.end)]);
            position += run.len();
        }
    }
    out.into()
}

/// Sends a load with `items` in the place of its own, in pieces. Returns the answer that ends it.
pub(super) async fn load(
    client: &Client,
    load: Load<'_>,
    items: &[Item<'_>],
    timeout: Option<Duration>,
) -> Result<Answer, Error> {
    let len = encoded_len(items);
    let id = client.inner.random();
    let mut offset = 0;
    let mut attempts = 1;
    loop {
        let end = len.min(offset + PIECE_BYTES);
        let bytes = encode(items, offset..end);
        let piece = LoadPiece {
            id,
            total_bytes: u32::try_from(len).unwrap_or(u32::MAX),
            offset: offset as u32,
            bytes: &bytes,
        };
        let extra = TIME_PER_BYTE * if end == len { piece.total_bytes } else { 0 };
        let answer = send(client, load, piece, client.inner.allowed(timeout).saturating_add(extra)).await?;
        match LoadPiece::is_kept(&answer.body()) {
            Some(true) if end < len => offset = end,
            Some(_) if attempts < ATTEMPTS => (offset, attempts) = (0, attempts + 1),
            _ => return Ok(answer),
        }
    }
}

/// Whether the leader of a load's key accepts loads in pieces. It probes with one byte of a two-byte upload, which never completes.
#[cfg(feature = "internal")]
pub(super) async fn are_taken(client: &Client, load: Load<'_>) -> Result<bool, Error> {
    let piece = LoadPiece {
        id: client.inner.random(),
        total_bytes: 2,
        offset: 0,
        bytes: &[0],
    };
    match send(client, load, piece, client.inner.allowed(None)).await {
        Ok(_) => Ok(true),
        Err(Error::Rejected(crate::core::error::Rejected::Other { .. })) => Ok(false),
        Err(error) => Err(error.without_effect()),
    }
}

async fn send(client: &Client, load: Load<'_>, piece: LoadPiece<'_>, timeout: Duration) -> Result<Answer, Error> {
    let mut item = Vec::new();
    piece.encode(&mut item);
    let operation = Operation::Load(Load {
        is_piece: true,
        items: Items::new(&item).expect("invariant: it was encoded here"),
        ..load
    });
    let send = |route, timeout| write(client, route, &operation, None, timeout);
    client
        .inner
        .routed((client.database, load.key), Some(timeout), send)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_of_some_items_is_that_of_their_whole_encoding() {
        let items: [Item<'_>; 3] = [
            (b"name", b"value", Some(7)),
            (b"", b"string", None),
            (b"member", b"", None),
        ];
        let mut whole = Vec::new();
        for (name, value, expiry) in items {
            Items::put_expiring(&mut whole, name, value, expiry);
        }
        assert_eq!(encoded_len(&items), whole.len());
        for (start, end) in (0..=whole.len()).flat_map(|end| (0..=end).map(move |start| (start, end))) {
            assert_eq!(*encode(&items, start..end), whole[start..end]);
        }
    }
}
