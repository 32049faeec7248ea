//! `MONITOR`: streams the commands that this front end runs to monitoring clients.

pub(crate) mod redact;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use crate::clients::Client;

/// The clients in `MONITOR` mode.
#[derive(Debug, Default)]
pub struct Monitors {
    count: AtomicUsize,
    clients: RwLock<BTreeMap<u64, Arc<Client>>>,
}

fn quote(line: &mut String, arg: &[u8]) {
    line.push_str(" \"");
    for &byte in arg {
        let _ = match byte {
            b'"' | b'\\' => write!(line, "\\{}", char::from(byte)),
            b'\n' => line.write_str("\\n"),
            b'\r' => line.write_str("\\r"),
            b'\t' => line.write_str("\\t"),
            7 => line.write_str("\\a"),
            8 => line.write_str("\\b"),
            b' '..=b'~' => line.write_char(char::from(byte)),
            _ => write!(line, "\\x{byte:02x}"),
        };
    }
    line.push('"');
}

fn line<'a>(at_ms: u64, db: usize, source: &str, args: impl Iterator<Item = &'a [u8]>) -> String {
    let seconds = at_ms / 1_000;
    let micros = at_ms % 1_000 * 1_000;
    let mut line = format!("+{seconds}.{micros:06} [{db} {source}]");
    args.for_each(|arg| quote(&mut line, arg));
    line.push_str("\r\n");
    line
}

impl Monitors {
    /// Whether any client is monitoring.
    #[inline]
    pub fn any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Sends a command to all monitors. `args` must come from [`redact`]. `source` is the client's address, or `lua`.
    #[cold]
    pub(crate) fn broadcast<'a>(
        &self,
        at_ms: u64,
        db: usize,
        source: &str,
        args: impl Iterator<Item = &'a [u8]>,
    ) {
        let line = bytes::Bytes::from(line(at_ms, db, source, args));
        let mut counted = None;
        for client in self.clients.read().values() {
            client.push_message(&line, &mut counted);
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Arc<Client>>)) {
        let clients = &mut *self.clients.write();
        change(clients);
        self.count.store(clients.len(), Ordering::Relaxed);
    }

    /// Registers a monitor.
    pub(crate) fn join(&self, client: &Arc<Client>) {
        if !client.is_monitor() {
            client.record_monitor(true);
            self.change(|clients| drop(clients.insert(client.id, Arc::clone(client))));
        }
    }

    /// Unregisters a monitor.
    pub(crate) fn leave(&self, client: &Client) {
        if client.is_monitor() {
            client.record_monitor(false);
            self.change(|clients| drop(clients.remove(&client.id)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_one_line() {
        let shown = |args: &[&[u8]]| line(1_700_000_000_042, 3, "lua", args.iter().copied());
        assert_eq!(
            shown(&[b"set", b"a \"b\"\\", b"\n\x00\xff"]),
            "+1700000000.042000 [3 lua] \"set\" \"a \\\"b\\\"\\\\\" \"\\n\\x00\\xff\"\r\n"
        );
    }
}
