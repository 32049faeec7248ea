#![allow(
    clippy::disallowed_methods,
    reason = "secrets are the operator's files and need Unix permissions"
)]
//! Loads credentials at startup: the password, the administrator's secret, the join token, the backup key and the
//! users file.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use firn_io::fs::Fs as _;
use firn_io::fs::os::OsFs;
use firn_service::access::secret::{Digest, derive, new_token, without_value};
use firn_service::access::{ADMIN, Configured, DEFAULT_USER, Settings, UserSet};
use firn_service::redis::{DATABASES, database_name};

use crate::config::{Config, ConfigError, Password};

/// The file in the data directory with the secret of the user `admin`.
pub const ADMIN_SECRET: &str = "admin-secret";

/// The salts for what is derived from the configured password. Nodes of all releases must derive the same.
const LOGIN_SALT: &str = "firn default user";
const JOIN_SALT: &str = "firn join token";

fn refuse(setting: &str, detail: impl std::fmt::Display) -> ConfigError {
    ConfigError {
        origin: setting.into(),
        detail: detail.to_string(),
    }
}

/// Reads a secret from a file and trims surrounding whitespace. Returns `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<String>, String> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };
    let text = firn_api::text::decode_saved(&bytes);
    let text = text.map_err(|error| format!("{}: {error}", path.display()))?;
    let secret = text.trim();
    if secret.len() < 16 {
        let detail = "the secret is too short: at least 16 characters are required";
        return Err(format!("{}: {detail}", path.display()));
    }
    Ok(Some(secret.to_owned()))
}

/// Returns the digest of the administrator's secret, which is generated if it does not exist.
pub(crate) fn administrator(dir: &Path) -> Result<Digest, String> {
    let path = dir.join(ADMIN_SECRET);
    if let Some(secret) = read(&path)? {
        return Ok(Digest::of(secret.as_bytes()));
    }
    let secret = new_token().map_err(|error| error.detail)?;
    let write = || {
        OsFs::new()
            .create_private_dir_durable(dir)
            .map_err(io::Error::other)?;
        let mut options = fs::OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(secret.as_bytes())?;
        file.write_all(b"\n")?;
        firn_io::fs::os::sync::all(&file)
    };
    write().map_err(|error| format!("{}: {error}", path.display()))?;
    tracing::warn!(
        "authentication is required: the password of the user {ADMIN} is in {}",
        path.display()
    );
    Ok(Digest::of(secret.as_bytes()))
}

/// Hashes a password for use in a users file.
///
/// # Errors
/// A message that describes why hashing failed.
pub fn hash(password: &str) -> Result<String, String> {
    firn_service::access::secret::hash(password.as_bytes()).map_err(|error| error.detail)
}

/// Reads users and roles from a file.
///
/// # Errors
/// The file cannot be read or is invalid.
pub fn load_users(path: &Path) -> Result<UserSet, ConfigError> {
    let origin = path.display().to_string();
    let bytes =
        fs::read(path).map_err(|error| refuse("users_file", format!("{origin}: {error}")))?;
    let text = firn_api::text::decode_saved(&bytes).map_err(|error| refuse(&origin, error))?;
    let user_set: UserSet = toml::from_str(&text).map_err(|error| {
        // The full error quotes the line, which may hold a password.
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.unwrap_or_default().matches('\n').count() + 1;
        refuse(
            &origin,
            format!("line {line}: {}", without_value(error.message())),
        )
    })?;
    user_set.check().map_err(|detail| refuse(&origin, detail))?;
    Ok(user_set)
}

/// Reads the password of the user `default`, if one is configured.
fn password(config: &Config) -> Result<Option<Password>, ConfigError> {
    let Some(path) = &config.password_file else {
        return Ok(config.password.clone());
    };
    let invalid = |detail: String| refuse("password_file", format!("{}: {detail}", path.display()));
    let bytes = fs::read(path).map_err(|error| invalid(error.to_string()))?;
    let text = firn_api::text::decode_saved(&bytes).map_err(|error| invalid(error.to_string()))?;
    Password::parse(&text).map(Some).map_err(invalid)
}

/// Returns a slow hash of the configured password, which is the same on every node.
fn derive_from_password(config: &Config, salt: &str) -> Result<Option<String>, ConfigError> {
    let Some(password) = password(config)? else {
        return Ok(None);
    };
    let derived = derive(password.as_bytes(), salt);
    derived
        .map(Some)
        .map_err(|error| refuse("password_file", error.detail))
}

/// Returns the hash of the password of the user `default`, if one is configured.
pub(crate) fn password_hash(config: &Config) -> Result<Option<String>, ConfigError> {
    derive_from_password(config, LOGIN_SALT)
}

/// Checks the configured password, if there is one.
///
/// # Errors
/// Its file is missing or invalid, or the users file defines the same user.
pub fn check_password(config: &Config) -> Result<(), ConfigError> {
    if password(config)?.is_some()
        && let Some(path) = &config.users_file
        && load_users(path)?.user.contains_key(DEFAULT_USER)
    {
        let detail = format!(
            "{} defines the user default, and so does password_file or FIRN_REQUIREPASS: remove one of the two",
            path.display()
        );
        return Err(refuse("users_file", detail));
    }
    Ok(())
}

/// Checks the files with users and secrets that a server reads at its start, and creates none.
pub(crate) fn check(config: &Config) -> Result<(), ConfigError> {
    check_password(config)?;
    config.users_file.as_deref().map(load_users).transpose()?;
    secret("join_token_file", config.join_token_file.as_deref())?;
    if config.data_dir.is_dir() {
        let admin = read(&config.data_dir.join(ADMIN_SECRET));
        admin.map_err(|detail| refuse("data_dir", detail))?;
    }
    Ok(())
}

/// Returns what the configuration adds to the users.
pub(crate) fn configured(config: &Config) -> Result<Configured, ConfigError> {
    check_password(config)?;
    let mut configured = Configured::default();
    configured.default_password = password_hash(config)?;
    let more_databases = DATABASES..config.databases as usize;
    configured.more_databases = more_databases.map(database_name).collect();
    Ok(configured)
}

/// Reads the join token, if one is configured. Without a file, it is derived from the password.
///
/// # Errors
/// The file is missing or invalid.
pub(crate) fn join_token(config: &Config) -> Result<Option<String>, ConfigError> {
    if config.join_token_file.is_some() {
        return secret("join_token_file", config.join_token_file.as_deref());
    }
    let hash = derive_from_password(config, JOIN_SALT)?;
    Ok(hash.map(|hash| Digest::of(hash.as_bytes()).to_string()))
}

fn secret(setting: &str, path: Option<&Path>) -> Result<Option<String>, ConfigError> {
    let Some(path) = path else {
        return Ok(None);
    };
    let secret = read(path).map_err(|detail| refuse(setting, detail))?;
    let missing = || refuse(setting, format!("{}: no such file", path.display()));
    secret.ok_or_else(missing).map(Some)
}

/// Reads the backup encryption secret, if one is configured.
///
/// # Errors
/// The file is missing or invalid.
pub(crate) fn backup_key(config: &Config) -> Result<Option<String>, ConfigError> {
    secret("backup.key_file", config.backup.key_file.as_deref())
}

/// Loads the access control settings. With `is_required`, every client must authenticate.
///
/// # Errors
/// A file is missing or invalid.
pub(crate) fn settings(config: &Config, is_required: bool) -> Result<Settings, ConfigError> {
    let file = config.users_file.as_deref().map(load_users).transpose()?;
    let join = join_token(config)?.map(|token| Digest::of(token.as_bytes()));
    let has_secret = config.data_dir.join(ADMIN_SECRET).exists();
    let needs_secret = (is_required || file.is_some()) && config.needs_admin_secret();
    let admin = if needs_secret || has_secret {
        let created = administrator(&config.data_dir);
        Some(created.map_err(|detail| refuse("data_dir", detail))?)
    } else {
        None
    };
    Ok(Settings {
        is_required,
        admin,
        join,
        file,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn config(dir: &Path) -> Config {
        Config {
            data_dir: dir.join("data"),
            ..Config::default()
        }
    }

    #[test]
    fn the_secret_is_created_once_with_owner_only_access() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        assert!(settings(&config, false).unwrap().admin.is_none());
        assert!(!config.data_dir.exists());
        let first = settings(&config, true).unwrap().admin;
        let path = config.data_dir.join(ADMIN_SECRET);
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(settings(&config, false).unwrap().admin, first);
        let secret = fs::read_to_string(&path).unwrap();
        assert_eq!(first, Some(Digest::of(secret.trim().as_bytes())));
        fs::write(&path, "short\r\n").unwrap();
        let error = settings(&config, true).unwrap_err().to_string();
        assert!(
            error.contains(ADMIN_SECRET) && error.contains("16"),
            "{error}"
        );
    }

    #[test]
    fn the_users_file_accepts_common_text_encodings() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("users.toml");
        let text = "\u{feff}[role.app]\r\ngrants = [\"read:default/app:\"]\r\n[user.ada]\r\nroles = [\"app\"]\r\n";
        fs::write(&path, text).unwrap();
        let user_set = super::load_users(&path).unwrap();
        assert_eq!(user_set.user["ada"].roles, ["app"]);
        for (text, named) in [
            ("[user.ada]\nroles = [\"ap\"]", "no role \"ap\""),
            (
                "[user.ada]\ngrants = [\"eat\"]",
                "\"eat\" is not a valid permission",
            ),
            (
                "[user.ada]\npassword = \"hunter2\"",
                "line 2: unknown field",
            ),
            (
                "[user.ada]\npasswords = \"hunter2\"",
                "line 2: invalid type",
            ),
            ("[user.ada]\npasswords = [hunter2]", "line 2: "),
        ] {
            fs::write(&path, text).unwrap();
            let error = super::load_users(&path).unwrap_err().to_string();
            assert!(
                error.contains(named) && error.contains("users.toml") && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
