//! Runs requests to a destination on several threads, and handles their results in order.

use std::sync::mpsc::sync_channel;

use crate::error::{Error, Result};

/// Calls `fetch` for the items on up to `threads` threads, and passes each result to `consume` on the calling thread,
/// in the order of `items`. Stops at the first error, or when `consume` returns `false`. At most one result per thread
/// waits in memory.
pub(crate) fn for_each<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    fetch: impl Fn(&T) -> Result<R> + Sync,
    mut consume: impl FnMut(&T, R) -> Result<bool>,
) -> Result<()> {
    let threads = threads.min(items.len());
    if threads <= 1 {
        for item in items {
            if !consume(item, fetch(item)?)? {
                break;
            }
        }
        return Ok(());
    }
    let fetch = &fetch;
    std::thread::scope(|scope| {
        let mut receivers = Vec::new();
        for worker in 0..threads {
            let (sender, receiver) = sync_channel(0);
            let work = move || {
                let mut share = items.iter().skip(worker).step_by(threads);
                // Sending fails once the caller has stopped.
                share.try_for_each(|item| sender.send(fetch(item)).ok());
            };
            let builder = std::thread::Builder::new().name("firn-fetch".into());
            builder
                .spawn_scoped(scope, work)
                .map_err(|error| Error::Storage(format!("cannot start a thread: {error}")))?;
            receivers.push(receiver);
        }
        for (item, receiver) in items.iter().zip(receivers.iter().cycle()) {
            let result = receiver.recv().map_err(|_| Error::Cancelled)?;
            if !consume(item, result?)? {
                break;
            }
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn items_are_fetched_concurrently_and_consumed_in_order() {
        let (items, barrier, mut seen) = (Vec::from_iter(0..40), Barrier::new(4), Vec::new());
        // The barrier opens only while four calls run at once.
        let fetch = |item: &u32| Ok((barrier.wait(), item * 2).1);
        let consume = |_: &u32, doubled| {
            seen.push(doubled);
            Ok(true)
        };
        for_each(&items, 4, fetch, consume).unwrap();
        assert_eq!(seen, Vec::from_iter((0..80).step_by(2)));
    }

    #[test]
    fn the_first_error_ends_the_work() {
        let fetch = |&item: &u32| match item {
            7.. => Err(Error::Storage(item.to_string())),
            _ => Ok(()),
        };
        let failed = for_each(&Vec::from_iter(0..1_000), 4, fetch, |_, ()| Ok(true));
        assert_eq!(failed.unwrap_err().to_string(), "7");
    }
}
