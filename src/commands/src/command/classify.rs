//! Tells from a command's row whether a client without a Redis connection may send it, and whether it is safe to run again.
//!
//! Native and HTTP clients have no table of commands. Their node must therefore decide whether a command can be repeated after a lost
//! reply, or has to run under its client's number.

use super::spec::{Flags, Kind};
use super::table::Command;
use crate::parser::Args;
use crate::word::Word;

/// What a command does, as far as that decides how a client without a connection runs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// It changes nothing, so it can be run again.
    Reads,
    /// It may write its keys.
    WritesKeys,
    /// It may change something other than its keys: it publishes, flushes, or changes scripts, functions or settings.
    ChangesServer,
    /// It reads or changes state that a connection keeps between commands.
    NeedsConnection,
}

/// The class of a command with these arguments.
pub fn classify(command: Command, args: Args<'_>) -> Class {
    let spec = command.spec();
    let reads = |subcommands: &[&str]| subcommands.contains(&Word::new(args.get(1).unwrap_or_default()).as_str());
    match (spec.kind, command.may_change()) {
        (Kind::Server, true) if spec.reading_subcommands.is_some_and(reads) => Class::Reads,
        (Kind::Server, true) => Class::ChangesServer,
        (Kind::Server, false) if !(spec.has(Flags::STATELESS) || command.is_keyspace()) => Class::NeedsConnection,
        (_, true) => Class::WritesKeys,
        (_, false) => Class::Reads,
    }
}

impl Command {
    /// Whether it changes anything outside its connection, with some arguments.
    pub fn may_change(self) -> bool {
        match self.spec().kind {
            Kind::Script => !self.has(Flags::ONLY_READS),
            _ => self.has_effects() || self.spec().reading_subcommands.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parser::OwnedArgs;

    #[test]
    fn a_class_follows_from_the_row_and_the_subcommand() {
        for (class, lines) in [
            (
                Class::Reads,
                "get k,ping,eval_ro s 0,evalsha_ro s 0,fcall_ro f 0,keys *,script LOAD s,function list,config get x,exec,subscribe c",
            ),
            (Class::WritesKeys, "hset k f v,blpop k 0,eval s 0,fcall f 0"),
            (
                Class::ChangesServer,
                "publish c m,flushdb,flushall,script flush,function load s,config set x y",
            ),
        ] {
            for line in lines.split(',') {
                let words: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
                assert_eq!(
                    classify(Command::of(words.args()).unwrap(), words.args()),
                    class,
                    "{line}"
                );
            }
        }
    }

    #[test]
    fn only_commands_about_a_connection_need_one() {
        let names = Command::ALL.iter().filter_map(|command| {
            let words = OwnedArgs::from_iter([command.spec().name.as_bytes()]);
            (classify(*command, words.args()) == Class::NeedsConnection).then_some(command.spec().name)
        });
        assert_eq!(
            names.collect::<Vec<_>>().join(" "),
            "discard watch unwatch hello auth quit reset select client role monitor unsubscribe punsubscribe sunsubscribe \
             cluster asking readonly readwrite sentinel"
        );
    }
}
