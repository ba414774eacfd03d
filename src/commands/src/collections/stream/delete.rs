//! `XDELEX` and `XACKDEL`, which delete entries with regard to the groups that refer to them.

use generation_proto::collection::Kind::Stream;
use generation_proto::collection::stream::{GROUP, Id, Record, entry_name};

use super::group::GroupOf;
use super::{Head, ID_WORK, parse_id, put};
use crate::collections::{Call, Outcome, at_least, reply};
use crate::value::{Error, Value};

/// The replies for one id.
const UNKNOWN: i64 = -1;
const DELETED: i64 = 1;
const REFERRED_TO: i64 = 2;

/// What is done about the groups that have an entry pending, or have yet to get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum References {
    Keep,
    Delete,
    /// The entry stays for them.
    Respect,
}

/// Reads the arguments from `at` on. Returns the places of the ids too.
fn options(call: &Call<'_>, mut at: usize) -> Result<(References, std::ops::Range<usize>), Error> {
    let mut references = None;
    let mut ids = None;
    while at < call.args.len() {
        references = Some(match (call.word(at).as_str(), references, call.args.get(at + 1)) {
            ("keepref", None, _) => References::Keep,
            ("delref", None, _) => References::Delete,
            ("acked", None, _) => References::Respect,
            ("ids", _, Some(count)) => {
                let count = at_least(1, count, "ERR Number of IDs must be a positive integer")?;
                let end = (at + 2).saturating_add(count as usize);
                if end > call.args.len() {
                    return Err(Error::new(
                        "ERR The `numids` parameter must match the number of arguments",
                    ));
                }
                (ids, at) = (Some(at + 2..end), end);
                continue;
            }
            _ => return Err(Error::SYNTAX),
        });
        at += 1;
    }
    let ids = ids.ok_or(Error::new("ERR IDS option is required"))?;
    Ok((references.unwrap_or(References::Keep), ids))
}

/// Deals with the groups that refer to an entry. Returns whether it may be deleted.
fn release(call: &mut Call<'_>, id: Id, references: References) -> Result<bool, Error> {
    if references == References::Keep {
        return Ok(true);
    }
    // Groups precede their pending entries, so their ranks stay.
    for rank in call.prefixed(0, &[GROUP]) {
        call.pace()?;
        let (name, value) = call.element(0, rank);
        let Some(Record::Group(name, progress)) = Record::decode(name, value) else {
            continue;
        };
        let name = &name.to_vec();
        let group = GroupOf { key: 0, name };
        if references == References::Delete {
            group.acknowledge(call, id)?;
        } else if progress.last_id < id || group.pending(call, id).is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// `XDELEX`, or with a group `XACKDEL`.
pub(crate) fn delete(call: &mut Call<'_>, has_group: bool) -> Outcome {
    let args = call.args;
    let (references, places) = options(call, 2 + usize::from(has_group))?;
    let group = has_group.then(|| GroupOf {
        key: 0,
        name: args.at(2),
    });
    let mut rows = call.rows();
    let lacks_group = group.map(|group| group.progress(call)).transpose()? == Some(None);
    let Some(Head { mut state, .. }) = Head::of(call, 0)?.filter(|_| !lacks_group) else {
        for _ in places {
            call.pace()?;
            call.show(&mut rows, &Value::Integer(UNKNOWN))?;
        }
        return reply(rows.array());
    };
    let parse = |at| {
        call.proceed(ID_WORK);
        parse_id(args.at(at), 0)
    };
    for id in places.map(parse).collect::<Result<Vec<_>, _>>()? {
        call.pace()?;
        let number = if group.map(|group| group.acknowledge(call, id)).transpose()? == Some(false) {
            UNKNOWN
        } else if !release(call, id, references)? {
            REFERRED_TO
        } else if call.delete(0, Stream, &entry_name(id))? {
            (state.max_deleted_id, call.noted) = (state.max_deleted_id.max(id), vec![0]);
            DELETED
        } else if has_group {
            DELETED
        } else {
            UNKNOWN
        };
        call.show(&mut rows, &Value::Integer(number))?;
    }
    if !call.noted.is_empty() {
        put(call, 0, &Record::State(state))?;
    }
    reply(rows.array())
}
