//! Checks of a function's arguments, with the messages of Lua's auxiliary library.

use crate::stack::{Index, Stack, Type};

impl Stack<'_> {
    /// Raises an error unless the argument has this type.
    pub fn check_type(&self, argument: Index, expected: Type) {
        if self.kind(argument) != expected {
            self.raise_type(argument, expected);
        }
    }

    /// Raises an error if the argument is missing.
    pub fn check_any(&self, argument: Index) {
        if self.kind(argument) == Type::None {
            self.raise_argument(argument, "value expected");
        }
    }

    pub(crate) fn check_string(&self, argument: Index) -> &[u8] {
        self.string(argument)
            .unwrap_or_else(|| self.raise_type(argument, Type::String))
    }

    pub(crate) fn check_number(&self, argument: Index) -> f64 {
        self.number(argument)
            .unwrap_or_else(|| self.raise_type(argument, Type::Number))
    }

    pub(crate) fn check_integer(&self, argument: Index) -> i64 {
        self.check_number(argument) as i64
    }

    pub(crate) fn optional_integer(&self, argument: Index) -> Option<i64> {
        (!self.is_absent(argument)).then(|| self.check_integer(argument))
    }

    /// The position of a string argument among some choices.
    pub(crate) fn check_choice(&self, argument: Index, choices: &[&str]) -> usize {
        let given = self.check_string(argument);
        let position = choices.iter().position(|choice| choice.as_bytes() == given);
        position.unwrap_or_else(|| self.raise_argument(argument, &format!("invalid option '{}'", shown(given))))
    }

    /// A key as a position in a sequence, if it is one.
    pub(crate) fn position(&self, key: Index) -> Option<i32> {
        let number = (self.kind(key) == Type::Number).then(|| self.check_number(key))?;
        (number.fract() == 0.0 && (1.0..=i32::MAX.into()).contains(&number)).then_some(number as i32)
    }

    fn raise_type(&self, argument: Index, expected: Type) -> ! {
        let expected = expected.name();
        let given = self.kind(argument).name();
        self.raise_argument(argument, &format!("{expected} expected, got {given}"))
    }
}

/// The start of a script's text, for a message.
pub(super) fn shown(text: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(256)])
}
