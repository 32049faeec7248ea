//! Replaces the permissions of a user who may also have rules from `ACL SETUSER`.

use firn_service::access::{Grant, Right, User};

use crate::table::COMMANDS;

/// Replaces all permissions of a user, also those that its key patterns and its command rules give. What those rules
/// forbid stays forbidden.
pub fn replace_grants(user: &mut User, grants: Vec<Grant>) {
    user.grants = grants;
    user.keys = Vec::new();
    user.over_resp = Vec::new();
    user.elsewhere = Vec::new();
    // A rule that names a command for diagnostics stands in for the permission `admin`.
    let rules = &user.commands;
    let has_diagnostics = COMMANDS
        .rows
        .iter()
        .any(|command| command.is_named_diagnostic(rules) && command.is_allowed_by(rules));
    if has_diagnostics && !user.grants.contains(&Grant::everywhere(Right::Admin)) {
        user.commands.retain(|rule| !rule.ends_with("@diagnostics"));
        user.commands.push("-@diagnostics".into());
    }
}
