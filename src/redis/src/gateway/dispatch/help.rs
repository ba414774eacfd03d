//! The subcommand `HELP`, and the errors for subcommands that do not exist or have the wrong number of arguments.

use crate::command::{Command, Word};
use crate::parser::Args;
use crate::value::{Error, Value};

/// Answers a subcommand that nothing else has taken. `subcommands` has the syntax of each, beginning with its name.
pub(super) fn help_or_refusal(
    command: Command,
    subcommands: &[&'static str],
    args: Args<'_>,
) -> Result<Value<'static>, Error> {
    let name = command.spec().name;
    let verb = Word::new(args.at(1));
    if verb.as_str() == "help" && args.len() == 2 {
        let head = format!(
            "{} <subcommand> [<argument> ...]. Subcommands are:",
            name.to_uppercase()
        );
        let lines = subcommands.iter().map(|syntax| Value::status(syntax));
        return Ok(Value::Array(
            [Value::Status(head.into())].into_iter().chain(lines).collect(),
        ));
    }
    let mut names = subcommands.iter().filter_map(|syntax| syntax.split(' ').next());
    if names.any(|known| known.eq_ignore_ascii_case(verb.as_str())) {
        return Err(Error::arity(&format!("{name}|{}", verb.as_str())));
    }
    Err(Error::subcommand(args.at(1)))
}
