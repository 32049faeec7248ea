//! Numbered databases, which are namespaces.

use firn_engine::DEFAULT_NAMESPACE;

/// The default number of databases.
pub const DATABASES: usize = 16;
/// The largest number of databases.
pub const MAX_DATABASES: usize = 1_024;

/// The name of the namespace of a database.
pub fn database_name(index: usize) -> String {
    match index {
        0 => DEFAULT_NAMESPACE.to_owned(),
        n => format!("db{n}"),
    }
}

/// The database whose namespace has this name, among the first `count` databases.
pub fn database_among(name: &str, count: usize) -> Option<usize> {
    if name == DEFAULT_NAMESPACE {
        return Some(0);
    }
    let digits = name.strip_prefix("db")?;
    if digits.starts_with(['0', '+']) {
        return None;
    }
    digits.parse().ok().filter(|&index| index < count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_name_of_a_database_is_one() {
        for index in 0..40 {
            assert_eq!(database_among(&database_name(index), 40), Some(index));
        }
        for name in ["db40", "db0", "db01", "db+1", "db", "db-1", "1", "DB1"] {
            assert_eq!(database_among(name, 40), None, "{name}");
        }
    }
}
