//! What a subscriber of `tracing` sees of the client.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_client::{Batch, Client, Condition, Error, ScanOptions, WatchOptions};
use firn_testkit::address::free_address;
use firn_testkit::wait::eventually;
use tokio::task::JoinSet;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Instrument as _, info_span};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{Layer, Registry};

use super::{HOUR, Setup, block_on, connect, count_groups, paged};

/// Part of every key and value.
const SECRET: &str = "secret";

/// A span or an event.
#[derive(Debug, Default)]
struct Item {
    /// The `otel.name` of the parent span.
    parent: String,
    fields: BTreeMap<&'static str, String>,
}

impl Item {
    fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or("", String::as_str)
    }

    fn set(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}").trim_matches('"').to_owned();
        self.fields.insert(field.name(), text);
    }
}

#[derive(Debug, Default)]
struct Trace {
    /// In the order in which they began.
    spans: Vec<Item>,
    events: Vec<Item>,
}

impl Trace {
    /// Runs `program` with a subscriber on this thread.
    fn of(program: impl FnOnce()) -> Self {
        let trace = Arc::<Mutex<Self>>::default();
        // With only one subscriber, `tracing` would let the threads of other tests disable the client's spans.
        let _second = Dispatch::new(Registry::default());
        let subscriber = Registry::default().with(Recorder(Arc::clone(&trace)));
        tracing::subscriber::with_default(subscriber, program);
        let trace = std::mem::take(&mut *trace.lock().unwrap());
        assert!(!format!("{trace:?}").contains(SECRET), "{trace:?}");
        trace
    }

    /// The name of each span, after that of its parent.
    fn outline(&self) -> Vec<String> {
        let line_of = |span: &Item| match span.parent.as_str() {
            "" => span.get("otel.name").to_owned(),
            parent => format!("{parent} > {}", span.get("otel.name")),
        };
        let lines = self.spans.iter().map(line_of);
        lines.map(|line| line.replace(" default", "")).collect()
    }
}

struct Recorder(Arc<Mutex<Trace>>);

/// The index of a span in [`Trace::spans`].
struct SpanIndex(usize);

fn index_of(id: &Id, context: &Context<'_, Registry>) -> usize {
    let span = context.span(id).unwrap();
    span.extensions().get::<SpanIndex>().unwrap().0
}

impl Recorder {
    fn item_in_current_span(&self, context: &Context<'_, Registry>) -> Item {
        let mut item = Item::default();
        if let Some(id) = context.current_span().id() {
            let parent = &self.0.lock().unwrap().spans[index_of(id, context)];
            item.parent = parent.get("otel.name").to_owned();
        }
        item
    }
}

impl Layer<Registry> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let mut item = self.item_in_current_span(&context);
        attributes.record(&mut |field: &Field, value: &dyn Debug| item.set(field, value));
        let spans = &mut self.0.lock().unwrap().spans;
        let span = context.span(id).unwrap();
        span.extensions_mut().insert(SpanIndex(spans.len()));
        spans.push(item);
    }

    fn on_record(&self, id: &Id, record: &Record<'_>, context: Context<'_, Registry>) {
        let item = &mut self.0.lock().unwrap().spans[index_of(id, &context)];
        record.record(&mut |field: &Field, value: &dyn Debug| item.set(field, value));
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, Registry>) {
        if event.metadata().target() != "firn_client" {
            return;
        }
        let mut item = self.item_in_current_span(&context);
        event.record(&mut |field: &Field, value: &dyn Debug| item.set(field, value));
        self.0.lock().unwrap().events.push(item);
    }
}

#[test]
fn a_span_has_the_fields_of_the_conventions() {
    let Setup { db, server, .. } = &Setup::with_keys("");
    db.create_namespace("shop").unwrap();
    let batch = Batch::new()
        .delete("secret/a")
        .check("secret/b", Condition::Exists);
    let trace = Trace::of(|| {
        db.namespace("shop").batch(batch).unwrap_err();
    });
    let (host, port) = server.address.split_once(':').unwrap();
    let expected = BTreeMap::from([
        ("otel.name", "batch shop"),
        ("otel.kind", "client"),
        ("otel.status_code", "error"),
        ("db.system.name", "firndb"),
        ("db.operation.name", "batch"),
        ("db.namespace", "shop"),
        ("db.operation.batch.size", "2"),
        ("db.response.status_code", "condition_failed"),
        ("error.type", "condition_failed"),
        ("server.address", host),
        ("server.port", port),
    ]);
    assert_eq!(trace.spans.len(), 1);
    assert_eq!(
        format!("{:?}", trace.spans[0].fields),
        format!("{expected:?}")
    );
}

#[test]
fn each_call_is_one_span() {
    let Setup { db, .. } = &Setup::with_keys("ab");
    let range = || ScanOptions::prefix(SECRET);
    let too_long_for_url = [SECRET.as_bytes(), &[0xff; 30_000]].concat();
    let trace = Trace::of(|| {
        for key in [SECRET.as_bytes(), &too_long_for_url] {
            assert!(db.get(key).unwrap().is_none());
            db.put(key, SECRET).unwrap();
            db.delete(key).unwrap();
        }
        db.multi_get(&[SECRET]).unwrap();
        db.increment(SECRET, 1).unwrap();
        db.command(&["GET", SECRET]).unwrap();
        db.count(range()).unwrap();
        assert_eq!(db.range(paged()).count(), 3);
        db.read_range(range()).unwrap();
        db.mirror(range()).unwrap();
        db.watch(WatchOptions::default().prefix(SECRET))
            .begin()
            .unwrap();
        let mut writer = db.bulk_writer();
        writer.put(SECRET, SECRET).unwrap();
        writer.close().unwrap();
        db.delete_prefix(SECRET).unwrap();
        db.stats().unwrap();
    });
    let expected = "get put delete get put delete multi_get increment command count range read_range mirror watch \
                    batch delete_range stats";
    assert_eq!(trace.outline().join(" "), expected);
    for span in &trace.spans {
        assert_eq!(span.get("error.type"), "", "{span:?}");
        assert_eq!(span.get("db.operation.batch.size"), "", "{span:?}");
    }
}

#[test]
fn the_calls_of_a_transaction_are_its_children() {
    let Setup { db, server, .. } = &Setup::with_keys("");
    let blocking = Trace::of(|| {
        let done = db.transact(|tx| {
            tx.get(SECRET)?;
            tx.put(SECRET, SECRET);
            Ok::<_, Error>(())
        });
        done.unwrap();
    });
    assert_eq!(
        blocking.outline(),
        ["transact", "transact > get", "transact > commit"]
    );
    let client = Client::connect(&server.address).unwrap();
    let failing = Trace::of(|| {
        let failed = block_on(client.transact(|tx| async move {
            tx.get(SECRET).await?;
            Err::<(), _>(std::io::Error::other(SECRET))
        }));
        failed.unwrap_err();
    });
    assert_eq!(failing.outline(), ["transact", "transact > get"]);
    assert_eq!(failing.spans[0].get("error.type"), "_OTHER");
}

#[test]
fn a_call_in_a_group_has_its_own_span_under_that_of_its_caller() {
    const CALLS: usize = 50;
    let Setup { proxy, .. } = &Setup::with_keys("");
    let client = Client::connect(&proxy.address).unwrap();
    let trace = Trace::of(|| {
        block_on(async {
            let mut calls = JoinSet::new();
            for number in 0..CALLS {
                let client = client.clone();
                let call = async move { client.put(SECRET, SECRET).await.unwrap() };
                calls.spawn(call.instrument(info_span!("caller", otel.name = number)));
            }
            calls.join_all().await;
        });
    });
    assert!(count_groups(&proxy.script("")) > 0);
    let outline = trace.outline();
    assert_eq!(outline.len(), 2 * CALLS);
    assert!((0..CALLS).all(|number| outline.contains(&format!("{number} > put"))));
}

#[test]
fn waiting_for_a_lock_and_renewing_it_make_no_spans() {
    let Setup { db, proxy, .. } = &Setup::with_keys("");
    db.put(SECRET, SECRET).unwrap();
    let client = Client::connect(&proxy.address).unwrap();
    let trace = Trace::of(|| {
        block_on(async {
            let release = async {
                eventually("the caller waits", async || proxy.requests() > 1).await;
                std::thread::scope(|scope| drop(scope.spawn(|| db.delete(SECRET).unwrap())));
            };
            let (lock, ()) = tokio::join!(client.lock(SECRET, HOUR, HOUR), release);
            let lock = lock.unwrap().renewing();
            lock.extend(Duration::from_secs(3)).await.unwrap();
            let before = proxy.requests();
            // On a busy machine, the lock may be lost first.
            let has_ended = async || proxy.requests() > before || !lock.is_held();
            eventually("a renewal begins", has_ended).await;
            drop(lock.release().await);
        });
    });
    assert_eq!(trace.outline(), ["lock", "extend_lock", "release_lock"]);
}

#[test]
fn retries_and_failovers_are_events_in_the_span_of_their_call() {
    let Setup { proxy, .. } = &Setup::with_keys("");
    let dead = free_address();
    let client = connect(&[&dead, &proxy.address]);
    let trace = Trace::of(|| {
        client.put(SECRET, SECRET).unwrap();
    });
    assert_eq!(trace.outline(), ["put"]);
    assert_eq!(trace.spans[0].get("error.type"), "");
    let [failover, retry] = &trace.events[..] else {
        panic!("{trace:?}");
    };
    assert_eq!(failover.get("message"), "failing over");
    assert_eq!(failover.get("from"), format!("http://{dead}"));
    assert_eq!(failover.get("to"), format!("http://{}", proxy.address));
    assert_eq!(retry.get("message"), "retrying");
    assert_eq!(retry.get("error.type"), "unreachable");
    assert_eq!(retry.parent, "put default");
}
