//! The `ACL` commands, and the translation of their rules to grants.
//!
//! A key pattern becomes a grant on a prefix in every numbered database, so patterns other than `PREFIX*` are rejected.
//! Command rules apply to Redis commands. For other requests, a user may read if the rules allow all of `@read` except
//! `@dangerous`, and may write if they allow all of `@write` except `@dangerous`. A user who may run every command on
//! all keys has every permission. Administrative commands require the `admin` permission as well as a rule that allows
//! them. For those that only read diagnostics, a rule that names them is enough.
//!
//! The grants and roles of `firn user` name namespaces, which a key pattern cannot. They have rules of their own, so
//! that `ACL LIST` shows all that a user may do, and `ACL SETUSER` accepts what it shows. `-@all`, `-@read` and
//! `-@write` restrict them in every protocol.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_service::access::{Grant, Right, User, secret};
use firn_service::error::Error;
use firn_service::redis::spec::{CATEGORIES, ExecMode};
use firn_service::redis::{DATABASES, database_name, glob};

use crate::auth::may_use_all;
use crate::clients::wait_for_mailboxes;
use crate::command::{Allowed, Table};
use crate::parse::{Args, integer};
use crate::session::{
    CommandError, SYNTAX, Session, bad_subcommand, command_error, command_error_with,
};

type CommandResult = Result<(), CommandError>;

/// The prefixes of the `ACL SETUSER` rules that add a grant and a role.
const GRANT_RULE: &str = "grant=";
const ROLE_RULE: &str = "role=";

/// The permissions of a pattern like `~app:*` or `%R~app:*`.
fn grants_of(pattern: &str) -> Result<Vec<(Right, Vec<u8>)>, String> {
    let (rights, keys) = match pattern.split_once('~') {
        Some(("", keys)) => (&[Right::Read, Right::Write][..], keys),
        Some((kinds, keys)) => match kinds.to_ascii_uppercase().as_str() {
            "%R" => (&[Right::Read][..], keys),
            "%W" => (&[Right::Write][..], keys),
            "%RW" | "%WR" => (&[Right::Read, Right::Write][..], keys),
            _ => return Err("ERR Error in ACL SETUSER modifier: Syntax error".into()),
        },
        None => return Err("ERR Error in ACL SETUSER modifier: Syntax error".into()),
    };
    let (prefix, is_prefix) = glob::literal_prefix(keys.as_bytes());
    if !is_prefix || !keys.ends_with('*') {
        return Err(format!(
            "ERR Error in ACL SETUSER modifier '{pattern}': only prefix patterns are supported: use \
             PREFIX* with no other special characters"
        ));
    }
    Ok(rights
        .iter()
        .map(|&right| (right, prefix.clone()))
        .collect())
}

/// Derives a user's grants from its key patterns and command rules.
fn derive_grants(table: &Table, user: &mut User) -> Result<(), String> {
    let allowed =
        Allowed::from_rules(table, &user.commands).map_err(|error| format!("ERR {error}"))?;
    user.over_resp = Vec::new();
    user.elsewhere = Vec::new();
    for pattern in &user.keys {
        for (right, prefix) in grants_of(pattern)? {
            let category = if right == Right::Read {
                "read"
            } else {
                "write"
            };
            let has_whole_category = allowed.has_all(table, category);
            for index in 0..DATABASES {
                let grant = Grant {
                    right,
                    namespace: Some(database_name(index)),
                    prefix: prefix.clone(),
                };
                if has_whole_category {
                    user.elsewhere.push(grant.clone());
                }
                user.over_resp.push(grant);
            }
        }
    }
    let has_all_keys = user.keys.iter().any(|pattern| pattern == "~*");
    if has_all_keys && allowed.has_all(table, "all") {
        user.elsewhere = Right::ALL.map(Grant::everywhere).to_vec();
        user.over_resp = user.elsewhere.clone();
    }
    Ok(())
}

/// Changes a user by a rule of `ACL SETUSER`. `position` counts the rules from 1; `old_hashes` are the user's
/// passwords before the command. `keyless_roles` give no access to keys.
fn apply(
    user: &mut User,
    rule: &str,
    position: usize,
    old_hashes: &[String],
    keyless_roles: &[String],
) -> Result<(), String> {
    // Errors give the rule's position instead of its text, which may be a password, with or without its `>`.
    let rule_error = |detail: &str| {
        Err(format!(
            "ERR Error in ACL SETUSER modifier '(rule {position})': {detail}"
        ))
    };
    match rule.to_ascii_lowercase().as_str() {
        "on" => user.enabled = true,
        "off" => user.enabled = false,
        "nopass" => {
            user.nopass = true;
            user.passwords.clear();
        }
        "resetpass" => {
            user.nopass = false;
            user.passwords.clear();
        }
        "allkeys" => user.keys = vec!["~*".into()],
        "resetkeys" => {
            user.keys.clear();
            user.grants.retain(|grant| grant.right == Right::Admin);
            user.roles.retain(|role| keyless_roles.contains(role));
        }
        "allchannels" => user.channels = vec!["*".into()],
        "resetchannels" => user.reset_channels(),
        "allcommands" | "+@all" => user.commands = vec!["+@all".into()],
        "nocommands" | "-@all" => remove_all_commands(user),
        "reset" => *user = new_user(),
        "sanitize-payload" | "skip-sanitize-payload" => {}
        "clearselectors" => {}
        lower if lower.starts_with(GRANT_RULE) => {
            let Ok(grant) = Grant::parse(&rule[GRANT_RULE.len()..]) else {
                return rule_error("expected a permission such as grant=read:NAMESPACE/PREFIX");
            };
            if !user.grants.contains(&grant) {
                user.grants.push(grant);
            }
        }
        lower if lower.starts_with(ROLE_RULE) => {
            let role = rule[ROLE_RULE.len()..].to_owned();
            if !user.roles.contains(&role) {
                user.roles.push(role);
            }
        }
        lower => match rule.chars().next() {
            Some('>') => {
                let existing = [old_hashes, &user.passwords].concat();
                let hash = secret::reuse_or_hash(&rule.as_bytes()[1..], &existing)
                    .map_err(|e| format!("ERR {}", e.detail))?;
                if !user.passwords.contains(&hash) {
                    user.passwords.push(hash);
                }
                user.nopass = false;
            }
            Some('<') => {
                let before = user.passwords.len();
                user.passwords
                    .retain(|stored_hash| !secret::matches(&rule.as_bytes()[1..], stored_hash));
                if user.passwords.len() == before {
                    return rule_error(
                        "The password you are trying to remove from the user does not exist",
                    );
                }
            }
            Some('#' | '!') => {
                let stored_hash = format!("sha256:{}", &lower[1..]);
                if !secret::is_hash(&stored_hash) {
                    return rule_error(
                        "The provided password hash must be exactly 64 characters and contain only lowercase \
                         hexadecimal characters",
                    );
                }
                user.passwords.retain(|other| *other != stored_hash);
                if rule.starts_with('#') {
                    user.passwords.push(stored_hash);
                    user.nopass = false;
                }
            }
            Some('~' | '%') => {
                grants_of(rule)?;
                if !user.keys.iter().any(|existing_rule| existing_rule == rule) {
                    user.keys.push(rule.to_owned());
                }
            }
            Some('&') => {
                if !user
                    .channels
                    .iter()
                    .any(|existing_rule| *existing_rule == rule[1..])
                {
                    user.channels.push(rule[1..].to_owned());
                }
            }
            Some('+' | '-') => {
                // The rule replaces earlier ones for the same subject, and for the subcommands of a container.
                user.commands.retain(|existing_rule| {
                    let subject = &existing_rule[1..];
                    subject != &lower[1..] && subject.split('|').next() != Some(&lower[1..])
                });
                user.commands.push(lower.to_owned());
            }
            Some('(') => return rule_error("selectors are not supported: create a user for each"),
            _ => return rule_error("Syntax error"),
        },
    }
    Ok(())
}

/// Applies `-@all`. It also bans the category of each right that the user's grants or roles may give, because those
/// work outside Redis commands too. `-@all` cannot stand for these bans, because every new user starts with it.
fn remove_all_commands(user: &mut User) {
    let mut commands = vec!["-@all".to_owned()];
    for right in Right::ALL {
        let is_granted = user.grants.iter().any(|grant| grant.right == right);
        let stays_banned = !user.grants.is_empty() && user.is_banned_from(right);
        if is_granted || stays_banned || !user.roles.is_empty() {
            commands.push(format!("-@{right}"));
        }
    }
    user.commands = commands;
}

/// Handles a user who had no command rules, and so could run all commands. If the first rules only remove commands,
/// inserts `+@all` before them, so that the user keeps the other commands. If a rule adds a command, the rules are
/// taken as the complete list of allowed commands.
fn keep_other_commands(user: &mut User) {
    let removes_some = |rule: &String| rule.starts_with('-') && rule != "-@all";
    let only_removes = !user.commands.is_empty() && user.commands.iter().all(removes_some);
    // Do not add `+@all` for a user with key patterns, because the combination could grant new permissions.
    if only_removes && user.keys.is_empty() {
        user.commands.insert(0, "+@all".into());
    }
}

/// The initial state of a user that `ACL SETUSER` creates.
fn new_user() -> User {
    User {
        enabled: false,
        commands: vec!["-@all".into()],
        ..User::default()
    }
}

fn text(bytes: &[u8]) -> Result<&str, CommandError> {
    std::str::from_utf8(bytes)
        .map_err(|_| command_error("ERR user names and rules must be valid UTF-8"))
}

/// Blocks until `work`, which lists or changes users, completes. Must run on the blocking pool.
fn wait<T>(s: &Session, work: impl Future<Output = Result<T, Error>>) -> Result<T, CommandError> {
    if s.multi.is_in_exec {
        return Err(command_error(
            "ERR users cannot be listed or changed inside a transaction",
        ));
    }
    Ok(tokio::runtime::Handle::current().block_on(work)?)
}

/// Waits until this server has closed the idle connections that a change of users has revoked.
fn wait_for_revocations(session: &Session) {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let clients = session.shared.clients.lock().values().cloned().collect();
    tokio::runtime::Handle::current().block_on(wait_for_mailboxes(clients, TIMEOUT));
}

pub(crate) fn setuser(s: &mut Session, args: Args<'_>) -> CommandResult {
    let name = text(args.get(2))?.to_owned();
    let rules = args
        .from(3)
        .iter()
        .map(|rule| text(rule).map(str::to_owned));
    let rules: Vec<_> = rules.collect::<Result<_, _>>()?;
    let service = s.service().clone();
    let mut keyless_roles = Vec::new();
    if rules.iter().any(|it| it.eq_ignore_ascii_case("resetkeys")) {
        let mut roles = wait(s, service.users())?.role;
        roles.retain(|_, role| role.grants.iter().all(|it| it.right == Right::Admin));
        keyless_roles.extend(roles.into_keys());
    }
    let table = s.table;
    let is_password = name.starts_with('>');
    let (error_sender, error_receiver) = std::sync::mpsc::channel();
    let change = move |before: Option<User>| {
        // The client omitted the user name, so a `>password` rule took its place. Reject it, because user names are
        // listed and logged.
        if before.is_none() && is_password {
            return Err(Error::invalid(
                "the user name is missing before the password",
            ));
        }
        let mut user = before.unwrap_or_else(new_user);
        let old_hashes = user.passwords.clone();
        let had_all_commands = user.commands.is_empty();
        let done = (1..)
            .zip(&rules)
            .try_for_each(|(at, rule)| apply(&mut user, rule, at, &old_hashes, &keyless_roles));
        if had_all_commands {
            keep_other_commands(&mut user);
        }
        match done.and_then(|()| derive_grants(table, &mut user)) {
            Ok(()) => Ok(Some(user)),
            Err(detail) => {
                let _ = error_sender.send(detail);
                Err(Error::invalid("invalid ACL rule"))
            }
        }
    };
    let changed = wait(s, service.change_user(&name, change));
    if let Some(detail) = error_receiver
        .try_iter()
        .last()
        .filter(|_| changed.is_err())
    {
        return Err(command_error_with(detail));
    }
    changed?;
    wait_for_revocations(s);
    s.out.ok();
    Ok(())
}

pub(crate) fn deluser(s: &mut Session, args: Args<'_>) -> CommandResult {
    let service = s.service().clone();
    let names = args.from(2).iter().map(text);
    let names: Vec<&str> = names.collect::<Result<_, _>>()?;
    let deleted = wait(s, service.delete_users(&names))?;
    wait_for_revocations(s);
    s.out.int(deleted as i64);
    Ok(())
}

/// The rules that give a user access to keys.
fn key_rules(user: &User) -> Vec<String> {
    let grants = user.grants.iter().map(|it| format!("{GRANT_RULE}{it}"));
    let roles = user.roles.iter().map(|it| format!("{ROLE_RULE}{it}"));
    let patterns = user.keys.iter().cloned();
    patterns.chain(grants).chain(roles).collect()
}

/// The rules that give a user access to channels.
fn channel_rules(user: &User) -> Vec<String> {
    let patterns = user.channel_patterns();
    patterns.map(|pattern| format!("&{pattern}")).collect()
}

/// The `ACL SETUSER` rules that describe a user.
fn rules(user: &User) -> Vec<String> {
    let mut rules = vec![if user.enabled { "on" } else { "off" }.to_owned()];
    if user.nopass {
        rules.push("nopass".into());
    }
    // Redis understands only SHA-256 hashes.
    let digests = user
        .passwords
        .iter()
        .filter_map(|stored_hash| stored_hash.strip_prefix("sha256:"));
    rules.extend(digests.map(|digest| format!("#{digest}")));
    if user.keys.is_empty() {
        rules.push("resetkeys".into());
    }
    rules.extend(key_rules(user));
    if user.channels.is_empty() || user.has_reset_channels() {
        rules.push("resetchannels".into());
    }
    rules.extend(channel_rules(user));
    rules.extend(user.commands.iter().cloned());
    rules
}

/// The users by name. With access control off, every client is the user `default`, as in Redis.
fn all_users(s: &mut Session) -> Result<BTreeMap<String, User>, CommandError> {
    let service = s.service().clone();
    let mut users = wait(s, service.users())?.user.clone();
    if !s.shared.core.store().access().is_on() {
        users.entry("default".into()).or_insert_with(|| User {
            nopass: true,
            keys: vec!["~*".into()],
            channels: vec!["*".into()],
            commands: vec!["+@all".into()],
            ..User::default()
        });
    }
    // Show `+@all` for a user without command rules. Here that user may run all commands, but in Redis's notation no
    // rules would mean no commands.
    for user in users.values_mut() {
        // Skip a user with key patterns, for whom `+@all` could suggest more permissions than the user has.
        if user.commands.is_empty() && user.keys.is_empty() {
            user.commands = vec!["+@all".into()];
        }
    }
    // Show `&*` for a user who needs no channel pattern.
    for (name, user) in &mut users {
        let caller = service.store().access().for_dry_run(name);
        if caller.is_some_and(|caller| caller.is_unrestricted()) && !user.has_reset_channels() {
            user.channels = vec!["*".into()];
        }
    }
    let is_configured = service
        .store()
        .access()
        .configured()
        .default_password
        .is_some();
    if is_configured && let Some(user) = users.get_mut("default") {
        user.commands = vec!["+@all".into()];
        // Hide the grants, because `~* +@all` already includes them.
        user.grants.clear();
    }
    Ok(users)
}

pub(crate) fn list(s: &mut Session, _: Args<'_>) -> CommandResult {
    let users = all_users(s)?;
    s.out.array(users.len());
    for (name, user) in &users {
        let line = format!("user {name} {}", rules(user).join(" "));
        s.out.bulk(line.as_bytes());
    }
    Ok(())
}

pub(crate) fn users(s: &mut Session, _: Args<'_>) -> CommandResult {
    let users = all_users(s)?;
    s.out.array(users.len());
    for name in users.keys() {
        s.out.bulk(name.as_bytes());
    }
    Ok(())
}

pub(crate) fn getuser(s: &mut Session, args: Args<'_>) -> CommandResult {
    let name = text(args.get(2))?;
    let users = all_users(s)?;
    let Some(user) = users.get(name) else {
        s.out.null();
        return Ok(());
    };
    s.out.map(6);
    s.out.bulk(b"flags");
    let flags = [
        (user.enabled, "on"),
        (!user.enabled, "off"),
        (user.nopass, "nopass"),
    ];
    let flags: Vec<_> = flags.iter().filter(|(is, _)| *is).collect();
    s.out.set(flags.len());
    for (_, flag) in flags {
        s.out.bulk(flag.as_bytes());
    }
    s.out.bulk(b"passwords");
    let digests: Vec<_> = user
        .passwords
        .iter()
        .filter_map(|stored_hash| stored_hash.strip_prefix("sha256:"))
        .collect();
    s.out.array(digests.len());
    for digest in digests {
        s.out.bulk(digest.as_bytes());
    }
    for (field, value) in [
        ("commands", user.commands.join(" ")),
        ("keys", key_rules(user).join(" ")),
        ("channels", channel_rules(user).join(" ")),
    ] {
        s.out.bulk(field.as_bytes());
        s.out.bulk(value.as_bytes());
    }
    s.out.bulk(b"selectors");
    s.out.array(0);
    Ok(())
}

pub(crate) fn whoami(s: &mut Session, _: Args<'_>) -> CommandResult {
    let service = s.service().clone();
    s.out.bulk(service.caller().name().as_bytes());
    Ok(())
}

pub(crate) fn cat(s: &mut Session, args: Args<'_>) -> CommandResult {
    let names: Vec<&str> = match args.len() {
        2 => CATEGORIES
            .into_iter()
            .filter(|name| *name != "all")
            .collect(),
        3 => {
            let given = text(args.get(2))?;
            let category = given.to_ascii_lowercase();
            if !CATEGORIES.contains(&category.as_str()) {
                return Err(command_error_with(format!(
                    "ERR Unknown category '{given}'"
                )));
            }
            let rows = s
                .table
                .rows
                .iter()
                .filter(|command| command.is_in(&category));
            rows.map(|command| command.name).collect()
        }
        _ => return Err(bad_subcommand("ACL", args)),
    };
    s.out.array(names.len());
    for name in names {
        s.out.bulk(name.as_bytes());
    }
    Ok(())
}

pub(crate) fn genpass(s: &mut Session, args: Args<'_>) -> CommandResult {
    let bits = match args.len() {
        2 => 256,
        3 => integer(args.get(2)).filter(|bits| (1..=4096).contains(bits)).ok_or(command_error(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
        ))?,
        _ => return Err(SYNTAX),
    };
    let digits = (bits as usize).div_ceil(4);
    let mut password = String::new();
    while password.len() < digits {
        let token = secret::new_token()?;
        password.push_str(&secret::Digest::of(token.as_bytes()).to_string());
    }
    s.out.bulk(&password.as_bytes()[..digits]);
    Ok(())
}

pub(crate) fn dryrun(s: &mut Session, args: Args<'_>) -> CommandResult {
    let name = text(args.get(2))?;
    let Some(caller) = s.shared.core.store().access().for_dry_run(name) else {
        return Err(command_error_with(format!("ERR User '{name}' not found")));
    };
    let inner = args.from(3);
    let Some(row) = s.table.find(inner.get(0)) else {
        let command = String::from_utf8_lossy(inner.get(0)).into_owned();
        return Err(command_error_with(format!(
            "ERR Command '{command}' not found"
        )));
    };
    let mut command = &s.table.rows[usize::from(row)];
    if command.exec_mode == ExecMode::Container
        && let Some(sub) = s.table.find_sub(command.name, inner.get(1))
    {
        command = &s.table.rows[usize::from(sub)];
    }
    let is_allowed = command.flags.is_open || command.is_allowed_to(&caller);
    let scope = caller.scope(s.ns.name());
    let mut uses = command.uses(inner);
    if !is_allowed {
        let message = format!(
            "User {name} has no permissions to run the '{}' command",
            command.name
        );
        s.out.bulk(message.as_bytes());
    } else if let Some((_, key)) = uses.find(|(right, key)| scope.need(*right, key).is_err()) {
        let key = String::from_utf8_lossy(key).into_owned();
        let message = format!("User {name} has no permissions to access the '{key}' key");
        s.out.bulk(message.as_bytes());
    } else if !may_use_all(&caller, command, inner) {
        let message = format!("User {name} has no permissions to access a channel");
        s.out.bulk(message.as_bytes());
    } else {
        s.out.ok();
    }
    Ok(())
}

pub(crate) fn reload(s: &mut Session, _: Args<'_>) -> CommandResult {
    Err(command_error(
        if s.shared.core.store().access().is_from_file() {
            "ERR the server never writes the users file; edit it, then send SIGHUP to reload it"
        } else {
            "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store users in the Redis configuration."
        },
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::table::COMMANDS;

    fn user(rules: &str) -> Result<User, String> {
        let mut user = new_user();
        rules
            .split(' ')
            .try_for_each(|rule| apply(&mut user, rule, 1, &[], &[]))?;
        derive_grants(&COMMANDS, &mut user)?;
        Ok(user)
    }

    fn caller(rules: &str) -> firn_service::Caller {
        let user = user(rules).unwrap();
        let grants = user.over_resp.clone();
        firn_service::Caller::of("ada", Arc::new(user), grants)
    }

    fn is_allowed(rules: &str, command: &str) -> bool {
        let row = COMMANDS.find(command.as_bytes()).unwrap();
        Allowed::from_rules(&COMMANDS, &user(rules).unwrap().commands)
            .unwrap()
            .has(row)
    }

    #[test]
    fn command_rules_apply_in_order() {
        assert!(
            !is_allowed("on", "get") && is_allowed("+get", "get") && !is_allowed("+get", "set")
        );
        assert!(is_allowed("+@read", "mget") && !is_allowed("+@read", "set"));
        assert!(
            is_allowed("+@all -@dangerous", "set") && !is_allowed("+@all -@dangerous", "flushall")
        );
        assert!(is_allowed("+@all -@dangerous +keys", "keys"));
        assert!(
            is_allowed("+config|get", "config|get") && !is_allowed("+config|get", "config|set")
        );
        assert!(is_allowed("+client", "client|list"));
        assert!(user("+nonsense").unwrap_err().contains("+nonsense"));
        assert!(user("+@nonsense").unwrap_err().contains("Unknown command"));
    }

    #[test]
    fn rules_for_keys_are_permissions() {
        let app = caller("~app:* %R~shared:* +@all");
        for database in ["default", "db7"] {
            let scope = app.scope(database);
            assert!(scope.need(Right::Write, b"app:1").is_ok());
            assert!(scope.need(Right::Read, b"shared:1").is_ok());
            assert!(scope.need(Right::Write, b"shared:1").is_err());
            assert!(scope.need(Right::Read, b"other").is_err());
        }
        assert!(app.scope("orders").is_empty());
        for bad in ["~a*b", "~a", "~[ab]*", "%X~a*"] {
            assert!(user(bad).is_err(), "{bad}");
        }
        assert!(user("(~a* +get)").unwrap_err().contains("selectors"));
    }

    #[test]
    fn other_protocols_require_whole_categories() {
        assert!(user("~a* +get").unwrap().elsewhere.is_empty());
        let reads = user("~a* +@read").unwrap();
        assert!(
            reads
                .elsewhere
                .iter()
                .all(|grant| grant.right == Right::Read)
        );
        assert_eq!(reads.elsewhere.len(), DATABASES);
        let all = user("~* &* +@all").unwrap();
        assert_eq!(all.elsewhere, Right::ALL.map(Grant::everywhere));
    }

    #[test]
    fn passwords_are_added_and_removed() {
        let mut user = user("on >one >two").unwrap();
        assert_eq!(user.passwords.len(), 2);
        apply(&mut user, "<one", 1, &[], &[]).unwrap();
        assert!(apply(&mut user, "<one", 1, &[], &[]).is_err());
        let digest = secret::Digest::of(b"x").to_string();
        apply(&mut user, &format!("#{digest}"), 1, &[], &[]).unwrap();
        assert!(rules(&user).contains(&format!("#{digest}")));
        apply(&mut user, &format!("!{digest}"), 1, &[], &[]).unwrap();
        assert_eq!(user.passwords.len(), 1);
    }
}
