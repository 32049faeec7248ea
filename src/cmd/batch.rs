//! `firn batch`: applies operations from a file atomically.
//!
//! The lines become the body of `POST /v1/batch`. The server's code validates and applies it, also for a data
//! directory and for a dry run.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use firn_api::code::Code;
use firn_engine::Db;
use firn_import::input;
use firn_server::http::offline_batch;
use serde_json::{Map, Value};

use crate::cmd::batch_keys;
use crate::exit::{Exit, Failure, Result};
use crate::flags::{Durability, DurabilityArgs, KeyArgs, StoreArgs};
use crate::store::{Access, Store, open_db};
use crate::text::{KeyEncoding, json_error};
use crate::{host, output, signals};

/// Apply a batch of operations atomically
///
/// Reads one JSON object per line, in the format of the HTTP API's batch operations:
/// {"op":"put","key":"a","value":"x"}, {"op":"delete","key":"b"},
/// {"op":"delete_range","start":"c","end":"d"}, {"op":"check","key":"e","if_version":7},
/// {"op":"increment","key":"f","by":2}, {"op":"get","key":"g"}, {"op":"expire","key":"h","ttl":"1h"},
/// {"op":"persist","key":"i"}, {"op":"check_range","fingerprint":"..."},
/// {"op":"append","key":"last","prefix":"mail/","value":"x"}.
/// Any operation on a key accepts if_absent, if_exists or if_version. Use key_b64 and value_b64 for binary data, and
/// "type":"json" to put a document. Prints one line for each get, increment and append: the entry as JSON, or null.
/// `--key-encoding` applies to key, start, end and prefix.
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  printf '%s\\n' '{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}' '{\"op\":\"delete\",\"key\":\"b\"}' | firn batch"
)]
pub(crate) struct BatchArgs {
    /// File with the operations; `-` is stdin
    #[arg(value_name = "FILE", default_value = "-")]
    pub(crate) file: PathBuf,
    /// Dry run: validate the input without writing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print the version of the last write
    #[arg(long)]
    pub(crate) print_version: bool,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

/// The operations of the input.
struct Operations {
    /// The body of the request.
    body: Vec<u8>,
    /// The line number of each operation.
    lines: Vec<u64>,
    /// The indexes of the operations that have a result.
    with_result: Vec<usize>,
    key_encoding: KeyEncoding,
    /// Whether the user was told that a key looks like a printed one. Once is enough.
    has_noted_printed_key: bool,
}

impl Operations {
    fn read(file: &Path, key_encoding: KeyEncoding) -> Result<Self> {
        let mut input = input::open_text(file)?;
        let mut ops = Self {
            body: br#"{"ops":["#.to_vec(),
            lines: Vec::new(),
            with_result: Vec::new(),
            key_encoding,
            has_noted_printed_key: false,
        };
        let mut line = Vec::new();
        let mut number = 0;
        while input::next_json_line(&mut input, &mut line, &mut number)? > 0 {
            if line.trim_ascii().is_empty() {
                continue;
            }
            ops.push(&line)
                .map_err(|detail| Failure::usage(format!("line {number}: {detail}")))?;
            ops.lines.push(number);
        }
        ops.body.extend_from_slice(b"]}");
        Ok(ops)
    }

    fn push(&mut self, line: &[u8]) -> std::result::Result<(), String> {
        offline_batch::check_members(line).map_err(|e| json_error(&e))?;
        let mut members: Map<String, Value> =
            serde_json::from_slice(line).map_err(|e| json_error(&e))?;
        let member = |name| members.get(name).unwrap_or(&Value::Null);
        if !member("ns").is_null() {
            return Err("a batch cannot set ns per operation: pass the namespace with --ns".into());
        }
        if matches!(member("op").as_str(), Some("get" | "increment" | "append")) {
            self.with_result.push(self.lines.len());
        }
        if !self.lines.is_empty() {
            self.body.push(b',');
        }
        if self.key_encoding == KeyEncoding::Text {
            if !self.has_noted_printed_key {
                self.has_noted_printed_key = batch_keys::text_keys(&members)
                    .any(|key| super::note_printed_key(key.as_bytes()));
            }
            self.body.extend_from_slice(line);
            return Ok(());
        }
        batch_keys::decode(&mut members, self.key_encoding)?;
        serde_json::to_writer(&mut self.body, &members).map_err(|e| json_error(&e))
    }

    /// Rewrites an error message to name the input line of the failed operation instead of its index.
    fn name_line(&self, detail: &mut String, index: Option<u64>) {
        if let Some(index) = index
            && let Some(line) = self.lines.get(index as usize)
        {
            let cause = detail.trim_start_matches(&format!("operation {index}: "));
            *detail = format!("line {line}: {cause}");
        }
    }

    fn apply_to_db(
        &mut self,
        db: &Db,
        ns: &str,
        durability: Durability,
    ) -> firn_service::error::Result<Vec<u8>> {
        let body = std::mem::take(&mut self.body);
        offline_batch::apply(db, ns, body, durability.options().durability).map_err(|mut error| {
            self.name_line(&mut error.detail, error.index.map(u64::from));
            error
        })
    }

    /// Returns the body of the reply.
    fn apply(&mut self, store: &Store, durability: Durability) -> Result<Vec<u8>> {
        let client = match store {
            Store::Embedded { db, ns } => {
                return Ok(self.apply_to_db(db, ns.name(), durability)?);
            }
            Store::Remote(client) => client,
        };
        match client.batch_json(std::mem::take(&mut self.body), Some(durability.remote())) {
            Ok(reply) => Ok(reply.into()),
            Err(mut error) => {
                let index = error.problem().and_then(|problem| problem.index);
                self.name_line(&mut error.detail, index);
                Err(error.into())
            }
        }
    }

    /// Validates the batch by applying it to an empty, temporary database. A failed condition is not an error there.
    fn validate(&mut self, ns: &str) -> Result<()> {
        let dir = host::temp_dir("firn-batch")?;
        let db = signals::before_removal(|| open_db(dir.path(), None, Access::Create))?;
        db.namespace_or_create(ns)?;
        match self.apply_to_db(&db, ns, Durability::Buffered) {
            Err(error) if error.code != Code::ConditionFailed => Err(error.into()),
            _ => Ok(db.close()?),
        }
    }
}

pub(crate) fn run(args: &BatchArgs) -> Result<()> {
    let mut ops = Operations::read(&args.file, args.keys.key_encoding)?;
    let count = ops.lines.len();
    if args.dry_run {
        if count > 0 {
            ops.validate(&args.store.ns)?;
        }
        output::note(format_args!("{count} operations, nothing written"));
        return Ok(());
    }
    let store = Store::open_retrying(&args.store, Access::Create)?;
    if count == 0 {
        return store.close();
    }
    let reply = ops.apply(&store, args.durability.durability)?;
    store.close()?;
    let invalid = |error| Failure::new(Exit::Unreachable, format!("invalid response: {error}"));
    let reply: Value = serde_json::from_slice(&reply).map_err(invalid)?;
    let versions = reply["versions"].as_array();
    let versions =
        versions.ok_or_else(|| Failure::new(Exit::Unreachable, "the response has no versions"))?;
    let mut out = output::stdout();
    for index in ops.with_result {
        writeln!(out, "{}", reply["results"][index])?;
    }
    if args.print_version {
        let last = versions.iter().filter_map(Value::as_u64).max();
        writeln!(out, "{}", last.unwrap_or(0))?;
    }
    Ok(out.flush()?)
}
