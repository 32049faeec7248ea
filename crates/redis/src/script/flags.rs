//! The flags that a script declares in its shebang line, or a function when it is registered.

use crate::context::Context;
use crate::error::{CommandError, command_error, command_error_with};

/// Which commands a running script may call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Allowed {
    /// Commands that write or publish.
    pub(crate) write: bool,
    /// Commands that add data, which `maxmemory` refuses.
    pub(crate) grow: bool,
}

/// Declared flags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flags {
    /// `no-writes` is absent.
    pub(crate) writes: bool,
    /// `allow-oom`: the script may add data to a store that has reached `maxmemory`.
    pub(crate) allow_oom: bool,
}

impl Flags {
    /// Parses the shebang line of a script. `None`: the script has none.
    pub(crate) fn of_script(source: &[u8]) -> Result<Option<Self>, CommandError> {
        let Some(rest) = source.strip_prefix(b"#!") else {
            return Ok(None);
        };
        let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let line = String::from_utf8_lossy(line);
        let mut words = line.split_ascii_whitespace();
        let engine = words.next().unwrap_or_default();
        if !engine.eq_ignore_ascii_case("lua") {
            return Err(command_error_with(format!(
                "ERR Unexpected engine in script shebang: {engine}"
            )));
        }
        let mut flags = Self {
            writes: true,
            allow_oom: false,
        };
        for word in words {
            let Some(names) = word.strip_prefix("flags=") else {
                return Err(command_error_with(format!(
                    "ERR Unknown lua shebang option: {word}"
                )));
            };
            for name in names.split(',').filter(|name| !name.is_empty()) {
                match name {
                    "no-writes" => flags.writes = false,
                    "allow-oom" => flags.allow_oom = true,
                    "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => {
                        return Err(command_error_with(format!(
                            "ERR Unexpected flag in script shebang: {name}"
                        )));
                    }
                }
            }
        }
        Ok(Some(flags))
    }

    /// What a script with these flags may do now. Refuses one that writes to a full store.
    pub(crate) fn allowed(self, s: &Context) -> Result<Allowed, CommandError> {
        if self.writes && !self.allow_oom && s.kv().is_full() {
            return Err(command_error(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
            ));
        }
        Ok(Allowed {
            write: self.writes,
            grow: true,
        })
    }
}
