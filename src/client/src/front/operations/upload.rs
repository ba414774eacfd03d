//! Writes a string or an item that no frame holds, in pieces.

use std::time::Duration;

use generation_proto::Operation;
use generation_proto::collection::{Items, Load, LoadPiece};

use super::transaction::write;
use crate::core::error::Error;
use crate::front::connections::answer::Answer;
use crate::front::handle::Client;
use crate::front::requests::pieces::ATTEMPTS;

const PIECE_BYTES: usize = 1 << 20;

/// The time that the last piece of a write gets for each byte of all, beyond its timeout.
const TIME_PER_BYTE: Duration = Duration::from_nanos(150);

/// Sends a load in pieces, and returns the answer that ends it.
pub(crate) async fn load(client: &Client, load: Load<'_>, timeout: Option<Duration>) -> Result<Answer, Error> {
    let whole = load.items.bytes();
    let id = client.inner.random();
    let mut offset = 0;
    let mut attempts = 1;
    loop {
        let end = whole.len().min(offset + PIECE_BYTES);
        let piece = LoadPiece {
            id,
            total_bytes: u32::try_from(whole.len()).unwrap_or(u32::MAX),
            offset: offset as u32,
            bytes: &whole[offset..end],
        };
        let extra = TIME_PER_BYTE * if end == whole.len() { piece.total_bytes } else { 0 };
        let answer = send(client, load, piece, client.inner.allowed(timeout).saturating_add(extra)).await?;
        match LoadPiece::is_kept(&answer.body()) {
            Some(true) if end < whole.len() => offset = end,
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
