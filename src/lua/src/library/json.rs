//! `cjson`, with the interface, settings and messages of Lua CJSON 2.1.0. Strings are bytes, and need not be UTF-8.
//!
//! Settings last for one task. Each function has the number of its instance as an upvalue, since `cjson.new` makes more.

mod decode;
mod encode;

use super::MAX_DEPTH;
use crate::library_state::{JSON_DEFAULTS, JsonSettings};
use crate::stack::{Function, Index, Stack, Type};

/// The instances that one task may make.
const MAX_INSTANCES: usize = 10_000;

/// The choices of a switch, and of what NaN and the infinities are encoded as.
const SWITCH: &[&str] = &["off", "on"];
const INVALID_NUMBERS: &[&str] = &["off", "on", "null"];

#[derive(Clone, Copy)]
enum Setting {
    SparseConvert,
    SparseRatio,
    SparseSafe,
    EncodeDepth,
    DecodeDepth,
    Precision,
    KeepBuffer,
    EncodeInvalid,
    DecodeInvalid,
}

enum Values {
    Between(i32, i32),
    /// It is stored as its position.
    OneOf(&'static [&'static str]),
}

impl Setting {
    fn values(self) -> Values {
        match self {
            Self::SparseConvert | Self::KeepBuffer | Self::DecodeInvalid => Values::OneOf(SWITCH),
            Self::EncodeInvalid => Values::OneOf(INVALID_NUMBERS),
            Self::SparseRatio | Self::SparseSafe => Values::Between(0, i32::MAX),
            Self::EncodeDepth | Self::DecodeDepth => Values::Between(1, i32::MAX),
            Self::Precision => Values::Between(1, 14),
        }
    }
}

/// By [`Setting`].
#[derive(Clone, Copy)]
struct Settings(JsonSettings);

impl Settings {
    fn get(&self, setting: Setting) -> usize {
        self.0[setting as usize] as usize
    }

    fn depth(&self, setting: Setting) -> usize {
        self.get(setting).min(MAX_DEPTH)
    }
}

const FUNCTIONS: &[(&str, Function)] = &[
    ("encode", |stack| encode::encode(stack, only_argument(stack))),
    ("decode", |stack| decode::decode(stack, only_argument(stack))),
    ("encode_sparse_array", |stack| {
        configure(
            stack,
            &[Setting::SparseConvert, Setting::SparseRatio, Setting::SparseSafe],
        )
    }),
    ("encode_max_depth", |stack| configure(stack, &[Setting::EncodeDepth])),
    ("decode_max_depth", |stack| configure(stack, &[Setting::DecodeDepth])),
    ("encode_number_precision", |stack| {
        configure(stack, &[Setting::Precision])
    }),
    ("encode_keep_buffer", |stack| configure(stack, &[Setting::KeepBuffer])),
    ("encode_invalid_numbers", |stack| {
        configure(stack, &[Setting::EncodeInvalid])
    }),
    ("decode_invalid_numbers", |stack| {
        configure(stack, &[Setting::DecodeInvalid])
    }),
    ("new", new),
];

pub(super) fn open(stack: &Stack<'_>) {
    fill(stack, 0);
}

fn fill(stack: &Stack<'_>, instance: usize) {
    for &(name, function) in FUNCTIONS {
        stack.push_number(instance as f64);
        stack.push_closure(function, 1);
        stack.set_field(-2, name);
    }
    stack.push_null();
    stack.set_field(-2, "null");
    for (name, text) in [("_NAME", "cjson"), ("_VERSION", "2.1.0")] {
        stack.push_string(text);
        stack.set_field(-2, name);
    }
}

fn new(stack: &Stack<'_>) -> Index {
    let instances = &stack.context().libraries.json;
    let instance = instances.borrow().len();
    if instance > MAX_INSTANCES {
        stack.stop(format!("it made more than {MAX_INSTANCES} instances of cjson"));
    }
    instances.borrow_mut().push(JSON_DEFAULTS);
    stack.push_table(0);
    fill(stack, instance);
    1
}

/// The number and the settings of the running function's instance.
fn instance(stack: &Stack<'_>) -> (usize, Settings) {
    stack.push_upvalue(1);
    let instance = stack.check_integer(-1).unsigned_abs() as usize;
    stack.pop(1);
    (instance, Settings(stack.context().libraries.json.borrow()[instance]))
}

fn only_argument(stack: &Stack<'_>) -> Settings {
    if stack.top() != 1 {
        stack.raise_argument(1, "expected 1 argument");
    }
    instance(stack).1
}

/// Changes the settings for which there are arguments, and returns them all.
fn configure(stack: &Stack<'_>, settings: &[Setting]) -> Index {
    let count = Index::try_from(settings.len()).expect("invariant: there are few");
    if stack.top() > count {
        stack.raise_argument(count + 1, "found too many arguments");
    }
    while stack.top() < count {
        stack.push_nil();
    }
    let (number, mut current) = instance(stack);
    for (argument, &setting) in (1..).zip(settings) {
        let value = &mut current.0[setting as usize];
        match (setting.values(), stack.kind(argument)) {
            (_, Type::Nil) => {}
            (Values::OneOf(_), Type::Boolean) => *value = stack.is_true(argument).into(),
            (Values::OneOf(choices), _) => *value = stack.check_choice(argument, choices) as u32,
            (Values::Between(low, high), _) => {
                let given = stack.check_integer(argument);
                if given < low.into() || given > high.into() {
                    stack.raise_argument(1, &format!("expected integer between {low} and {high}"));
                }
                *value = given.unsigned_abs() as u32;
            }
        }
        match (setting.values(), *value) {
            (Values::Between(..), value) => stack.push_number(value.into()),
            (Values::OneOf(_), value @ (0 | 1)) => stack.push_boolean(value == 1),
            (Values::OneOf(choices), value) => stack.push_string(choices[value as usize]),
        }
        stack.context().libraries.json.borrow_mut()[number] = current.0;
    }
    count
}

/// The length of the start of a text that has no special byte, up to one piece.
fn plain_len(stack: &Stack<'_>, text: &[u8], is_special: impl Fn(u8) -> bool) -> usize {
    let piece = &text[..text.len().min(crate::meter::PIECE_BYTES)];
    let len = piece.iter().position(|&byte| is_special(byte)).unwrap_or(piece.len());
    stack.charge(1 + len / 4);
    len
}
