//! The settings of this node on which the others depend (see [`firn_service::agreement`]), and how they travel in a
//! request to join a cluster or to become a shard.

use firn_api::size;
use firn_service::agreement::{
    ACCESS_CONTROL, BACKUP_KEY, BACKUP_TO, NodeSettings, PASSWORD_FILE, USERS_FILE,
};
use http::HeaderMap;

use crate::config::Config;
use crate::credentials;

/// The header with the settings of a joining node, or of a store that asks for a new shard, as JSON.
pub(crate) const SETTINGS_HEADER: &str = "firn-settings";

/// Normalizes a backup destination, so that nodes can compare theirs. Drops the query of a URL, which may hold
/// credentials.
fn destination(to: &str) -> String {
    let full = if to.contains("://") {
        to.split('?').next().unwrap_or(to).to_owned()
    } else {
        std::path::absolute(to).map_or_else(|_| to.to_owned(), |path| path.display().to_string())
    };
    full.trim_end_matches('/').to_owned()
}

/// Extracts the settings that nodes compare from `config`, whose `auto` values must be resolved. `needs_login` is true
/// if the server requires a login even while it has no users.
pub(crate) fn of(config: &Config, needs_login: bool) -> NodeSettings {
    let mut settings = NodeSettings::default();
    let on = |is_on: bool| is_on.then(|| "on".to_owned());
    let has_file = config.users_file.is_some();
    settings.set(ACCESS_CONTROL, on(needs_login || has_file));
    // The service replaces this with a fingerprint of the users.
    settings.set(USERS_FILE, on(has_file));
    // An error is ignored here, because an unreadable password stops the server's start anyway.
    if let Ok(hash) = credentials::password_hash(config) {
        settings.set_hidden(PASSWORD_FILE, hash.as_deref());
    }
    let to = config.backup.to.as_deref().map(destination);
    settings.set_hidden(BACKUP_TO, to.as_deref());
    // An error is ignored here, because the backup code reports an unreadable key file.
    if let (Some(_), Ok(key)) = (to, credentials::backup_key(config)) {
        settings.set_hidden(BACKUP_KEY, key.as_deref());
    }
    settings.set("no_scripts", on(config.no_scripts));
    let limits = &config.limits;
    for (name, value) in [
        ("databases", config.databases.to_string()),
        ("resp_mode", config.resp_mode.name().to_owned()),
        ("limits.store_bytes", size::print(config.store_bytes)),
        ("limits.key_bytes", size::print(limits.key_bytes)),
        ("limits.value_bytes", size::print(limits.value_bytes)),
        ("limits.body_bytes", size::print(limits.body_bytes)),
        ("limits.batch_ops", limits.batch_ops.to_string()),
        ("limits.mget_keys", limits.mget_keys.to_string()),
    ] {
        settings.set(name, Some(value));
    }
    settings
}

/// The value of [`SETTINGS_HEADER`].
pub(crate) fn to_header(settings: &NodeSettings) -> String {
    // Serializing a plain struct cannot fail.
    serde_json::to_string(settings).unwrap_or_default()
}

/// The settings in a request. Empty if it has no such header.
pub(crate) fn from_headers(headers: &HeaderMap) -> NodeSettings {
    let value = headers.get(SETTINGS_HEADER);
    let settings = value.and_then(|value| serde_json::from_slice(value.as_bytes()).ok());
    settings.unwrap_or_default()
}
