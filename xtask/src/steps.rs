//! Runs the steps of a task. A step that fails does not hide the later ones.

use std::time::{Duration, Instant};

use crate::Result;

struct Step {
    name: String,
    duration: Duration,
    result: Result,
}

/// The steps that have run.
#[derive(Default)]
pub(crate) struct Steps(Vec<Step>);

impl Steps {
    /// Runs a step, and records its time and its result. Returns whether it passed.
    pub(crate) fn run(&mut self, name: &str, step: impl FnOnce() -> Result) -> bool {
        let started = Instant::now();
        let result = step();
        if let Err(message) = &result {
            eprintln!("xtask: {message}");
        }
        let has_passed = result.is_ok();
        self.0.push(Step {
            name: name.to_owned(),
            duration: started.elapsed(),
            result,
        });
        has_passed
    }

    pub(crate) fn have_passed(&self) -> bool {
        self.0.iter().all(|step| step.result.is_ok())
    }

    /// Prints the steps, slowest first. Fails if any of them did.
    pub(crate) fn finish(mut self) -> Result {
        self.0.sort_by_key(|step| std::cmp::Reverse(step.duration));
        let total: Duration = self.0.iter().map(|step| step.duration).sum();
        println!("== steps, {:.0} s in all", total.as_secs_f64());
        let mut failures = Vec::new();
        for step in self.0 {
            let verdict = if step.result.is_ok() { "ok" } else { "FAILED" };
            let seconds = step.duration.as_secs_f64();
            println!("{seconds:7.0} s  {verdict:6}  {}", step.name);
            failures.extend(step.result.err());
        }
        if failures.is_empty() {
            return Ok(());
        }
        Err(failures.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failure_is_reported_although_a_later_step_passes() {
        let mut steps = Steps::default();
        assert!(!steps.run("first", || Err("one".into())));
        assert!(!steps.run("second", || Err("two".into())));
        assert!(steps.run("third", || Ok(())));
        assert!(!steps.have_passed());
        let message = steps.finish().unwrap_err();
        assert!(message.contains("one") && message.contains("two"));
    }
}
