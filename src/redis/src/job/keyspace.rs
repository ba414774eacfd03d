//! `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY` and `FLUSHDB` in a script or a block. They need an unsharded database, all of whose keys the job sees.

use generation_proto::glob::Glob;
use generation_proto::txn::{Action, Step};

use super::Listing;
use super::calls::{Calls, Halt};
use crate::command::Command;
use crate::parser::Args;
use crate::scan::{GLOB_STEPS, ScanArgs, check_flush};
use crate::value::{Error, PAGE, Value};

/// What looking at one entry counts as, in Lua instructions.
const ENTRY_WORK: usize = 10;

/// Keys that one `SCAN` asks for, at most.
const PAGE_KEYS: usize = 1_024;

impl Calls<'_> {
    /// Executes a [keyspace](Command::is_keyspace) command. Its own errors are its reply.
    pub(super) fn keyspace(&mut self, command: Command, args: Args<'_>) -> Result<Value<'static>, Halt> {
        let (database, name) = (self.database, command.spec().name);
        if self.context.routing.placement.home(database).is_none() {
            let error = format!(
                "ERR This command is not allowed from script: '{name}' needs an unsharded database (`generation database set \
                 {database} --unsharded`), see {PAGE}"
            );
            return Ok(Error::from(error).into());
        }
        self.check_slot(name.as_bytes())?;
        if command == Command::RandomKey {
            return self.random_key();
        }
        let matching = |pattern| Ok(ScanArgs::of_pattern(Glob::new(pattern)?));
        let scan = match command {
            Command::Scan => ScanArgs::new(args),
            Command::Keys => matching(args.at(1)),
            _ => check_flush(args).and_then(|()| matching(b"*")),
        };
        let scan = match scan {
            Ok(scan) => scan,
            Err(error) => return Ok(error.into()),
        };
        let listing = Listing {
            database,
            prefix: &scan.glob.prefix(),
            page: (command == Command::Scan).then_some((scan.cursor as u32, scan.count.min(PAGE_KEYS))),
        };
        let (mut keys, mut count, mut bytes, mut steps, mut failure) = (Vec::new(), 0_usize, 0, GLOB_STEPS, None);
        let most_bytes = self.context.limits.max_txn_len();
        let (next, work) = self
            .draft
            .list(listing, &mut |key, kind| match scan.glob.matches(key, &mut steps) {
                Ok(true) if command == Command::DbSize => count += 1,
                Ok(true) if scan.kind.is_none_or(|wanted| wanted == kind) => {
                    bytes += key.len();
                    keys.extend((bytes <= most_bytes).then(|| key.to_vec()));
                }
                Ok(_) => {}
                Err(error) => failure = Some(Error::from(error)),
            })?;
        self.work += ENTRY_WORK * work + (GLOB_STEPS - steps);
        if let Some(error) = failure {
            return Err(Halt::Failed(error));
        }
        if bytes > most_bytes {
            return Err(super::stopped(&format_args!("the keys that '{name}' found exceed {most_bytes} bytes")).into());
        }
        if command == Command::FlushDb {
            for key in &keys {
                self.step(Step::new(key, Action::Delete), |_| ())?;
            }
            return Ok(Value::OK);
        }
        let keys = Value::Array(keys.into_iter().map(Value::bulk).collect());
        Ok(match command {
            Command::DbSize => Value::count(count),
            Command::Scan => Value::Array(vec![Value::bulk(next.to_string()), keys]),
            _ => keys,
        })
    }

    /// The first key from a random position on, or if there is none nearby, any.
    fn random_key(&mut self) -> Result<Value<'static>, Halt> {
        let (cursor, mut found) = (
            (self.draw_seed().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32,
            None,
        );
        for page in [Some((cursor, 1)), Some((0, 1)), None] {
            let listing = Listing {
                database: self.database,
                prefix: &[],
                page,
            };
            let (_, work) = self
                .draft
                .list(listing, &mut |key, _| _ = found.get_or_insert_with(|| Value::bulk(key)))?;
            self.work += ENTRY_WORK * work;
            if found.is_some() {
                break;
            }
        }
        Ok(found.unwrap_or(Value::Nil))
    }
}
