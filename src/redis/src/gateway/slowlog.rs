//! `SLOWLOG`, which shows the node's slow-request log. An entry has a command, its script and its first key, and no other argument.

use generation_proto::diagnostics::{Detail, Report, SlowRequest, operation_name};

use super::shared::Shared;
use crate::command::{Word, integer};
use crate::parser::Args;
use crate::value::{Error, Value};

/// A `SLOWLOG` command.
#[derive(Debug, Clone, Copy)]
pub(super) enum Slowlog {
    Get(usize),
    Len,
    Reset,
}

impl Slowlog {
    pub(super) fn new(args: Args<'_>) -> Result<Self, Error> {
        match (Word::new(args.at(1)).as_str(), args.len()) {
            ("get", 2) => Ok(Self::Get(10)),
            ("get", 3) => match integer(args.at(2))? {
                ..-1 => Err(Error::new("ERR count should be greater than or equal to -1")),
                count => Ok(Self::Get(count.try_into().unwrap_or(usize::MAX))),
            },
            ("len", 2) => Ok(Self::Len),
            ("reset", 2) => Ok(Self::Reset),
            (name @ ("get" | "len" | "reset"), _) => Err(Error::arity(&format!("slowlog|{name}"))),
            _ => Err(Error::subcommand(args.at(1))),
        }
    }

    /// The reply, from the body of that to `Diagnostics`. A reset hides the entries from this command alone.
    pub(super) fn reply(self, body: &[u8], shared: &Shared) -> Option<Value<'static>> {
        let shared_state = &shared.config.shared_state;
        let mut slow = Report::decode(body).ok()?.detailed_slow().collect::<Vec<_>>();
        slow.retain(|(request, _)| request.time_ms > shared_state.slowlog_reset_ms());
        slow.sort_by_key(|(request, _)| request.time_ms);
        Some(match self {
            Self::Get(count) => {
                // Ids grow with time, and stay the same when older entries leave.
                let moments = slow.chunk_by(|one, other| one.0.time_ms == other.0.time_ms);
                let numbered: Vec<_> = moments.flat_map(|moment| (0..).zip(moment)).collect();
                Value::Array(numbered.into_iter().rev().take(count).map(entry).collect())
            }
            Self::Len => Value::count(slow.len()),
            Self::Reset => {
                let newest = slow.last().map_or(0, |(request, _)| request.time_ms);
                shared_state.reset_slowlog(newest.max(shared_state.slowlog_reset_ms()));
                Value::OK
            }
        })
    }
}

fn entry((place, (request, detail)): (u64, &(SlowRequest, Detail))) -> Value<'static> {
    let name = match detail.command.as_str() {
        "" => operation_name(request.opcode),
        command => command.to_owned(),
    };
    let words = [name.as_bytes(), detail.script.as_bytes(), &request.key.head];
    let words = words
        .into_iter()
        .filter(|word| !word.is_empty())
        .map(|word| Value::bulk(word.to_vec()));
    Value::Array(vec![
        Value::count(request.time_ms * 1_000 + place),
        Value::count(request.time_ms / 1_000),
        Value::count(request.total_us()),
        Value::Array(words.collect()),
        Value::bulk(""),
        Value::bulk(request.client.as_str()),
    ])
}
