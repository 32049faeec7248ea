//! The password that the environment gives to the user `default`.

/// The variable with the password. `FIRN_PASSWORD` is the one with which the `firn` command logs in.
pub const PASSWORD_VARIABLE: &str = "FIRN_REQUIREPASS";

/// A password that debug output does not show.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Password")]
pub struct Password(String);

impl Password {
    /// Takes a password from a file or a variable. Line breaks at its end are not part of it.
    ///
    /// # Errors
    /// The text is empty, or has several lines.
    pub fn parse(text: &str) -> Result<Self, String> {
        let password = text.trim_end_matches(['\r', '\n']);
        if password.trim().is_empty() {
            return Err("the password is empty: set one, or remove this setting".into());
        }
        if password.contains(['\r', '\n']) {
            return Err("the password has several lines: give only the password itself".into());
        }
        Ok(Self(password.to_owned()))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}
