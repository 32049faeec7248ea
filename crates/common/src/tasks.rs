//! Spawns and joins tasks in a way that keeps compile time and code size down.
//!
//! Tokio's task machinery, and the queue of `futures::join_all`, are compiled again for each type of future. The
//! functions here box their arguments, so that this happens only once per result type, or once in all. That costs an
//! allocation.

use std::any::Any;
use std::convert::Infallible;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use firn_io::exec::{Executor, Priority};
use futures_util::future::{self, BoxFuture};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A value whose type only its sender and its receiver know.
type AnyValue = Box<dyn Any + Send>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(None, Box::pin(task))
}

/// Like [`Handle::spawn`].
pub fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn_boxed(Some(runtime), Box::pin(task))
}

/// Spawns a boxed task. Never inlined, because optimized crates share an instance of a generic function only in that
/// case.
#[inline(never)]
pub fn spawn_boxed<T: Send + 'static>(
    runtime: Option<&Handle>,
    task: BoxFuture<'static, T>,
) -> JoinHandle<T> {
    match runtime {
        Some(runtime) => runtime.spawn(task),
        None => tokio::spawn(task),
    }
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// The result of [`submit`]. It is `None` if the job has panicked, or if the executor has dropped it.
#[derive(Debug)]
pub struct Submitted<T> {
    receiver: oneshot::Receiver<AnyValue>,
    result: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for Submitted<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        let Ok(value) = ready!(Pin::new(&mut self.receiver).poll(context)) else {
            return Poll::Ready(None);
        };
        match value.downcast() {
            Ok(value) => Poll::Ready(Some(*value)),
            Err(_) => unreachable!("the job returns a T"),
        }
    }
}

/// Hands `work` to an executor. It runs even if nobody awaits its result.
pub fn submit<T: Send + 'static>(
    executor: &dyn Executor,
    priority: Priority,
    work: impl FnOnce() -> T + Send + 'static,
) -> Submitted<T> {
    Submitted {
        receiver: submit_boxed(executor, priority, Box::new(|| Box::new(work()))),
        result: PhantomData,
    }
}

fn submit_boxed(
    executor: &dyn Executor,
    priority: Priority,
    work: Box<dyn FnOnce() -> AnyValue + Send>,
) -> oneshot::Receiver<AnyValue> {
    let (sender, receiver) = oneshot::channel();
    let job = move || {
        // The caller may have been cancelled.
        let _ = sender.send(work());
    };
    executor.submit(priority, Box::new(job));
    receiver
}

/// Runs futures concurrently, and returns their results in order.
pub fn join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item: Future<Output = T> + Send + 'a>,
) -> BoxFuture<'a, Vec<T>> {
    let mut boxed: Vec<BoxFuture<'a, Result<T, Infallible>>> = Vec::new();
    for future in futures {
        boxed.push(Box::pin(async { Ok(future.await) }));
    }
    Box::pin(async {
        let Ok(results) = try_join_boxed(boxed).await;
        results
    })
}

/// Like [`join_all`]. The first error drops the other futures.
pub fn try_join_all<'a, T: Send + 'a, E: Send + 'a>(
    futures: impl IntoIterator<Item: Future<Output = Result<T, E>> + Send + 'a>,
) -> BoxFuture<'a, Result<Vec<T>, E>> {
    let mut boxed: Vec<BoxFuture<'a, Result<T, E>>> = Vec::new();
    for future in futures {
        boxed.push(Box::pin(future));
    }
    Box::pin(try_join_boxed(boxed))
}

async fn try_join_boxed<T: Send, E: Send>(
    futures: Vec<BoxFuture<'_, Result<T, E>>>,
) -> Result<Vec<T>, E> {
    let mut slots = Vec::new();
    while slots.len() < futures.len() {
        slots.push(None);
    }
    let mut fillers: Vec<BoxFuture<'_, Result<(), E>>> = Vec::new();
    for (future, slot) in futures.into_iter().zip(&mut slots) {
        fillers.push(Box::pin(async move {
            *slot = Some(future.await?);
            Ok(())
        }));
    }
    future::try_join_all(fillers).await?;
    let mut results = Vec::new();
    for result in slots.into_iter().flatten() {
        results.push(result);
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn results_keep_their_order_when_the_last_future_ends_first() {
        for count in [0, 3, 100] {
            let futures = (0..count).map(|number| async move {
                for _ in number..count {
                    tokio::task::yield_now().await;
                }
                number
            });
            assert_eq!(join_all(futures).await, Vec::from_iter(0..count));
        }
    }

    #[tokio::test]
    async fn an_error_does_not_wait_for_the_other_futures() {
        let futures = [false, true].map(|fails| async move {
            if fails {
                return Err::<(), _>("failed");
            }
            future::pending().await
        });
        assert_eq!(try_join_all(futures).await, Err("failed"));
    }
}
