//! `firn get`: prints the value of one key.

use std::ffi::OsString;
use std::io::Write;

use clap::Args;

use crate::exit::{Exit, Failure, Result};
use crate::flags::{KeyArgs, StoreArgs};
use crate::output::{self, Format};
use crate::store::{Access, Store};
use crate::text::escape;

/// Print the value of a key
///
/// Exits with code 1 if the key does not exist.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn get greeting\n  firn get logo.png > logo.png\n  firn get greeting --format json"
)]
pub(crate) struct GetArgs {
    /// Key to read
    #[arg(value_name = "KEY")]
    pub(crate) key: OsString,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "raw")]
    pub(crate) format: Format,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

pub(crate) fn run(args: &GetArgs) -> Result<()> {
    let key = super::key_bytes(&args.key, args.keys)?;
    let store = Store::open(&args.store, Access::Read)?;
    let Some(item) = store.get(&key)? else {
        return Err(Failure::new(
            Exit::NotFound,
            format!("no key {}", escape(&key)),
        ));
    };
    let mut out = output::stdout();
    match args.format {
        Format::Raw => {
            out.write_all(&item.value)?;
            // On a terminal, add a newline so that the shell prompt starts on its own line.
            if output::stdout_is_terminal() && !item.value.ends_with(b"\n") {
                out.write_all(b"\n")?;
            }
        }
        Format::Text => writeln!(out, "{}", escape(&item.value))?,
        Format::Table => {
            let mut table = output::Table::new(&["key", "value", "version", "expires_at_ms"]);
            let expires = item.expires_at_ms.map_or("-".into(), |ms| ms.to_string());
            table.row([
                escape(&key),
                escape(&item.value),
                item.version.to_string(),
                expires,
            ]);
            table.print(&mut out)?;
        }
        Format::Json | Format::Ndjson => {
            let mut line = Vec::new();
            output::push_json(
                &mut line,
                &key,
                Some(&item.value),
                item.version,
                item.expires_at_ms,
            );
            line.push(b'\n');
            out.write_all(&line)?;
        }
    }
    out.flush()?;
    store.close()
}
