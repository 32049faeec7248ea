//! Tests that have a short form for CI, and a full one for `cargo xtask full-size`.

/// Returns `full` if the variable `FULL_SIZE_TESTS` is set, and `short` otherwise.
pub fn sized<T>(short: T, full: T) -> T {
    if std::env::var_os("FULL_SIZE_TESTS").is_some() {
        full
    } else {
        short
    }
}
