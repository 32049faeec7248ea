//! Converts RESP replies to Lua values, and the result of a script to a reply.

use mlua::{Lua, Table, Value};

use crate::redis::error::{CommandError, CommandResult, command_error, command_error_with};
use crate::redis::reply::{Proto, ReplyBuffer};
use crate::redis::script::json::lua_error;
use crate::redis::script::limits::{self, STOPPED};

/// Deepest nesting of tables in a reply.
const MAX_DEPTH: usize = 100;
/// Longest error or status message. The rest is cut off.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

fn line<'a>(reply: &'a [u8], at: &mut usize) -> Option<&'a [u8]> {
    let rest = reply.get(*at..)?;
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    *at += end + 2;
    Some(&rest[..end])
}

fn number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// A table with one field.
fn with(lua: &Lua, name: &str, value: Value) -> mlua::Result<Value> {
    let table = lua.create_table()?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

fn text(lua: &Lua, bytes: &[u8]) -> mlua::Result<Value> {
    lua.create_string(bytes).map(Value::String)
}

/// Converts the reply that starts at `at`, and moves `at` behind it.
pub(crate) fn to_lua(lua: &Lua, reply: &[u8], at: &mut usize) -> mlua::Result<Value> {
    let cut_short = || mlua::Error::runtime("a reply is cut short");
    let kind = *reply.get(*at).ok_or_else(cut_short)?;
    *at += 1;
    let head = line(reply, at).ok_or_else(cut_short)?;
    let len = || number(head).unwrap_or(-1);
    Ok(match kind {
        b'+' => with(lua, "ok", text(lua, head)?)?,
        b'-' => with(lua, "err", text(lua, head)?)?,
        b':' => Value::Integer(len()),
        b'$' | b'=' if len() >= 0 => {
            let end = *at + len() as usize;
            let bytes = reply.get(*at..end).ok_or_else(cut_short)?;
            *at = end + 2;
            match kind {
                b'$' => text(lua, bytes)?,
                _ => {
                    let inner = lua.create_table()?;
                    inner.raw_set("format", text(lua, &bytes[..3])?)?;
                    inner.raw_set("string", text(lua, &bytes[4..])?)?;
                    with(lua, "verbatim_string", Value::Table(inner))?
                }
            }
        }
        b'$' => Value::Boolean(false),
        b'*' | b'>' if len() >= 0 => {
            let table = lua.create_table_with_capacity(len() as usize, 0)?;
            for index in 1..=len() {
                table.raw_set(index, to_lua(lua, reply, at)?)?;
            }
            Value::Table(table)
        }
        b'*' => Value::Boolean(false),
        b'%' => {
            let table = lua.create_table()?;
            for _ in 0..len() {
                let key = to_lua(lua, reply, at)?;
                table.raw_set(key, to_lua(lua, reply, at)?)?;
            }
            with(lua, "map", Value::Table(table))?
        }
        b'~' => {
            let table = lua.create_table()?;
            for _ in 0..len() {
                table.raw_set(to_lua(lua, reply, at)?, true)?;
            }
            with(lua, "set", Value::Table(table))?
        }
        b',' => {
            let value = std::str::from_utf8(head)
                .ok()
                .and_then(|text| text.parse().ok());
            with(lua, "double", Value::Number(value.unwrap_or(f64::NAN)))?
        }
        b'#' => Value::Boolean(head == b"t"),
        b'(' => with(lua, "big_number", text(lua, head)?)?,
        _ => Value::Nil,
    })
}

/// Makes text from a script safe for a reply that ends at a line break.
pub(crate) fn one_line(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text[..text.len().min(MAX_MESSAGE_BYTES)]);
    text.replace(['\r', '\n'], " ")
}

/// The text of an error reply, from the `err` field of a table.
pub(crate) fn error_text(text: &[u8]) -> String {
    let text = one_line(text);
    let trimmed = text.trim_start_matches('-').trim_end();
    match trimmed.is_empty() {
        true => "ERR unknown error".to_owned(),
        false => trimmed.to_owned(),
    }
}

fn checked<T>(result: mlua::Result<T>) -> Result<T, CommandError> {
    result.map_err(|error| command_error_with(format!("ERR {}", lua_error(&error))))
}

/// Writes the result of a script. A table may contain itself many times, so size and time are limited.
pub(crate) struct Encoder {
    pub(crate) out: ReplyBuffer,
    /// Whether the script called `redis.setresp(3)`.
    is_v3: bool,
    max_bytes: usize,
}

impl Encoder {
    pub(crate) fn new(proto: Proto, is_v3: bool, max_bytes: usize) -> Self {
        let mut out = ReplyBuffer::new();
        out.proto = proto;
        Self {
            out,
            is_v3,
            max_bytes,
        }
    }

    /// Call before writing `len` more bytes.
    fn admit(&self, len: usize) -> CommandResult {
        if self.out.bytes.len() + len > self.max_bytes {
            return Err(command_error_with(format!(
                "ERR the reply of a script has at most {} bytes; return less, or raise limits.body_bytes",
                self.max_bytes
            )));
        }
        charge(1 + len / 256)
    }

    pub(crate) fn value(&mut self, value: &Value, depth: usize) -> CommandResult {
        self.admit(value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        let out = &mut self.out;
        match value {
            _ if depth > MAX_DEPTH => out.error("ERR reached lua stack limit"),
            Value::String(text) => out.bulk(&text.as_bytes()),
            Value::Integer(value) => out.int(*value),
            Value::Number(value) => out.int(*value as i64),
            Value::Boolean(is) if self.is_v3 && out.proto == Proto::V3 => out.boolean(*is),
            Value::Boolean(true) => out.int(1),
            Value::Table(table) => self.table(table, depth + 1)?,
            Value::Error(error) => {
                out.error(&format!("ERR {}", one_line(lua_error(error).as_bytes())))
            }
            _ => out.null(),
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> CommandResult {
        let field = |name| checked(table.raw_get::<Value>(name));
        if let Value::String(text) = field("err")? {
            self.out.error(&error_text(&text.as_bytes()));
        } else if let Value::String(text) = field("ok")? {
            self.out.simple(&one_line(&text.as_bytes()));
        } else if let Some(value) = as_double(&field("double")?) {
            self.out.double(value);
        } else if let Value::Table(map) = field("map")? {
            self.out.map(count_pairs(&map)?);
            for pair in map.pairs::<Value, Value>() {
                let (key, value) = checked(pair)?;
                self.value(&key, depth)?;
                self.value(&value, depth)?;
            }
        } else if let Value::Table(set) = field("set")? {
            self.out.set(count_pairs(&set)?);
            for pair in set.pairs::<Value, Value>() {
                self.value(&checked(pair)?.0, depth)?;
            }
        } else if let Value::String(text) = field("big_number")? {
            self.out.big_number(&one_line(&text.as_bytes()));
        } else if let Value::Table(inner) = field("verbatim_string")?
            && let Value::String(format) = checked(inner.raw_get("format"))?
            && let Value::String(text) = checked(inner.raw_get("string"))?
        {
            self.admit(text.as_bytes().len())?;
            self.out.verbatim_of(&format.as_bytes(), &text.as_bytes());
        } else {
            // An array ends before the first nil.
            let item = |at: usize| checked(table.raw_get::<Value>(at + 1));
            let mut len = 0;
            while !item(len)?.is_nil() {
                len += 1;
                charge(1)?;
            }
            self.out.array(len);
            for at in 0..len {
                self.value(&item(at)?, depth)?;
            }
        }
        Ok(())
    }
}

fn charge(work: usize) -> CommandResult {
    match limits::charge(work) {
        true => Ok(()),
        false => Err(command_error(STOPPED)),
    }
}

fn as_double(value: &Value) -> Option<f64> {
    match value {
        Value::Number(value) => Some(*value),
        Value::Integer(value) => Some(*value as f64),
        _ => None,
    }
}

/// Counts without collecting: mlua can hold only a few thousand Lua values at a time.
fn count_pairs(table: &Table) -> Result<usize, CommandError> {
    let mut count = 0;
    for pair in table.pairs::<Value, Value>() {
        checked(pair)?;
        count += 1;
        charge(1)?;
    }
    // Iterating also skips emptied slots, of which a table may have millions.
    limits::charge_up_to(1, usize::MAX / 2);
    Ok(count)
}
