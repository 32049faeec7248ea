//! Opens a watch on any store, and streams it to a client. A watch that is open when the store becomes sharded
//! continues over shards.

use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_shard::members::list::serving;
use firn_shard::watch::changes::LAST_READ;
use firn_shard::watch::feed::{ShardFeed, other_store};
use firn_shard::watch::token::{PartialToken, Token};
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::permit::Permit;
use firn_store::watch::contact::cut_off;
use firn_store::watch::sink::{Progress, Sink, StreamEncoder};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use crate::request::watch::{
    CHUNK_BYTES, Feed, Heartbeat, WatchQuery, check_output, stream_changes,
};
use crate::request::watch_time::TimeReports;
use crate::service::{Core, Service};

/// A watch of a store with or without shards.
#[derive(Debug)]
pub enum OpenWatch<S> {
    /// It reads this server's changefeed.
    Local(Box<Feed<S>>),
    /// It reads the changefeeds of all shards.
    Sharded(Box<ShardFeed<S>>),
}

impl Service {
    /// Opens a watch. A `token` of an earlier watch or of a range takes precedence over [`WatchQuery::from`].
    ///
    /// # Errors
    /// As [`Service::watch`] and [`Service::watch_shards`].
    pub async fn open_watch<S: Sink>(
        &self,
        mut query: WatchQuery,
        mut token: Option<&str>,
        sink: S,
    ) -> Result<OpenWatch<S>> {
        // In a store without shards, a token is just the version at which to start.
        if let Some(Ok(version)) = token.map(str::parse) {
            query.from = Some(version);
            token = None;
        }
        let admitted = self.admit_watch(&query).await?;
        Ok(if token.is_some() || self.store().is_sharded() {
            let feed = self.open_shard_feed(query.from, token, admitted, sink);
            OpenWatch::Sharded(Box::new(Box::pin(feed).await?))
        } else {
            OpenWatch::Local(Box::new(self.open_feed(query, admitted, sink).await?))
        })
    }

    /// Opens a watch of a sharded store.
    ///
    /// # Errors
    /// The token is damaged, too old or of another store; there is a first version, and more than one shard; a shard is
    /// unavailable, and there is no token; namespace not found; too many watches.
    pub async fn watch_shards<S: Sink>(
        &self,
        query: WatchQuery,
        token: Option<&str>,
        sink: S,
    ) -> Result<ShardFeed<S>> {
        let admitted = self.admit_watch(&query).await?;
        Box::pin(self.open_shard_feed(query.from, token, admitted, sink)).await
    }

    async fn open_shard_feed<S: Sink>(
        &self,
        from: Option<u64>,
        token: Option<&str>,
        admitted: (Permit, OwnedSemaphorePermit),
        sink: S,
    ) -> Result<ShardFeed<S>> {
        let token = match token.and_then(PartialToken::decode) {
            Some(partial) => Some(
                self.shards()
                    .watcher
                    .complete_token(partial, &admitted.0)
                    .await?,
            ),
            None => token.map(Token::decode).transpose()?,
        };
        let store = self
            .shards()
            .members
            .shard_state()
            .map(|state| state.identity.store);
        if token
            .as_ref()
            .is_some_and(|token| store.as_ref() != Ok(&token.store))
        {
            return Err(other_store());
        }
        self.shards().members.require_membership()?;
        if let Some(name) = &admitted.0.namespace {
            self.store()
                .catch_up_with_namespace(name, Consistency::Linearizable)
                .await?;
            self.store().backend.namespace(name)?;
        }
        let token = match (token, from) {
            (Some(token), _) => token,
            (None, Some(from)) if serving(&self.shards().members.shard_list()?).count() <= 1 => {
                Token::of_version(store?, from)
            }
            (None, Some(_)) => {
                return Err(Error::invalid(
                    "a watch cannot start at a version in a store with several shards, because each shard counts its \
                     own versions; resume with the token of the last change, or start without a version",
                ));
            }
            (None, None) => {
                let token = self.shards().watcher.current_token().await?;
                return Ok(ShardFeed::new(
                    &self.shards().watcher,
                    token,
                    admitted,
                    sink,
                ));
            }
        };
        let mut feed = ShardFeed::new(&self.shards().watcher, token, admitted, sink);
        feed.check_position().await.map(|()| feed)
    }
}

/// Streams changes to a client until it disconnects, the watch fails or the server shuts down.
pub async fn stream_watch<S: StreamEncoder>(
    core: Core,
    watch: OpenWatch<S>,
    heartbeat: Heartbeat,
    chunks: mpsc::Sender<S::Chunk>,
) {
    let feed = match watch {
        OpenWatch::Sharded(feed) => *feed,
        OpenWatch::Local(feed) => {
            let Some(feed) = stream_changes(&core, *feed, heartbeat, &chunks).await else {
                return;
            };
            let (next, admitted, mut sink) = feed.into_parts();
            match core
                .shards()
                .members
                .shard_identity()
                .filter(|it| it.shard == CATALOG_SHARD)
            {
                Some(identity) => ShardFeed::new(
                    &core.shards().watcher,
                    Token::of_version(identity.store, next),
                    admitted,
                    sink,
                ),
                None => {
                    sink.failed(Error::invalid(
                        "this cluster has become a shard of another store; read the current state, and start a new \
                         watch",
                    ));
                    send(&mut sink, &chunks).await;
                    return;
                }
            }
        }
    };
    Box::pin(stream_shards(&core, feed, heartbeat, &chunks)).await;
}

/// Returns `None` if the client has disconnected.
async fn stream_shards<S: StreamEncoder>(
    core: &Core,
    mut feed: ShardFeed<S>,
    Heartbeat(heartbeat): Heartbeat,
    chunks: &mpsc::Sender<S::Chunk>,
) -> Option<usize> {
    let mut reported_unreachable = report(&mut feed, None, S::progress);
    send(&mut feed.sink, chunks).await?;
    let mut last_sent = Instant::now();
    let mut cut_off = cut_off(&core.store().backend);
    let mut times = TimeReports::new(core.store(), feed.sink.wants_time(), heartbeat);
    let failure = loop {
        if times.begin(core.store()) {
            feed.begin_catching_up(true);
        }
        let generation = core.store().access().generation();
        if let Err(refused) = feed.permit.renew(core.store().access()) {
            break Some(refused);
        }
        // The changes of other shards also reach a node that gets no changes of users from its own.
        let is_paused = core.store().lacks_lease_for(&feed.permit.caller);
        let filled = if is_paused {
            Ok(true)
        } else {
            feed.fill(CHUNK_BYTES)
        };
        if !check_output(core, &mut feed.permit, &mut feed.sink).await {
            return send(&mut feed.sink, chunks).await;
        }
        let is_waiting = match filled {
            Ok(is_waiting) => is_waiting,
            Err(error) => break Some(error),
        };
        if let Err(error) = times.check_clock(core.store()) {
            break Some(error);
        }
        let unreachable_at = if is_paused {
            None
        } else {
            feed.next_unreachable_at()
        };
        let is_idle = last_sent.elapsed() >= heartbeat && feed.sink.waiting_bytes() == 0;
        let mut time_ms = None;
        if is_waiting && !is_paused && feed.has_caught_up() {
            time_ms = times.finish().filter(|_| !feed.lacks_a_shard());
        }
        if is_idle || time_ms.is_some() || feed.unreachable() != reported_unreachable {
            reported_unreachable = report(&mut feed, time_ms, S::progress);
        }
        if send(&mut feed.sink, chunks).await? > 0 {
            last_sent = Instant::now();
        }
        let next_heartbeat = last_sent + heartbeat;
        let next_report = unreachable_at.map_or(next_heartbeat, |at| at.min(next_heartbeat));
        tokio::select! {
            biased;
            () = core.store().draining() => {
                if !is_paused {
                    // The token remains valid if this fails.
                    let _ = timeout(LAST_READ, read_own_shard(&mut feed)).await;
                }
                break None;
            }
            () = chunks.closed() => return None,
            error = &mut cut_off => break Some(error),
            () = std::future::ready(()), if !is_waiting => {}
            changed = feed.changed(), if is_waiting && !is_paused => if let Err(error) = changed {
                break Some(error);
            },
            () = async { core.store().wait_for_users_lease().await }, if is_paused => {}
            () = core.store().access().changed_since(generation) => {}
            () = times.due() => {}
            () = sleep_until(next_report) => {}
        }
    };
    // If this node is stopping or has left the store, end the watch normally, so that the client resumes on another
    // node.
    match failure.filter(|_| !core.store().is_draining() && !core.store().is_retired()) {
        Some(error) => feed.sink.failed(core.store().explain_closed(error)),
        None => drop(report(&mut feed, None, S::end)),
    }
    send(&mut feed.sink, chunks).await
}

/// Reads until this node's shard has no new changes. The final token then points to the end of its changefeed, and
/// stays valid after a restart even if no older changes are retained.
async fn read_own_shard<S: Sink>(feed: &mut ShardFeed<S>) -> Result<()> {
    while feed.fill(CHUNK_BYTES)? && !feed.has_own_shard_failed() {
        feed.changed().await?;
    }
    Ok(())
}

/// Encodes the progress, and returns the shards that it names as unreachable.
fn report<S: StreamEncoder>(
    feed: &mut ShardFeed<S>,
    time_ms: Option<u64>,
    encode: fn(&mut S, Progress<'_>),
) -> Vec<ShardId> {
    let token = feed.token();
    let unreachable = feed.unreachable();
    let progress = Progress {
        version: feed.progress(),
        token: Some(&token),
        unreachable: &unreachable,
        time_ms,
    };
    encode(&mut feed.sink, progress);
    unreachable
}

/// Sends all buffered chunks and returns their number, or `None` if the receiver is gone.
async fn send<S: StreamEncoder>(sink: &mut S, chunks: &mpsc::Sender<S::Chunk>) -> Option<usize> {
    let mut sent = 0;
    while let Some(chunk) = sink.take() {
        chunks.send(chunk).await.ok()?;
        sent += 1;
    }
    Some(sent)
}
