//! The follower's requests to the target.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use firn_api::http::DOCUMENT_TYPE;
use firn_api::migration::Progress;
use firn_io::clock::{Clock as _, SystemClock};
use firn_redis::import::{FENCED, NO_ROOM, OUT_OF_SEQUENCE, Page, UNKNOWN_WRITER, batch};

use crate::entry::now_ms;
use crate::error::{Cause, Failure, Result};
use crate::messages::{note, warn};
use crate::redis::indexes::Change;
use crate::redis::migration::state::{Phase, Position, State};
use crate::redis::rdb;
use crate::redis::replay::Destination;
use crate::redis::target::{Reason, Refusal, Target, database_of};
use crate::text::show_key;

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle follower stores its state, so that the target knows that it runs.
const REPORT_INTERVAL_MS: u64 = 5_000;

/// Deletes the state of a follower that has not finished loading its snapshot, which also stops that follower if it
/// still runs. Returns whether there was such a follower.
pub fn abandon_snapshot(target: &dyn Target) -> Result<bool> {
    let mut session = Session::new(target, false);
    let is_loading =
        |state: Option<State>| state.is_some_and(|state| state.phase == Phase::Loading);
    if !session.peek().is_ok_and(is_loading) || !is_loading(session.claim()?) {
        return Ok(false);
    }
    session.call(&[
        b"APPLY",
        &batch::HEADER,
        session.owner.as_bytes(),
        b"1",
        b"",
    ])?;
    warn(format_args!(
        "abandoned the incomplete snapshot of a follower of {}: its keys do not expire until they are overwritten, or \
         `firn import --follow URL --cut-over --offline` activates their expiry times",
        session.state.source
    ));
    Ok(true)
}

pub(super) struct Session<'a> {
    pub(super) target: &'a dyn Target,
    owner: String,
    sequence: u64,
    /// The state to store with the next batch. Its position is that of the last confirmed batch; the other fields may
    /// have changed since.
    pub(super) state: State,
    /// The index of the feed whose position the next batch advances. `None` for that of a single server.
    pub(super) feed: Option<usize>,
    /// Whether the next snapshot deletes only the keys of an interrupted snapshot. The check for other writers' keys
    /// already ran before that one.
    pub(super) repeats_load: bool,
    /// Whether keys that no follower wrote may be deleted.
    replaces: bool,
    /// Set when the target has lost confirmed batches, so that the state must be read again.
    pub(super) is_stale: bool,
}

impl<'a> Session<'a> {
    pub(super) fn new(target: &'a dyn Target, replaces: bool) -> Self {
        Self {
            target,
            owner: String::new(),
            sequence: 0,
            state: State::default(),
            feed: None,
            repeats_load: false,
            replaces,
            is_stale: false,
        }
    }

    /// Repeats a request for as long as the target is unavailable.
    pub(super) fn retry<T>(
        &self,
        request: impl Fn() -> std::result::Result<T, Refusal>,
    ) -> std::result::Result<T, Refusal> {
        let mut has_failed = false;
        loop {
            match request() {
                Err(refusal) if refusal.reason == Reason::Transient => {
                    if !std::mem::replace(&mut has_failed, true) {
                        let message = refusal.failure.message.unwrap_or_default();
                        warn(format_args!("waiting for the target: {message}"));
                    }
                    SystemClock::new().sleep(RETRY_INTERVAL);
                }
                done => {
                    if has_failed {
                        note(format_args!("the target answers again"));
                    }
                    return done;
                }
            }
        }
    }

    pub(super) fn call(&self, words: &[&[u8]]) -> std::result::Result<Vec<u8>, Refusal> {
        let words = [&[&b"FIRN.IMPORT"[..]], words].concat();
        self.retry(|| self.target.command(&words))
    }

    /// Reads the state without taking over. Fails at once if the target is unreachable.
    pub(super) fn peek(&self) -> Result<Option<State>> {
        match self.target.command(&[b"FIRN.IMPORT", b"STATE"]) {
            Err(refusal) if refusal.says("\"FIRN.IMPORT\" is no") => Err(Failure::usage(
                "the server is too old for --follow: upgrade it",
            )),
            reply => State::decode(&reply?),
        }
    }

    /// Takes over from any other follower, and returns the state that it has left.
    pub(super) fn claim(&mut self) -> Result<Option<State>> {
        self.owner = format!("{:x}", RandomState::new().hash_one(std::process::id()));
        let state = State::decode(&self.call(&[b"CLAIM", self.owner.as_bytes()])?)?;
        (self.state, self.sequence) = (state.clone().unwrap_or_default(), 0);
        self.is_stale = false;
        self.feed = None;
        self.repeats_load = (state.as_ref())
            .is_some_and(|state| state.phase == Phase::Loading && state.cluster.is_none());
        Ok(state)
    }

    /// Stores a new phase.
    pub(super) fn enter(&mut self, phase: Phase, position: &Position) -> Result<()> {
        self.state.phase = phase;
        self.feed = None;
        Ok(self.apply(&batch::HEADER, position)?)
    }

    /// Stores the state without a write.
    pub(super) fn save(&mut self) -> Result<()> {
        let position = self.state.position.clone();
        self.enter(self.state.phase, &position)
    }

    /// Resets the reported progress for a new snapshot, which has `source_keys` keys if that is known.
    pub(super) fn report_snapshot(&mut self, source_keys: Option<u64>) {
        self.state.progress = Progress::default();
        self.state.progress.source_keys = source_keys;
    }

    /// Records the lag, which is stored with the next batch. Stores it at once if the last report is old or the lag has
    /// just reached zero.
    pub(super) fn report_lag(&mut self, bytes: u64, time: Duration) -> Result<()> {
        let progress = &mut self.state.progress;
        let has_ended = progress.lag_bytes.replace(bytes) != Some(0) && bytes == 0;
        progress.lag_ms = Some(time.as_millis() as u64);
        let is_old =
            (progress.reported_at_ms).is_none_or(|at| now_ms().abs_diff(at) >= REPORT_INTERVAL_MS);
        if !has_ended && !is_old {
            return Ok(());
        }
        let feed = self.feed;
        self.save()?;
        self.feed = feed;
        Ok(())
    }

    /// Fails if the target is over its size limit, so that it would refuse client writes after the cut-over. The
    /// follower's own writes ignore that limit, as those of a Redis replica ignore `maxmemory`.
    pub(super) fn require_room(&self) -> Result<()> {
        match self.call(&[b"ROOM"]) {
            Err(refusal) if refusal.says(NO_ROOM) => {
                let advice =
                    "there was no cut-over: restart FirnDB with a larger --limits-store-bytes";
                Err(Failure::new(Cause::Refused, NO_ROOM).advise(advice))
            }
            Err(refusal) => Err(refusal.into()),
            Ok(_) => Ok(()),
        }
    }

    /// Makes all confirmed batches durable.
    pub(super) fn sync(&self) -> Result<()> {
        Ok(self.retry(|| self.target.sync())?)
    }

    /// `None` if the user may not count the keys.
    pub(super) fn count_keys(&self, namespace: &str) -> Result<Option<u64>> {
        match self.retry(|| self.target.count_keys(namespace)) {
            Err(refusal) if refusal.reason == Reason::Denied => Ok(None),
            counted => Ok(Some(counted?)),
        }
    }

    /// Runs `FIRN.IMPORT <verb>` over a whole namespace, page by page. Returns the last page, with `found` summed over
    /// all pages.
    fn pass(
        &self,
        verb: &[u8],
        namespace: &str,
        stops_if_found: bool,
    ) -> std::result::Result<Page, Refusal> {
        let mut page = Page::default();
        loop {
            let reply = self.call(&[verb, namespace.as_bytes(), &page.cursor])?;
            let earlier = page.found;
            page = Page::decode(&reply).ok_or_else(|| Refusal {
                reason: Reason::Other,
                failure: Failure::usage("the target sent an invalid reply"),
            })?;
            page.found += earlier;
            if page.cursor.is_empty() || stops_if_found && page.found > 0 {
                return Ok(page);
            }
        }
    }

    /// Returns a key whose last write did not come from a follower. Always `None` for a sharded store, which does not
    /// track that.
    pub(super) fn foreign_key(&self, namespace: &str) -> Result<Option<Vec<u8>>> {
        match self.pass(b"FOREIGN", namespace, true) {
            Ok(page) => Ok((page.found > 0).then_some(page.key)),
            Err(refusal) if refusal.says(UNKNOWN_WRITER) => Ok(None),
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Restores the expiry times of a namespace, and returns their number.
    pub(super) fn release(&self, namespace: &str) -> Result<u64> {
        let mut total = 0;
        // Repeat until a pass finds nothing, because a client may rename a key to a name that the pass has already
        // visited.
        while let found @ 1.. = self.pass(b"RELEASE", namespace, false)?.found {
            total += found;
        }
        Ok(total)
    }

    fn namespace_names(&self) -> Result<Vec<String>> {
        Ok(self.retry(|| self.target.namespace_names())?)
    }
}

impl Destination for Session<'_> {
    fn apply(&mut self, batch: &[u8], after: &Position) -> std::result::Result<(), Refusal> {
        let mut state = self.state.clone();
        state.progress.reported_at_ms = Some(now_ms());
        match state.feed_mut(self.feed) {
            Some(feed) => feed.position.clone_from(after),
            None => state.position.clone_from(after),
        }
        let bytes = serde_json::to_vec(&state).unwrap_or_default();
        let sequence = (self.sequence + 1).to_string();
        let words = [
            b"APPLY",
            batch,
            self.owner.as_bytes(),
            sequence.as_bytes(),
            &bytes,
        ];
        let failure = match self.call(&words) {
            Ok(_) => {
                (self.state, self.sequence) = (state, self.sequence + 1);
                return Ok(());
            }
            Err(refusal) if refusal.says(FENCED) => Failure::new(Cause::Refused, FENCED).advise(
                "only one `firn import --follow` can write to a namespace; this one has stopped",
            ),
            Err(refusal) if refusal.says(OUT_OF_SEQUENCE) => {
                self.is_stale = true;
                Failure::new(Cause::Unreachable, "the target has lost its newest writes")
            }
            Err(refusal) => return Err(refusal),
        };
        let reason = Reason::Other;
        Err(Refusal { reason, failure })
    }

    fn existing_databases(&mut self) -> Result<Vec<u64>> {
        let names = self.namespace_names()?;
        Ok(names.iter().filter_map(|name| database_of(name)).collect())
    }

    fn create(&mut self, namespace: &str) -> Result<()> {
        let db = database_of(namespace).filter(|db| *db >= self.target.database_count());
        if let Some(db) = db {
            warn(format_args!("{}", rdb::unselectable(db)));
        }
        Ok(self.retry(|| self.target.ensure_namespace(namespace))?)
    }

    fn can_resync(&self) -> bool {
        self.state.phase == Phase::Streaming
    }

    fn change_indexes(&mut self, db: u64, change: Change<'_>) {
        let indexes = &mut self.state.indexes;
        match change {
            Change::Flush { .. } if indexes.copied.is_empty() => return,
            Change::Alias { alias, .. } => drop(indexes.aliases.insert(alias.to_vec())),
            // Release 0.1.2 did not record which indexes it copied. Mark this one as copied, so that the follower may
            // drop it.
            Change::Drop { name, .. } => drop(indexes.copied.insert((db, name.to_vec()))),
            _ => {}
        }
        indexes.is_stale = true;
    }

    fn has_other_type(&mut self, namespace: &str, key: &[u8]) -> Result<bool> {
        match self.retry(|| {
            self.target
                .in_namespace(namespace)?
                .command(&[b"TYPE", key])
        }) {
            Ok(kind) => Ok(kind != b"none" && kind != DOCUMENT_TYPE.as_bytes()),
            // The key is too long for the target.
            Err(refusal) if refusal.reason == Reason::Rejected => Ok(false),
            Err(_) if !self.namespace_names()?.iter().any(|name| name == namespace) => Ok(false),
            Err(refusal) => Err(refusal.into()),
        }
    }

    fn count_loaded(&mut self, keys: u64) {
        self.state.progress.keys = keys;
    }

    fn count_skipped(&mut self) {
        self.state.skipped += 1;
        if let Some(feed) = self.state.feed_mut(self.feed) {
            feed.skipped += 1;
        }
    }

    fn check_deletable(&mut self, namespace: &str) -> Result<()> {
        if self.replaces {
            return Ok(());
        }
        let page = match self.pass(b"FOREIGN", namespace, true) {
            Err(refusal) if refusal.says(UNKNOWN_WRITER) => {
                if self.repeats_load {
                    return Ok(());
                }
                let message = format!(
                    "keys of the namespace {namespace} must be deleted, but {UNKNOWN_WRITER}"
                );
                let advice = "nothing was deleted: pass --replace if FirnDB has no writes of others that must be kept";
                return Err(Failure::new(Cause::Refused, message).advise(advice));
            }
            page => page?,
        };
        if page.found == 0 {
            return Ok(());
        }
        let key = show_key(&page.key);
        let message = format!(
            "the namespace {namespace} must be emptied, but it has keys that this import did not write, such as {key}"
        );
        let advice = "nothing was deleted: use another store or --db N --ns NAME, or pass --replace to delete them";
        Err(Failure::new(Cause::Refused, message).advise(advice))
    }
}
