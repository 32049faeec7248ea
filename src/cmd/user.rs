//! `firn user` and `firn role`: manage users, roles and permissions.

use std::io::Write;
use std::path::Path;

use firn_api::http::UserBody;
use firn_client::blocking::Client;
use serde_json::json;

use crate::exit::{Failure, Result};
use crate::flags::{AccessArgs, RoleAction, RoleArgs, UserAction, UserArgs};
use crate::output::{self, ReportFormat, note};
use crate::store;

/// Maximum size of a password file.
const MAX_PASSWORD_BYTES: usize = 4 << 10;

fn connect(args: &AccessArgs) -> Result<Client> {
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

/// Returns `None` for an empty list, which leaves the attribute unchanged.
fn non_empty(list: Vec<String>) -> Option<Vec<String>> {
    (!list.is_empty()).then_some(list)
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
            access,
        } => {
            let grant = match &grant[..] {
                [one] if one == "none" => Some(Vec::new()),
                _ => non_empty(grant),
            };
            let change = UserBody {
                enabled,
                password: new_password_file.as_deref().map(password).transpose()?,
                grants: grant,
                roles: non_empty(role),
                channels: non_empty(channel),
                ..UserBody::default()
            };
            connect(&access)?.set_user(&name, &change)?;
            note(format_args!("saved user {name}"));
            Ok(())
        }
        UserAction::Token {
            name,
            label,
            delete,
            access,
        } => {
            let label = Some(label);
            let change = match delete {
                true => UserBody {
                    delete_token: label,
                    ..UserBody::default()
                },
                false => UserBody {
                    new_token: label,
                    ..UserBody::default()
                },
            };
            let token = connect(&access)?.set_user(&name, &change)?;
            let mut out = output::stdout();
            if let Some(token) = token {
                writeln!(out, "{token}")?;
            }
            Ok(out.flush()?)
        }
        UserAction::Delete { name, access } => {
            connect(&access)?.delete_user(&name)?;
            note(format_args!("deleted user {name}"));
            Ok(())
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
            access,
        } => {
            connect(&access)?.set_role(&name, &grant)?;
            note(format_args!("saved role {name}"));
            Ok(())
        }
        RoleAction::Delete { name, access } => {
            connect(&access)?.delete_role(&name)?;
            note(format_args!("deleted role {name}"));
            Ok(())
        }
    }
}
