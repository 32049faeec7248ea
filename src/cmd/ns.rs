//! `firn ns`: lists, creates and drops namespaces.

use std::io::Write;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use crate::exit::{Exit, Failure, Result};
use crate::flags::StoreArgs;
use crate::output;
use crate::store::{Access, DEFAULT_NAMESPACE, Store};
use crate::text::escape;

/// List, create and drop namespaces
#[derive(Debug, Args)]
pub(crate) struct NsArgs {
    #[command(subcommand)]
    pub(crate) action: NsAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NsAction {
    /// List the namespaces
    List {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "text")]
        format: NsFormat,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Create a namespace (exit code 1 if it exists)
    Create {
        /// Namespace name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Drop a namespace and all of its keys
    Drop {
        /// Namespace name
        #[arg(value_name = "NAME")]
        name: String,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        store: StoreArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NsFormat {
    /// One name per line
    Text,
    /// Names with estimated key counts
    Table,
    /// One JSON document
    Json,
}

pub(crate) fn run(args: NsArgs) -> Result<()> {
    match args.action {
        NsAction::List { format, store } => list(format, store),
        NsAction::Create { name, store } => {
            let store = open(store, Access::Create)?;
            if !store.create_namespace(&name)? {
                return Err(Failure::new(
                    Exit::NotFound,
                    format!("namespace {name:?} already exists"),
                ));
            }
            store.close()
        }
        NsAction::Drop { name, yes, store } => {
            super::confirm(
                yes,
                &format!("this drops namespace {name:?} and everything in it"),
            )?;
            let store = open(store, Access::Write)?;
            store.drop_namespace(&name)?;
            store.close()
        }
    }
}

/// Opens the default namespace. These commands ignore `--ns`, so that namespace need not exist.
fn open(args: StoreArgs, access: Access) -> Result<Store> {
    Store::open(
        &StoreArgs {
            ns: DEFAULT_NAMESPACE.to_owned(),
            ..args
        },
        access,
    )
}

fn list(format: NsFormat, args: StoreArgs) -> Result<()> {
    let store = open(args, Access::Read)?;
    let names = store.namespaces()?;
    if format == NsFormat::Json {
        let list: Vec<Value> = names
            .iter()
            .map(|(name, keys)| json!({ "name": name, "approximate_keys": keys }))
            .collect();
        output::print_json(&Value::from(list))?;
        return store.close();
    }
    let mut out = output::stdout();
    if format == NsFormat::Text {
        for (name, _) in &names {
            writeln!(out, "{}", escape(name.as_bytes()))?;
        }
    } else {
        let mut table = output::Table::new(&["name", "keys (estimated)"]);
        for (name, keys) in &names {
            let keys = keys.map_or("-".into(), |keys| keys.to_string());
            table.row([escape(name.as_bytes()), keys]);
        }
        table.print(&mut out)?;
    }
    out.flush()?;
    store.close()
}
