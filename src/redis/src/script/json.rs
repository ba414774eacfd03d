//! `cjson.encode` and `cjson.decode`.

use mlua::{Lua, LuaString, Table, Value};

use super::convert::{MAX_DEPTH, VALUE_COST};
use super::meter::Meter;

pub(super) fn decode(lua: &Lua, text: &LuaString, meter: &Meter) -> mlua::Result<Value> {
    meter.charge(2 * text.as_bytes().len())?;
    let parsed = serde_json::from_slice(&text.as_bytes()).map_err(mlua::Error::runtime)?;
    to_lua(lua, &parsed)
}

pub(super) fn encode(lua: &Lua, value: &Value, meter: &Meter) -> mlua::Result<LuaString> {
    let mut out = Vec::new();
    put(value, meter, 0, &mut out)?;
    lua.create_string(out)
}

fn to_lua(lua: &Lua, json: &serde_json::Value) -> mlua::Result<Value> {
    Ok(match json {
        serde_json::Value::Null => Value::NULL,
        serde_json::Value::Bool(truth) => Value::Boolean(*truth),
        serde_json::Value::Number(number) => number.as_f64().map_or(Value::NULL, Value::Number),
        serde_json::Value::String(text) => Value::String(lua.create_string(text)?),
        serde_json::Value::Array(items) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            items.iter().try_for_each(|item| table.raw_push(to_lua(lua, item)?))?;
            Value::Table(table)
        }
        serde_json::Value::Object(fields) => {
            let table = lua.create_table_with_capacity(0, fields.len())?;
            fields
                .iter()
                .try_for_each(|(name, item)| table.raw_set(name.as_str(), to_lua(lua, item)?))?;
            Value::Table(table)
        }
    })
}

fn put(value: &Value, meter: &Meter, depth: usize, out: &mut Vec<u8>) -> mlua::Result<()> {
    meter.count(VALUE_COST)?;
    let text = match value {
        Value::Nil | Value::LightUserData(_) => "null".to_owned(),
        Value::Boolean(truth) => truth.to_string(),
        Value::Integer(number) => format_number(*number as f64),
        Value::Number(number) if number.is_finite() => format_number(*number),
        Value::String(text) => {
            meter.count(text.as_bytes().len())?;
            put_string(&text.as_bytes(), out);
            return Ok(());
        }
        Value::Table(table) if depth < MAX_DEPTH => return put_table(table, meter, depth + 1, out),
        Value::Table(_) => return Err(mlua::Error::runtime("Cannot serialise, excessive nesting")),
        _ => {
            return Err(mlua::Error::runtime(format!(
                "Cannot serialise this {}",
                value.type_name()
            )));
        }
    };
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// A table whose keys are all positive integers is an array, and an empty one is an object.
fn put_table(table: &Table, meter: &Meter, depth: usize, out: &mut Vec<u8>) -> mlua::Result<()> {
    let mut len = Some(0);
    table.for_each(|key: Value, _: Value| {
        len = len
            .zip(key.as_integer().filter(|index| *index > 0))
            .map(|(len, index)| index.max(len));
        meter.count(VALUE_COST)
    })?;
    let start = out.len();
    let brackets = if let Some(len @ 1..) = len {
        for index in 1..=len {
            out.push(b',');
            put(&table.raw_get(index)?, meter, depth, out)?;
        }
        b"[]"
    } else {
        table.for_each(|key: Value, value: Value| {
            out.push(b',');
            match key {
                Value::String(_) => put(&key, meter, depth, out)?,
                Value::Integer(_) | Value::Number(_) => put_string(key.to_string()?.as_bytes(), out),
                _ => {
                    return Err(mlua::Error::runtime(
                        "Cannot serialise a key that is not a number or a string",
                    ));
                }
            }
            out.push(b':');
            put(&value, meter, depth, out)
        })?;
        b"{}"
    };
    // The opening bracket replaces the first comma.
    out.resize(out.len().max(start + 1), 0);
    out[start] = brackets[0];
    out.push(brackets[1]);
    Ok(())
}

fn put_string(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend([b'\\', byte]),
            8 => out.extend(b"\\b"),
            b'\t' => out.extend(b"\\t"),
            b'\n' => out.extend(b"\\n"),
            12 => out.extend(b"\\f"),
            b'\r' => out.extend(b"\\r"),
            0..32 | 127 => out.extend(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(byte),
        }
    }
    out.push(b'"');
}

/// As C's `%.14g`.
fn format_number(number: f64) -> String {
    let scientific = format!("{number:.13e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse().unwrap_or(0) {
        -4..14 => scientific.parse().unwrap_or(number).to_string(),
        exponent => format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.')),
    }
}
