//! Runs a simulation on a single-threaded runtime with paused time, and captures the panics that Tokio tasks would
//! otherwise swallow.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use crate::pipelines::swarm::{self as pipelines, PipelinePlan};
use crate::shards::swarm::{self as sharded, ShardPlan};
use crate::swarm::{Plan, Report, run};

thread_local! {
    /// The panics of this thread's simulation. `None` outside a simulation.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Installs a panic hook that records panics inside simulations and passes all others to the previous hook.
fn install_panic_hook() {
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_recorded = PANICS.try_with(|panics| match &mut *panics.borrow_mut() {
                Some(panics) => {
                    panics.push(info.to_string());
                    true
                }
                None => false,
            });
            if !is_recorded.unwrap_or(false) {
                previous_hook(info);
            }
        }));
    });
}

/// Runs a future to completion. Returns its output (`None` if it panicked) and the messages of all panics.
pub fn simulate<T>(work: impl Future<Output = T>) -> (Option<T>, Vec<String>) {
    install_panic_hook();
    PANICS.set(Some(Vec::new()));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("cannot create a runtime for this thread");
    let result = panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(work)));
    // Dropping the remaining tasks may also panic.
    let dropped = panic::catch_unwind(AssertUnwindSafe(|| drop(runtime)));
    drop(dropped);
    (result.ok(), PANICS.take().unwrap_or_default())
}

/// Runs a plan; a panic is a violation.
pub fn run_plan(plan: Plan) -> Report {
    report_of(run(plan))
}

/// Like [`run_plan`], for a sharded store.
pub fn run_shard_plan(plan: ShardPlan) -> Report {
    report_of(sharded::run(plan))
}

/// Like [`run_plan`], for Redis pipelines.
pub fn run_pipeline_plan(plan: PipelinePlan) -> Report {
    report_of(pipelines::run(plan))
}

fn report_of(run: impl Future<Output = Report>) -> Report {
    let (report, panics) = simulate(run);
    let mut report = report.unwrap_or_default();
    let panics = panics.into_iter().map(|panic| format!("panic: {panic}"));
    report.violations.extend(panics);
    report
}
