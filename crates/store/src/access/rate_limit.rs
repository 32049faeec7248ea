//! Per-client rate limit, shared by all protocols.
//!
//! A client is an IP address or, where known, a user. Each client has a bucket of `limits.rate_burst` requests that
//! refills at `limits.rate` per second. The generic cell rate algorithm needs eight bytes per client and no timer. An
//! IPv6 host owns a whole /64 and could use a new address for each request, so a /64 counts as one client.
//!
//! The table holds at most `limits.rate_clients` clients. When it is full, the least recently seen are evicted, and
//! start with a full bucket if they return. An attacker with that many addresses evades the limit, but cannot exhaust
//! memory. Each shard of the table has two generations. A client moves to the young generation on every request. When
//! that generation reaches half of the shard's capacity, it replaces the old one.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_io::clock::Clock;
use governor::middleware::StateInformationMiddleware;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};

use crate::error::{Error, Result};

/// Number of independently locked shards of the table.
const SHARDS: usize = 16;

/// The bits of an IPv6 address that a single client may choose freely.
const IPV6_HOST_BITS: u32 = 64;

/// The key under which requests are counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum Client {
    /// A host.
    Address(IpAddr),
    /// A user, from any address.
    Identity(Arc<str>),
}

impl Client {
    /// The client for an address. IPv6 addresses are truncated to their /64.
    pub fn at(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(v6) => {
                let network = u128::from(v6) >> IPV6_HOST_BITS << IPV6_HOST_BITS;
                IpAddr::V6(Ipv6Addr::from(network))
            }
            v4 => v4,
        })
    }
}

/// The state of a client's bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketState {
    /// Capacity of the bucket, in requests.
    pub burst: u32,
    /// Requests left in the bucket.
    pub remaining: u32,
    /// Time until the bucket is full again.
    pub full_in: Duration,
}

type Bucket = RateLimiter<NotKeyed, InMemoryState, LimiterClock, StateInformationMiddleware>;

/// The buckets of all clients.
#[derive(Debug)]
pub struct RateLimit {
    quota: Quota,
    per_second: u32,
    clock: LimiterClock,
    shards: [Mutex<Shard>; SHARDS],
    /// Randomly seeded, so that an attacker cannot choose clients that fall into one shard.
    hasher: RandomState,
    /// Maximum number of clients in one generation of a shard.
    capacity: usize,
}

#[derive(Debug, Default)]
struct Shard {
    current: HashMap<Client, Bucket>,
    old: HashMap<Client, Bucket>,
}

fn lock(shard: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adapts the server's clock to the rate limiter.
#[derive(Clone, Debug)]
struct LimiterClock(Arc<dyn Clock>);

impl governor::clock::Clock for LimiterClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.monotonic()
    }
}

impl RateLimit {
    /// Returns `None` if `limits.rate` is 0.
    pub fn new(limits: &Limits, clock: Arc<dyn Clock>) -> Option<Self> {
        let count = |n: u64| NonZeroU32::new(u32::try_from(n).unwrap_or(u32::MAX));
        let per_second = count(limits.rate)?;
        let burst = count(limits.rate_burst).unwrap_or(per_second);
        let capacity = usize::try_from(limits.rate_clients).unwrap_or(usize::MAX);
        Some(Self {
            quota: Quota::per_second(per_second).allow_burst(burst),
            per_second: per_second.get(),
            clock: LimiterClock(clock),
            shards: Default::default(),
            hasher: RandomState::new(),
            capacity: (capacity / SHARDS / 2).max(1),
        })
    }

    /// Counts a request, or fails if the client is over its limit.
    pub fn admit(&self, client: &Client) -> Result<BucketState> {
        let hash = self.hasher.hash_one(client);
        let mut shard = lock(&self.shards[hash as usize % SHARDS]);
        if !shard.current.contains_key(client) {
            let bucket = shard.old.remove(client).unwrap_or_else(|| {
                RateLimiter::direct_with_clock(self.quota, self.clock.clone()).with_middleware()
            });
            if shard.current.len() >= self.capacity {
                shard.old = std::mem::take(&mut shard.current);
            }
            shard.current.insert(client.clone(), bucket);
        }
        let checked = shard.current.get(client).map(Bucket::check);
        drop(shard);
        let burst = self.quota.burst_size().get();
        match checked.transpose() {
            // Unreachable: the bucket was inserted above.
            Ok(None) => Err(Error::new(Code::Internal, "rate limiter bucket is missing")),
            Ok(Some(state)) => {
                let remaining = state.remaining_burst_capacity();
                let missing = f64::from(burst.saturating_sub(remaining));
                Ok(BucketState {
                    burst,
                    remaining,
                    full_in: Duration::from_secs_f64(missing / f64::from(self.per_second)),
                })
            }
            Err(refused) => {
                let wait = refused.wait_time_from(self.clock.0.monotonic());
                let ms = u64::try_from(wait.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
                let detail = format!(
                    "limits.rate is {} requests per second per client, with a burst of {burst}",
                    self.per_second
                );
                Err(Error {
                    limit: Some(u64::from(self.per_second)),
                    retry_after_ms: Some(ms.max(1)),
                    ..Error::new(Code::RateLimited, detail)
                })
            }
        }
    }
}

impl RateLimit {
    /// The number of clients in the table.
    pub fn clients(&self) -> u64 {
        let of = |shard| {
            let shard: MutexGuard<'_, Shard> = lock(shard);
            shard.current.len() + shard.old.len()
        };
        self.shards.iter().map(of).sum::<usize>() as u64
    }
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    fn rate(limits: Limits) -> (RateLimit, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::new(0));
        (RateLimit::new(&limits, clock.clone()).unwrap(), clock)
    }

    fn limits(rate: u64, rate_burst: u64) -> Limits {
        Limits {
            rate,
            rate_burst,
            ..Limits::default()
        }
    }

    fn host(n: u32) -> Client {
        Client::at(IpAddr::V4(n.into()))
    }

    #[test]
    fn without_a_rate_there_is_no_table() {
        let clock = Arc::new(ManualClock::new(0));
        assert!(RateLimit::new(&Limits::default(), clock).is_none());
    }

    #[test]
    fn a_burst_is_admitted_at_once_and_refills() {
        let (rate, clock) = rate(limits(10, 4));
        for left in (0..4).rev() {
            let bucket = rate.admit(&host(1)).unwrap();
            assert_eq!((bucket.burst, bucket.remaining), (4, left));
            let missing = u64::from(4 - left);
            assert_eq!(bucket.full_in, Duration::from_millis(100 * missing));
        }
        let refused = rate.admit(&host(1)).unwrap_err();
        assert_eq!(refused.code, Code::RateLimited);
        assert_eq!(refused.limit, Some(10));
        assert_eq!(refused.retry_after_ms, Some(100));
        // Rejected requests consume nothing, and other clients are not affected.
        assert!(rate.admit(&host(2)).is_ok());
        clock.advance(Duration::from_millis(99));
        assert_eq!(rate.admit(&host(1)).unwrap_err().retry_after_ms, Some(1));
        clock.advance(Duration::from_millis(1));
        assert!(rate.admit(&host(1)).is_ok());
        assert!(rate.admit(&host(1)).is_err());
        clock.advance(Duration::from_secs(3_600));
        assert_eq!(rate.admit(&host(1)).unwrap().remaining, 3);
    }

    #[test]
    fn the_burst_defaults_to_the_rate() {
        let (rate, _) = rate(limits(3, 0));
        assert_eq!(rate.admit(&host(1)).unwrap().burst, 3);
    }

    #[test]
    fn many_addresses_do_not_fill_the_memory() {
        let (rate, _) = rate(Limits {
            rate_clients: 1_000,
            ..limits(1, 1)
        });
        assert!(rate.admit(&host(0)).is_ok());
        for n in 1..20_000 {
            assert!(rate.admit(&host(n)).is_ok());
            // An active client is not evicted.
            assert!(n % 100 != 0 || rate.admit(&host(0)).is_err());
        }
        assert!(
            rate.clients() > 400 && rate.clients() <= 1_000,
            "{}",
            rate.clients()
        );
    }

    #[test]
    fn addresses_in_one_ipv6_subnet_are_the_same_client() {
        let at = |text: &str| Client::at(text.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
        assert_ne!(at("10.0.0.1"), Client::Identity("10.0.0.1".into()));
    }
}
