//! Reads and writes a string or an item that no frame holds, in pieces.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::collection::{Items, Load, LoadPiece, Query, QueryReply, Resume};
use generation_proto::{Operation, RequestOptions, Status};

use super::answer::Answer;
use super::attempt::To;
use super::handle::Client;
use super::options::in_database;
use super::placement::Route;
use super::state::Inner;
use super::transaction::write;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};

const PIECE_BYTES: usize = 1 << 20;

/// How often a value is begun again after its earlier pieces have become void.
const ATTEMPTS: u32 = 8;

/// The time that the last piece of a write gets for each byte of all, beyond its timeout.
const TIME_PER_BYTE: Duration = Duration::from_nanos(150);

/// Whether a node has refused a value for its length.
pub(super) fn is_too_long(error: &Error) -> bool {
    matches!(error, Error::Rejected(Rejected::Other { status, .. }) if status == Status::ValueTooLarge.name())
}

/// Reads a key's string, or the page with only the item at `resume`. Returns it with the first answer, unless it is absent.
pub(super) async fn read(
    inner: &Arc<Inner>,
    (database, key): (u8, &[u8]),
    resume: Resume,
    (mut consistency, timeout): (&Consistency, Option<Duration>),
) -> Result<Option<(Answer, Bytes)>, Error> {
    let (mut first, mut bytes, mut attempts) = (None::<Answer>, Vec::new(), 1);
    loop {
        let (program, mut buffer) = (Query::piece(bytes.len() as u32), Vec::new());
        let mut query = Query::new([key], &program, &mut buffer);
        let version = first.as_ref().map_or(resume.version, |first| first.meta.version);
        query.resume = Resume { version, ..resume };
        let send = |route: Route, timeout| {
            let (to, options) = (To::Shard(route.shard), in_database(route.database));
            inner.call(to, Operation::Query(query), options, Some(consistency), timeout)
        };
        let answer = match inner.routed((database, key), timeout, send).await {
            Ok(answer) if answer.found => answer,
            Ok(_) => return Ok(None),
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) if resume.version == 0 => {
                if attempts == ATTEMPTS {
                    return Err(NotSent::Conflict { attempts }.into());
                }
                (first, attempts, consistency) = (None, attempts + 1, &Consistency::Linearizable);
                bytes.clear();
                continue;
            }
            Err(error) => return Err(error),
        };
        let body = answer.body();
        let piece = QueryReply::decode(&body).map_err(|error| answer.malformed(&error))?;
        bytes.extend_from_slice(piece.bytes);
        let answer = first.take().unwrap_or(answer);
        if piece.next.is_none() || piece.bytes.is_empty() {
            return Ok(Some((answer, bytes.into())));
        }
        first = Some(answer);
    }
}

/// Sends a load in pieces, and returns the answer that ends it.
pub(super) async fn load(client: &Client, load: Load<'_>, timeout: Option<Duration>) -> Result<Answer, Error> {
    let (whole, id) = (load.items.bytes(), client.inner.random());
    let (mut offset, mut attempts) = (0, 1);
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

/// Whether the leader of a load's key takes pieces. It is sent the first of two bytes, which it forgets.
pub(super) async fn are_taken(client: &Client, load: Load<'_>) -> Result<bool, Error> {
    let piece = LoadPiece {
        id: client.inner.random(),
        total_bytes: 2,
        offset: 0,
        bytes: &[0],
    };
    match send(client, load, piece, client.inner.allowed(None)).await {
        Ok(_) => Ok(true),
        Err(Error::Rejected(Rejected::Other { .. })) => Ok(false),
        Err(error) => Err(error),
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
    let send = |route, timeout| write(client, route, operation, RequestOptions::default(), timeout);
    client
        .inner
        .routed((client.database, load.key), Some(timeout), send)
        .await
}
