//! Executes a request about the libraries of functions, on the catalog of its shard.

use generation_commands::libraries::{self, Executed};
use generation_engine::Catalog;
use generation_engine::atomic::{Answer, Effects, Stage};
use generation_engine::machine::Reply;

use super::Queued;
use super::draft::Terms;
use crate::service::replies::Replies;
use crate::shard::entry::{Entry, of_procedure};
use crate::shard::group::{Refused, Token};
use crate::shard::writer::Landing;

const _: () = assert!(libraries::MAX_BYTES <= Catalog::MAX_BYTES);

/// Returns its landing and the bytes of its results, unless it has been refused. What changes nothing is not logged,
/// but for a retry: its earlier attempt must find its number used up.
#[cold]
pub(super) fn execute(
    procedure: &Queued,
    entry: &mut Entry<'_>,
    terms: Terms,
    replies: &mut Replies,
) -> Option<(Landing<Token>, usize)> {
    let token = Token::Write(procedure.origin);
    let shard = entry.machine.shard();
    let Executed {
        results,
        catalog,
        is_retry,
    } = libraries::execute(
        &procedure.program,
        shard.catalog().bytes(),
        shard.catalog().digest() as u64,
    );
    let read_index = shard.current_index() - 1;
    let mut ordinal = None;
    let mut reply = Reply::Atomic(Answer::of_reads(1, &results));
    if catalog.is_some() || is_retry {
        if terms.is_read_only {
            replies.not_executed(terms.shard, procedure.origin, Refused::ReadOnly);
            return None;
        }
        let effects = match &catalog {
            Some(bytes) => Effects::of_catalog(bytes, read_index, Some(&results)),
            None => Effects::empty(Stage::Whole, read_index, Some(&results)),
        };
        (ordinal, reply) = match entry.append(&of_procedure(effects, procedure.session)) {
            Ok((ordinal, Reply::Effects(answer))) => (Some(ordinal), Reply::Atomic(answer)),
            Ok((ordinal, reply)) => (Some(ordinal), reply),
            Err(_) => (None, Reply::Outdated),
        };
    }
    Some((Landing { token, ordinal, reply }, results.len()))
}
