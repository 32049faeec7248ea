//! Counts requests and their time by user and namespace.
//!
//! Every request adds to it. So there are several tables, and each thread keeps to one of them (*striping*).

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use firn_common::wire_struct;
use parking_lot::Mutex;

use crate::traffic::recent::Recent;

const STRIPES: usize = 8;
/// The rows of one table. Further users and namespaces share the row with empty names.
const MAX_ROWS: usize = 512;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

/// A number of requests, and the sum of their processing times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of requests.
    pub requests: u64,
    /// Their time, in microseconds.
    pub micros: u64,
}
wire_struct!(Load { requests, micros });

impl Load {
    /// Requests that took this time together.
    #[inline]
    pub fn new(requests: u64, time: Duration) -> Self {
        let micros = time.as_micros() as u64;
        Self { requests, micros }
    }
}

impl AddAssign for Load {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.micros = self.micros.saturating_add(other.micros);
    }
}

#[derive(Debug, Default)]
struct Table {
    /// By user, and then by namespace.
    users: BTreeMap<String, BTreeMap<String, Load>>,
    rows: usize,
}

impl Table {
    #[cold]
    fn insert(&mut self, user: &str, namespace: &str) -> &mut Load {
        let (user, namespace) = if self.rows < MAX_ROWS {
            (user, namespace)
        } else {
            ("", "")
        };
        self.rows += 1;
        let namespaces = self.users.entry(user.to_owned()).or_default();
        namespaces.entry(namespace.to_owned()).or_default()
    }
}

/// Aligned, so that two stripes share no cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe(Mutex<Recent<Table>>);

/// The load of the last one to two minutes.
#[derive(Debug, Default)]
pub struct Loads(Box<[Stripe; STRIPES]>);

impl Loads {
    /// Counts requests that have ended at the monotonic time `now`.
    pub fn add(&self, user: &str, namespace: &str, load: Load, now: Duration) {
        let mut recent = self.0[STRIPE.with(|stripe| *stripe)].0.lock();
        let table = recent.current(now);
        let namespaces = table.users.get_mut(user);
        match namespaces.and_then(|namespaces| namespaces.get_mut(namespace)) {
            Some(row) => *row += load,
            None => *table.insert(user, namespace) += load,
        }
    }

    /// The load at the monotonic time `now`, by user and namespace.
    pub fn rows(&self, now: Duration) -> BTreeMap<(String, String), Load> {
        let mut rows = BTreeMap::<_, Load>::new();
        for Stripe(recent) in &*self.0 {
            let mut recent = recent.lock();
            let users = recent.both(now).into_iter().flat_map(|table| &table.users);
            for (user, namespaces) in users {
                for (namespace, load) in namespaces {
                    *rows.entry((user.clone(), namespace.clone())).or_default() += *load;
                }
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_a_row_and_nothing_is_lost() {
        let loads = Loads::default();
        let one = Load::new(1, Duration::from_micros(5));
        for number in 0..3 * MAX_ROWS {
            loads.add("ada", "orders", one, Duration::ZERO);
            loads.add("bob", &number.to_string(), one, Duration::ZERO);
        }
        let rows = loads.rows(Duration::ZERO);
        assert_eq!(rows.len(), MAX_ROWS + 1);
        let orders = rows[&("ada".into(), "orders".into())];
        assert_eq!(orders, Load::new(1_536, Duration::from_micros(7_680)));
        assert_eq!(rows.values().map(|load| load.requests).sum::<u64>(), 3_072);
    }
}
