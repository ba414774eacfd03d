//! Reads a string or an item that no frame holds, in pieces.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::collection::{Query, QueryReply, Resume};
use generation_proto::{Operation, Status};

use super::attempt::To;
use super::options::in_database;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::front::connections::answer::Answer;
use crate::front::routing::placement::Route;
use crate::front::state::Inner;

/// How often a value is begun again after its earlier pieces have become void.
pub(crate) const ATTEMPTS: u32 = 8;

/// Whether a node has refused a value for its length.
pub(crate) fn is_too_long(error: &Error) -> bool {
    matches!(error, Error::Rejected(Rejected::Other { status, .. }) if status == Status::ValueTooLarge.name())
}

/// [Reads](read) a string that a listing has passed over for its length.
pub(crate) async fn read_string(
    inner: &Arc<Inner>,
    key: (u8, &[u8]),
    how: (Option<&Consistency>, Option<Duration>),
) -> Result<Option<(Answer, Bytes)>, Error> {
    let start = Resume {
        version: 0,
        skip: u64::MAX,
    };
    read(inner, key, (start, false), how).await
}

/// Reads a key's string, or the page with only the item at `resume`. Returns it with the first answer, unless it is absent. Without a
/// consistency it reads at the leader, as it does once a replica has lacked the version of the first piece.
pub(crate) async fn read(
    inner: &Arc<Inner>,
    (database, key): (u8, &[u8]),
    (resume, wants_expiry): (Resume, bool),
    (mut consistency, timeout): (Option<&Consistency>, Option<Duration>),
) -> Result<Option<(Answer, Bytes)>, Error> {
    let mut first = None::<Answer>;
    let mut bytes = Vec::new();
    let mut attempts = 1;
    loop {
        let program = Query::with_expiries(Query::piece(bytes.len() as u32), wants_expiry);
        let mut buffer = Vec::new();
        let mut query = Query::new([key], &program, &mut buffer);
        let version = first.as_ref().map_or(resume.version, |first| first.meta.version);
        query.resume = Resume { version, ..resume };
        let send = |route: Route, timeout| {
            let to = To::Shard(route.shard);
            let options = in_database(route.database);
            inner.call(to, Operation::Query(query), options, consistency, timeout)
        };
        let answer = match inner.routed((database, key), timeout, send).await {
            Ok(answer) if answer.found => answer,
            Ok(_) => return Ok(None),
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) if resume.version == 0 => {
                if attempts == ATTEMPTS {
                    return Err(NotSent::Conflict { attempts }.into());
                }
                (first, attempts, consistency) = (None, attempts + 1, None);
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
