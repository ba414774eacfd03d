//! `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY` and `FLUSHDB` in a script or a block. They need an unsharded database, all of whose keys the
//! procedure sees. They read it page by page, in as many slices as that takes. A follower may also scan its shard's part of a sharded one.

use generation_proto::glob::Glob;
use generation_proto::txn::{Action, Step};

use super::{Calls, Halt, Pending, Started};
use crate::command::Command;
use crate::parser::{Args, OwnedArgs};
use crate::procedure::Listing;
use crate::rows::Rows;
use crate::scan::{ScanArgs, check_flush, matches};
use crate::value::{Error, PAGE, Protocol, Value};

/// What looking at one entry counts as, in Lua instructions, and the bytes of keys that count as one.
const ENTRY_WORK: usize = 10;
const BYTES_PER_WORK: usize = 16;

/// Keys that one page asks for, at most.
const PAGE_KEYS: usize = 1_024;

/// What becomes of the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    Page,
    All,
    Count,
    Deletion,
    /// The first from a random position on. With whether the search has yet to start again from the first position.
    Any {
        wraps: bool,
    },
}

/// How far such a command is.
pub(in crate::procedure) struct Walk {
    goal: Goal,
    scan: ScanArgs,
    /// Where the next page starts, and whether there is one.
    cursor: u32,
    has_ended: bool,
    /// The keys of the last page, and how many of them are done.
    page: OwnedArgs,
    done: usize,
    count: usize,
    found: Rows,
}

impl Calls<'_> {
    /// Starts a [keyspace](Command::is_keyspace) command. Its own errors are its reply.
    pub(in crate::procedure) fn keyspace(&mut self, command: Command, args: Args<'_>, protocol: Protocol) -> Started {
        let database = self.database;
        let name = command.spec().name;
        let scans_shard = command == Command::Scan && self.slot.is_some() && self.draft.is_follower();
        if self.context.routing.placement.home(database).is_none() && !scans_shard {
            let error = format!(
                "ERR This command is not allowed from script: '{name}' needs an unsharded database (`generation database set \
                 {database} --unsharded`), see {PAGE}"
            );
            return Ok(Some(Error::from(error).into()));
        }
        if !scans_shard {
            self.check_slot(name.as_bytes())?;
        }
        let matching = |pattern| Ok(ScanArgs::of_pattern(Glob::new(pattern)?));
        let (goal, scan) = match command {
            Command::Scan => (Goal::Page, ScanArgs::new(args)),
            Command::Keys => (Goal::All, matching(args.at(1))),
            Command::DbSize => (Goal::Count, matching(b"*")),
            Command::RandomKey => (Goal::Any { wraps: true }, matching(b"*")),
            _ => (Goal::Deletion, check_flush(args).and_then(|()| matching(b"*"))),
        };
        let scan = match scan {
            Ok(scan) => scan,
            Err(error) => return Ok(Some(error.into())),
        };
        if goal == Goal::Deletion {
            self.draft.admit_flush(database)?;
        }
        let cursor = match goal {
            Goal::Any { .. } => self.draw_seed().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32,
            _ => scan.cursor,
        };
        self.walk(Walk {
            goal,
            scan,
            cursor: cursor as u32,
            has_ended: false,
            page: OwnedArgs::default(),
            done: 0,
            count: 0,
            found: Rows::new(protocol, self.context.limits, self.context.free_bytes),
        })
    }

    /// Goes on until the command ends or the slice is over.
    pub(super) fn walk(&mut self, mut walk: Walk) -> Started {
        let end = self.end_of_slice();
        while self.work < end {
            let Some(key) = walk.page.args().get(walk.done) else {
                if !walk.has_ended {
                    self.turn_page(&mut walk)?;
                    continue;
                }
                return Ok(Some(match walk.goal {
                    Goal::Page => Value::Array(vec![Value::bulk(walk.cursor.to_string()), walk.found.array()]),
                    Goal::All => walk.found.array(),
                    Goal::Count => Value::count(walk.count),
                    Goal::Deletion => Value::OK,
                    Goal::Any { .. } => Value::Nil,
                }));
            };
            walk.done += 1;
            match walk.goal {
                Goal::Any { .. } => return Ok(Some(Value::bulk(key))),
                Goal::Deletion => self.step(Step::new(key, Action::Delete), |_| ())?,
                _ if matches(&walk.scan.glob, key, |work| self.work += work).map_err(Halt::Failed)? => {
                    self.work += walk.found.push(&Value::Bulk(key.into())).map_err(Halt::Failed)?;
                }
                _ => {}
            }
        }
        self.postpone(Pending::Walk(walk))
    }

    fn turn_page(&mut self, walk: &mut Walk) -> Result<(), Halt> {
        let len = match walk.goal {
            Goal::Page => walk.scan.count.min(PAGE_KEYS),
            Goal::Any { .. } => 1,
            _ => PAGE_KEYS,
        };
        let listing = Listing {
            database: self.database,
            prefix: &walk.scan.glob.prefix(),
            page: (walk.cursor, len),
        };
        walk.page.clear();
        let (next, entries) = self.draft.list(listing, &mut |key, kind| {
            walk.count += 1;
            if walk.goal != Goal::Count && walk.scan.kind.is_none_or(|wanted| wanted == kind) {
                walk.page.push(key);
            }
        })?;
        self.work += ENTRY_WORK * entries.max(1) + walk.page.size() / BYTES_PER_WORK;
        (walk.cursor, walk.done) = (next, 0);
        walk.has_ended = match &mut walk.goal {
            Goal::Page => true,
            Goal::Any { wraps } => next == 0 && !std::mem::take(wraps),
            _ => next == 0,
        };
        Ok(())
    }
}
