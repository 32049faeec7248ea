//! `firn user` and `firn role`: manage users, roles and permissions.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use firn_api::code::Code;
use firn_api::http::UserBody;
use firn_api::text::percent_encode;
use firn_client::blocking::Client;
use serde_json::json;

use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::path;
use crate::flags::{KeyArgs, TlsArgs};
use crate::output::{self, ReportFormat, note};
use crate::store;
use crate::text::{self, KeyEncoding};

/// Flags that select the server for `firn user`, `firn role` and `firn top`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AccessArgs {
    /// Server address, or several nodes separated by commas; use https://ADDR for TLS [env: FIRN_SERVER]
    /// [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Manage users and their permissions
///
/// Creating the first user turns on authentication for all clients. The permissions are read, write and admin. Append
/// :NAMESPACE or :NAMESPACE/PREFIX to limit the scope of a permission.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn user set ada --new-password-file secret.txt --grant read --grant write --grant admin\n  firn user set app --grant read:default/app: --grant write:default/app: --user ada --password-file secret.txt\n  firn user token app ci --user ada --password-file secret.txt"
)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    pub(crate) action: UserAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserAction {
    /// List the users and their permissions
    List {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Create or update a user; attributes that are not given stay unchanged
    Set {
        /// User name
        name: String,
        /// File with the new password; `-` is stdin
        #[arg(long, value_name = "FILE", value_parser = path())]
        new_password_file: Option<PathBuf>,
        /// Permission (repeatable); replaces the user's own permissions, and `none` also removes its roles
        #[arg(long, value_name = "PERMISSION")]
        grant: Vec<String>,
        /// Role (repeatable); replaces the user's roles, and `none` removes them all
        #[arg(long, value_name = "ROLE")]
        role: Vec<String>,
        /// Channel pattern for PUBLISH and SUBSCRIBE (repeatable); replaces the user's patterns, and `none` removes
        /// them all
        #[arg(long, value_name = "PATTERN")]
        channel: Vec<String>,
        /// Whether the user may log in
        #[arg(long, value_name = "BOOL")]
        enabled: Option<bool>,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Create a token for a user and print it; the token is shown only once
    Token {
        /// User name
        name: String,
        /// Token label; an existing token with this label is revoked
        label: String,
        /// Revoke the token instead of creating it
        #[arg(long)]
        delete: bool,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Delete a user
    Delete {
        /// User name
        name: String,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Print the hash of a password for use in users_file
    Hash {
        /// File with the password; `-` is stdin
        #[arg(value_name = "FILE", default_value = "-", value_parser = path())]
        file: PathBuf,
    },
}

/// Manage roles, which are named sets of permissions
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  firn role set reader --grant read")]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    pub(crate) action: RoleAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleAction {
    /// List the roles and their permissions
    List {
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Create or replace a role
    Set {
        /// Role name
        name: String,
        /// Permission (repeatable)
        #[arg(long, value_name = "PERMISSION", required = true)]
        grant: Vec<String>,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Delete a role
    Delete {
        /// Role name
        name: String,
        #[command(flatten)]
        access: AccessArgs,
    },
}

/// Maximum size of a password file.
const MAX_PASSWORD_BYTES: usize = 4 << 10;

pub(super) fn connect(args: &AccessArgs) -> Result<Client> {
    args.tls.connect(&store::server(args.server.as_ref()))
}

/// Reads a password from a file and strips the line ending.
fn password(file: &Path) -> Result<String> {
    let bytes = crate::host::read_input(file, MAX_PASSWORD_BYTES)?;
    let text = firn_api::text::decode_saved(&bytes).map_err(Failure::usage)?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Failure::usage(format!(
            "{}: the file contains no password",
            file.display()
        )));
    }
    Ok(password.to_owned())
}

/// The list that a repeatable flag sets. `None` if the flag is absent, which leaves the attribute unchanged.
fn list_of(values: Vec<String>) -> Option<Vec<String>> {
    match &values[..] {
        [] => None,
        [one] if one == "none" => Some(Vec::new()),
        _ => Some(values),
    }
}

/// Writes the key prefix of a permission as the server reads it, with percent signs.
fn encode_grant(grant: &str, keys: KeyArgs) -> Result<String> {
    let Some((scope, prefix)) = grant.split_once('/') else {
        return Ok(grant.to_owned());
    };
    let encode = |bytes: &[u8]| format!("{scope}/{}", percent_encode(bytes, true));
    if keys.key_encoding != KeyEncoding::Text {
        return Ok(encode(&keys.key_encoding.decode(prefix.as_bytes())?));
    }
    // As text, a printed key would be saved, and allow nothing.
    let Some((encoding, bytes)) = text::as_printed_key(prefix.as_bytes()) else {
        return Ok(grant.to_owned());
    };
    Err(Failure::usage(format!(
        "the prefix of {grant} looks like a printed key: for that key, pass --key-encoding {encoding}, or write {}; \
         for this very text, write {}",
        encode(&bytes),
        encode(prefix.as_bytes())
    )))
}

fn encode_grants(grants: &[String], keys: KeyArgs) -> Result<Vec<String>> {
    grants
        .iter()
        .map(|grant| encode_grant(grant, keys))
        .collect()
}

fn has_user(client: &Client, name: &str) -> Result<bool> {
    Ok(client.users()?.iter().any(|user| user.name == name))
}

fn missing(kind: &str, name: &str) -> Failure {
    let detail =
        format!("there is no {kind} {name:?}, so nothing was changed; see `firn {kind} list`");
    Failure::new(Exit::NotFound, detail)
}

/// Reports the outcome of a deletion. Send it even if the user or role is not listed: only its reply tells whether a
/// shard that is down has missed an earlier deletion.
fn report_deletion(
    kind: &str,
    name: &str,
    was_listed: bool,
    deleted: std::result::Result<(), firn_client::Error>,
) -> Result<()> {
    match deleted {
        Ok(()) if was_listed => {
            note(format_args!("deleted {kind} {name}"));
            Ok(())
        }
        Ok(()) => Err(missing(kind, name)),
        Err(error) if !was_listed && error.code() == Some(Code::OutcomeUnknown) => {
            let advice = format!(
                "this server has no {kind} {name:?}, but a shard that has missed its deletion may still accept it"
            );
            Err(Failure::from(error).advise(advice))
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether a change takes something away, and gives nothing.
fn only_revokes(change: &UserBody) -> bool {
    let lists = [&change.grants, &change.roles, &change.channels];
    let mut lists = lists.into_iter().flatten().peekable();
    let takes = change.enabled == Some(false) || lists.peek().is_some();
    let gives = change.enabled == Some(true)
        || change.password.is_some()
        || lists.any(|list| !list.is_empty());
    takes && !gives
}

fn set(client: &Client, name: &str, change: &UserBody) -> Result<()> {
    let is_new = !has_user(client, name)?;
    if is_new && only_revokes(change) {
        return Err(missing("user", name));
    }
    client.set_user(name, change)?;
    if is_new {
        note(format_args!("created the new user {name}"));
    } else {
        note(format_args!("saved user {name}"));
    }
    Ok(())
}

fn create_token(client: &Client, name: &str, label: &str) -> Result<()> {
    let is_new = !has_user(client, name)?;
    let created = client.create_token(name, label)?;
    let mut out = output::stdout();
    writeln!(out, "{}", created.token)?;
    out.flush()?;
    if is_new {
        note(format_args!("created the new user {name}"));
    }
    if let Some(warning) = created.warning {
        output::warn(format_args!("warning: {warning}"));
    }
    Ok(())
}

pub(crate) fn run(args: UserArgs) -> Result<()> {
    match args.action {
        UserAction::List { format, access } => list(&connect(&access)?, format),
        UserAction::Set {
            name,
            new_password_file,
            grant,
            role,
            channel,
            enabled,
            keys,
            access,
        } => {
            let grants = list_of(encode_grants(&grant, keys)?);
            let mut roles = list_of(role);
            if grants.as_ref().is_some_and(Vec::is_empty) {
                roles.get_or_insert_default();
            }
            let change = UserBody {
                enabled,
                password: new_password_file.as_deref().map(password).transpose()?,
                grants,
                roles,
                channels: list_of(channel),
                ..UserBody::default()
            };
            set(&connect(&access)?, &name, &change)
        }
        UserAction::Token {
            name,
            label,
            delete,
            access,
        } => {
            let client = connect(&access)?;
            if !delete {
                return create_token(&client, &name, &label);
            }
            let change = UserBody {
                delete_token: Some(label),
                ..UserBody::default()
            };
            client.set_user(&name, &change)?;
            Ok(())
        }
        UserAction::Delete { name, access } => {
            let client = connect(&access)?;
            let was_listed = has_user(&client, &name)?;
            report_deletion("user", &name, was_listed, client.delete_user(&name))
        }
        UserAction::Hash { file } => {
            let hash = firn_server::credentials::hash(&password(&file)?);
            let mut out = output::stdout();
            writeln!(out, "{}", hash.map_err(Failure::usage)?)?;
            Ok(out.flush()?)
        }
    }
}

fn list(client: &Client, format: ReportFormat) -> Result<()> {
    let users = client.users()?;
    if format == ReportFormat::Json {
        return output::print_json(&json!(users));
    }
    let mut table = output::Table::new(&["name", "enabled", "roles", "permissions", "tokens"]);
    for user in &users {
        // Rules from `ACL SETUSER` are shown in their original syntax.
        let permissions = [&user.grants[..], &user.keys, &user.commands].concat();
        table.row([
            user.name.clone(),
            if user.enabled { "yes" } else { "no" }.to_owned(),
            user.roles.join(" "),
            permissions.join(" "),
            user.tokens.join(" "),
        ]);
    }
    let mut out = output::stdout();
    table.print(&mut out)?;
    Ok(out.flush()?)
}

pub(crate) fn roles(args: RoleArgs) -> Result<()> {
    match args.action {
        RoleAction::List { access } => {
            let mut table = output::Table::new(&["name", "permissions"]);
            for (name, grants) in connect(&access)?.roles()? {
                table.row([name, grants.join(" ")]);
            }
            let mut out = output::stdout();
            table.print(&mut out)?;
            Ok(out.flush()?)
        }
        RoleAction::Set {
            name,
            grant,
            keys,
            access,
        } => {
            let grants = encode_grants(&grant, keys)?;
            let client = connect(&access)?;
            let is_new = !client.roles()?.contains_key(&name);
            client.set_role(&name, &grants)?;
            if is_new {
                note(format_args!("created the new role {name}"));
            } else {
                note(format_args!("saved role {name}"));
            }
            Ok(())
        }
        RoleAction::Delete { name, access } => {
            let client = connect(&access)?;
            let was_listed = client.roles()?.contains_key(&name);
            report_deletion("role", &name, was_listed, client.delete_role(&name))
        }
    }
}
