//! Converts replies to Rust's types.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, Hash};

use bytes::Bytes;

use super::error::CommandError;
use super::value::{Value, parse};

/// A type that a reply can be converted to.
///
/// Numbers also convert from their decimal text, and to [`String`]. A map also converts to a sequence of pairs, and back. `()` takes any
/// reply that has no error.
pub trait FromValue: Sized {
    /// Converts a reply, unless it is of another type.
    fn from_value(value: &Value) -> Option<Self>;

    /// The same, but it may keep the reply's memory. A reply of another type is given back.
    #[doc(hidden)]
    fn from_owned(value: Value) -> Result<Self, Value> {
        Self::from_value(&value).ok_or(value)
    }
}

impl Value {
    /// Converts it. An error within it is reported as such, unless `T` can hold it.
    pub fn convert<T: FromValue>(self) -> Result<T, CommandError> {
        if let Self::Error(error) = self {
            return Err(error.into());
        }
        T::from_owned(self).map_err(|reply| match reply.first_error() {
            Some(error) => error.clone().into(),
            None => CommandError::Type {
                expected: std::any::type_name::<T>(),
                reply,
            },
        })
    }
}

macro_rules! conversions {
    ($($kind:ty),+ => $arms:tt) => {
        $(impl FromValue for $kind {
            fn from_value(value: &Value) -> Option<Self> {
                match value $arms
            }
        })+
    };
}

conversions!(i8, i16, i32, isize, u16, u32, u64, usize => {
    Value::Integer(number) => Self::try_from(*number).ok(),
    other => parse_text(other),
});
conversions!(i64 => {
    Value::Integer(number) => Some(*number),
    other => parse_text(other),
});
conversions!(f64 => {
    Value::Double(number) => Some(*number),
    other => parse_text(other),
});
conversions!(bool => {
    Value::Boolean(false) | Value::Integer(0) | Value::Nil => Some(false),
    Value::Boolean(true) | Value::Integer(1) => Some(true),
    Value::Bytes(status) if status == "OK" => Some(true),
    _ => None,
});

/// Parses a string, or the decimal text of a number.
fn parse_text<T: std::str::FromStr>(value: &Value) -> Option<T> {
    match value {
        Value::Bytes(text) => parse(text),
        number => parse(String::from_value(number)?.as_bytes()),
    }
}

macro_rules! byte_strings {
    ($($kind:ty => $copy:expr),+) => {
        $(impl FromValue for $kind {
            fn from_value(value: &Value) -> Option<Self> {
                let Value::Bytes(bytes) = value else { return None };
                Some($copy(bytes))
            }

            fn from_owned(value: Value) -> Result<Self, Value> {
                let Value::Bytes(bytes) = value else { return Err(value) };
                Ok(bytes.into())
            }
        })+
    };
}

byte_strings!(Vec<u8> => <[u8]>::to_vec, Bytes => Bytes::clone);

impl FromValue for String {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Bytes(bytes) => Self::from_utf8(bytes.to_vec()).ok(),
            Value::Integer(number) => Some(number.to_string()),
            Value::Double(number) => Some(number.to_string()),
            _ => None,
        }
    }

    fn from_owned(value: Value) -> Result<Self, Value> {
        match value {
            Value::Bytes(bytes) => {
                Self::from_utf8(bytes.into()).map_err(|error| Value::Bytes(error.into_bytes().into()))
            }
            other => Self::from_value(&other).ok_or(other),
        }
    }
}

impl FromValue for Value {
    fn from_value(value: &Value) -> Option<Self> {
        Some(value.clone())
    }

    fn from_owned(value: Value) -> Result<Self, Value> {
        Ok(value)
    }
}

impl FromValue for () {
    fn from_value(value: &Value) -> Option<Self> {
        value.first_error().is_none().then_some(())
    }
}

impl<T: FromValue> FromValue for Option<T> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Nil => Some(None),
            Value::Array(items) if items.is_empty() => Some(T::from_value(value)),
            other => T::from_value(other).map(Some),
        }
    }

    fn from_owned(value: Value) -> Result<Self, Value> {
        match &value {
            Value::Nil => Ok(None),
            Value::Array(items) if items.is_empty() => Ok(T::from_value(&value)),
            _ => T::from_owned(value).map(Some),
        }
    }
}

/// Scans, entries of streams and some pops give pairs as alternating names and values.
fn collect<T: FromValue, C: FromIterator<T>>(value: &Value) -> Option<C> {
    let of_pair = |pair: &(Value, Value)| T::from_value(&Value::Array(<[_; 2]>::from(pair.clone()).into()));
    match value {
        Value::Array(items) => items.iter().map(T::from_value).collect::<Option<C>>().or_else(|| {
            items
                .chunks(2)
                .map(|pair| T::from_value(&Value::Array(pair.into())))
                .collect()
        }),
        Value::Map(pairs) => pairs.iter().map(of_pair).collect(),
        _ => None,
    }
}

macro_rules! collections {
    ($([$($bounds:tt)+] $kind:ty;)+) => {
        $(impl<$($bounds)+> FromValue for $kind {
            fn from_value(value: &Value) -> Option<Self> {
                collect(value)
            }
        })+
    };
}

collections! {
    [T: FromValue] Vec<T>;
    [T: FromValue + Ord] BTreeSet<T>;
    [T: FromValue + Eq + Hash, S: BuildHasher + Default] HashSet<T, S>;
    [K: FromValue + Ord, V: FromValue] BTreeMap<K, V>;
    [K: FromValue + Eq + Hash, V: FromValue, S: BuildHasher + Default] HashMap<K, V, S>;
}

macro_rules! tuples {
    () => {};
    ($first:ident $($kind:ident)*) => {
        impl<$first: FromValue, $($kind: FromValue),*> FromValue for ($first, $($kind,)*) {
            fn from_value(value: &Value) -> Option<Self> {
                let Value::Array(items) = value else { return None };
                let mut items = items.iter();
                let tuple = ($first::from_value(items.next()?)?, $($kind::from_value(items.next()?)?,)*);
                items.next().is_none().then_some(tuple)
            }
        }
        tuples!($($kind)*);
    };
}

tuples!(A B C D E F G H);

#[cfg(test)]
mod tests {
    use super::*;

    fn to<T: FromValue>(reply: &str) -> Result<T, CommandError> {
        Value::decode(reply.replace(';', "\r\n").as_bytes()).unwrap().convert()
    }

    #[test]
    fn pairs_convert_from_each_of_their_shapes() {
        for reply in ["%1;+a;+1;", "*2;+a;:1;", "*1;*2;+a;,1;"] {
            assert_eq!(to(reply), Ok(BTreeMap::from([("a".to_owned(), 1_u32)])));
            assert_eq!(to(reply), Ok(vec![("a".to_owned(), 1_u32)]));
        }
        assert_eq!(to::<Option<(String, u32)>>("*0;"), Ok(None));
    }

    #[test]
    fn a_reply_converts_alike_whether_it_is_borrowed_or_owned() {
        fn check<T: FromValue + PartialEq + std::fmt::Debug>() {
            let strings = [&b"7"[..], b"\xff"].map(|bytes| Value::Bytes(bytes.into()));
            for value in strings
                .into_iter()
                .chain([Value::Nil, Value::Integer(7), Value::Array(Vec::new())])
            {
                assert_eq!(T::from_owned(value.clone()), T::from_value(&value).ok_or(value));
            }
        }
        check::<Vec<u8>>();
        check::<Bytes>();
        check::<String>();
        check::<Option<String>>();
        check::<Option<Value>>();
    }

    #[test]
    fn nothing_is_rounded_cut_or_ignored() {
        for reply in [":-1;", ",1.5;", "_;", "+x;"] {
            assert!(matches!(to::<u32>(reply), Err(CommandError::Type { .. })), "{reply}");
        }
        assert!(to::<(i64,)>("*2;:1;:2;").is_err());
        assert!(matches!(to::<()>("*2;:1;-OOM full;"), Err(CommandError::Server(error)) if error.code() == "OOM"));
        assert_eq!(to::<Vec<Value>>("*2;:1;-OOM full;").unwrap().len(), 2);
    }
}
