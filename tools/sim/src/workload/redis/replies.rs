//! What the reply to a Redis command says about its operations.

use generation_client::core::routing::Routes;
use generation_proto::diagnostics::NODE_REMOVED;

use super::commands::{Command, Failure, Role};
use crate::history::txn::{StepResult, TxnReply};
use crate::history::{Op, Outcome, Reply};
use crate::ports::Port;
use crate::resp::Resp;

/// The errors that any command may get under faults.
const UNAVAILABLE: [&str; 3] = ["TRYAGAIN", "CLUSTERDOWN", "MISCONF"];

/// The outcome of each operation of a command.
///
/// # Panics
/// If the command cannot have this reply.
pub(super) fn outcomes(command: &Command, reply: &Resp, routes: &Routes, (port, epoch): (Port, u32)) -> Vec<Outcome> {
    let refused = |code: &str| vec![Outcome::Refused { code: code.to_owned() }; command.ops.len()];
    let unexpected = || -> ! {
        let words: Vec<_> = command.words.iter().filter(|word| !word.contains('\n')).collect();
        panic!("{words:?} was answered {reply:?}")
    };
    match reply {
        Resp::Error(error) => {
            let code = error.split(' ').next().unwrap_or_default();
            // The error of the command that has aborted a block is judged by itself.
            let is_aborted = command.role == Role::Exec && error.ends_with("because of previous errors.");
            let is_expected = UNAVAILABLE.contains(&code) || is_aborted || (code == "MOVED" && port == Port::Cluster);
            if command.failure == Failure::Never && !is_expected {
                unexpected();
            }
            return refused(if error.ends_with(NODE_REMOVED) {
                "node_removed"
            } else {
                code
            });
        }
        _ if command.failure == Failure::Certain => unexpected(),
        Resp::Null if command.role == Role::Exec => return refused("watched_key_changed"),
        _ => {}
    }
    let mut results = Vec::new();
    match reply {
        Resp::BulkString(value) if command.role == Role::Range && value.is_empty() => results.push(&Resp::Null),
        _ => flatten(reply, &mut results),
    }
    let outcome = |(op, position): &(Op, usize)| {
        let key = match op {
            Op::Txn(txn) => &txn.then[0].key,
            _ => op.key().expect("invariant: Redis clients do not scan"),
        };
        let reply = results.get(*position..).and_then(|results| interpret(op, results));
        Outcome::Done(Reply {
            shard: crate::workload::shard_of_key(routes, key),
            epoch,
            unversioned: true,
            ..reply.unwrap_or_else(|| unexpected())
        })
    };
    command.ops.iter().map(outcome).collect()
}

fn flatten<'a>(reply: &'a Resp, results: &mut Vec<&'a Resp>) {
    match reply {
        Resp::Array(items) => items.iter().for_each(|item| flatten(item, results)),
        _ => results.push(reply),
    }
}

/// The status and value of an operation, from the results that begin with its own.
fn interpret(op: &Op, results: &[&Resp]) -> Option<Reply> {
    let (status, value) = match (op, results.first()?) {
        (Op::Txn(txn), _) if !op.is_write() => return audit(results.get(..txn.then.len())?),
        (Op::Get { .. }, Resp::BulkString(value)) => ("ok", Some(String::from_utf8_lossy(value).into_owned())),
        (Op::Get { .. }, Resp::Null) | (Op::Delete { .. }, Resp::Integer(0)) => ("not_found", None),
        (Op::Put { .. }, Resp::Integer(0)) => ("condition_failed", None),
        (Op::Put { .. }, Resp::SimpleString(_) | Resp::Integer(1))
        | (Op::Delete { .. }, Resp::Integer(1))
        | (Op::Txn(_), Resp::Integer(_)) => ("ok", None),
        (Op::Incr { .. }, Resp::Integer(sum)) => ("ok", Some(sum.to_string())),
        _ => return None,
    };
    Some(Reply {
        status: status.to_owned(),
        value,
        ..Reply::default()
    })
}

fn audit(results: &[&Resp]) -> Option<Reply> {
    let results = results.iter().map(|result| {
        let value = match result {
            Resp::BulkString(value) => Some(String::from_utf8_lossy(value).into_owned()),
            Resp::Null => None,
            _ => return None,
        };
        Some(StepResult {
            previous: 0,
            value,
            version: 0,
        })
    });
    Some(Reply {
        txn: Some(Box::new(TxnReply {
            succeeded: true,
            results: results.collect::<Option<_>>()?,
        })),
        ..Reply::default()
    })
}
