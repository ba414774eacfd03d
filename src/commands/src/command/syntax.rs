//! The notation in which a [row](super::table) gives the syntax of its command.
//!
//! ```text
//! syntax  WORD a literal   name a string   $name a key   #name an integer   %name a number
//!         [a b] optional   <a b> required   a|b either, inside those   a... repeated
//! ```

use super::Spec;

/// One argument in `COMMAND DOCS`.
#[derive(Debug, Default)]
pub(crate) struct Argument {
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    /// The literal that precedes it, or that it is.
    pub token: Option<&'static str>,
    /// The index of its key specification.
    pub key: Option<usize>,
    pub(crate) is_optional: bool,
    pub(crate) is_repeated: bool,
    /// Its token is repeated with it.
    pub(crate) repeats_token: bool,
    pub(crate) parts: Vec<Self>,
}

impl Argument {
    /// One argument for several in a row. A leading literal becomes the token of the rest.
    fn joined(mut parts: Vec<Self>) -> Self {
        let has_token = matches!(&parts[..], [first, _, ..] if first.kind == "pure-token" && !first.is_optional);
        let token = has_token.then(|| parts.remove(0).token).flatten();
        match &parts[..] {
            [only] if token.is_none() => Self {
                token: only.token,
                ..parts.remove(0)
            },
            [only] if only.token.is_none() && !only.is_optional => Self {
                token,
                ..parts.remove(0)
            },
            _ => Self {
                token,
                ..Self::of_parts("block", parts)
            },
        }
    }

    fn of_parts(kind: &'static str, parts: Vec<Self>) -> Self {
        let names: Vec<_> = parts.iter().map(|part| part.name.as_str()).collect();
        Self {
            name: names.join("-"),
            kind,
            parts,
            ..Self::default()
        }
    }
}

impl Spec {
    /// Its arguments and its summary.
    pub(crate) fn documents(&self) -> (Vec<Argument>, &'static str) {
        let (rest, summary) = self.manual.split_once(": ").unwrap_or_default();
        (Syntax { rest, keys: 0 }.sequence(), summary)
    }
}

/// Reads the notation of the module's header.
struct Syntax {
    rest: &'static str,
    /// The keys so far.
    keys: usize,
}

impl Syntax {
    fn take(&mut self, mark: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(mark);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn sequence(&mut self) -> Vec<Argument> {
        std::iter::from_fn(|| self.argument()).collect()
    }

    fn argument(&mut self) -> Option<Argument> {
        let is_optional = self.take("[");
        let mut argument = if is_optional || self.take("<") {
            let mut choices = vec![Argument::joined(self.sequence())];
            while self.take("|") {
                choices.push(Argument::joined(self.sequence()));
            }
            self.take(if is_optional { "]" } else { ">" });
            if choices.len() == 1 {
                choices.remove(0)
            } else {
                Argument::of_parts("oneof", choices)
            }
        } else {
            self.word()?
        };
        argument.is_optional = is_optional;
        if self.take("...") {
            (argument.is_repeated, argument.repeats_token) = (true, argument.token.is_some());
        }
        Some(argument)
    }

    fn word(&mut self) -> Option<Argument> {
        let rest = self.rest.trim_start();
        let (word, rest) = rest.split_at(rest.find([' ', '[', ']', '<', '>', '|', '.']).unwrap_or(rest.len()));
        let (kind, name) = match word.split_at_checked(1)? {
            ("$", name) => ("key", name),
            ("#", name) => ("integer", name),
            ("%", name) => ("double", name),
            _ if word.starts_with(char::is_lowercase) => ("string", word),
            _ => ("pure-token", word),
        };
        let key = (kind == "key").then_some(self.keys);
        (self.rest, self.keys) = (rest, self.keys + usize::from(key.is_some()));
        Some(Argument {
            name: name.to_lowercase(),
            kind,
            token: (kind == "pure-token").then_some(word),
            key,
            ..Argument::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Keys};

    /// The fewest words that some arguments take.
    fn least(arguments: &[Argument]) -> usize {
        let words = |argument: &Argument| {
            let own = match argument.kind {
                "pure-token" => 0,
                "block" => least(&argument.parts),
                "oneof" => argument.parts.chunks(1).map(least).min().unwrap(),
                _ => 1,
            };
            own + usize::from(argument.token.is_some())
        };
        arguments
            .iter()
            .filter(|argument| !argument.is_optional)
            .map(words)
            .sum()
    }

    #[test]
    fn the_syntax_of_every_row_agrees_with_its_arity_and_its_keys() {
        for spec in Command::ALL.iter().map(|command| command.spec()) {
            let (rest, summary) = spec.manual.split_once(": ").expect(spec.name);
            let mut syntax = Syntax { rest, keys: 0 };
            let words = 1 + least(&syntax.sequence());
            assert!(syntax.rest.trim().is_empty() && summary.ends_with('.'), "{}", spec.name);
            // The arity of a command with subcommands counts only their name.
            let arity = usize::from(spec.arity.unsigned_abs());
            assert!(
                words == arity || (spec.arity == -2 && words > arity),
                "{}: {words}",
                spec.name
            );
            assert_eq!(
                syntax.keys > 0,
                spec.keys != Keys::None && spec.group != "pubsub",
                "{}",
                spec.name
            );
        }
    }
}
