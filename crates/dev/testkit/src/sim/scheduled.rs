//! Runs a handwritten *schedule* of faults and checks on a simulated cluster, for cases that a
//! random run would reach once in thousands.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::cluster::{Cluster, Violation};
use super::options::Options;
use super::panics::Panics;
use super::process::Seeded;
use super::run::on_thread;
use super::trace::Trace;

/// Runs `schedule` on machines configured by `options`, on a thread of its own. No cluster has been
/// created on them yet; the schedule disturbs them and checks what must hold. Returns its result
/// and the trace.
///
/// # Errors
/// [`Violation`]: `schedule` returned one, a node ended by itself, or a task panicked.
pub fn scheduled(
    seed: u64,
    options: Options,
    schedule: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) -> (Result<(), Violation>, Trace) {
    run(seed, options, Box::new(schedule))
}

/// A schedule is boxed, so that [`run`] is compiled only once.
type Schedule = Box<dyn FnOnce(&mut Cluster) -> Result<(), Violation> + Send>;

fn run(seed: u64, options: Options, schedule: Schedule) -> (Result<(), Violation>, Trace) {
    let trace = Trace::default();
    let returned_trace = trace.clone();
    let outcome = on_thread(move || {
        let process = Seeded::new(seed);
        let panics = Panics::on_this_thread();
        let run = || {
            let mut cluster = Cluster::new(seed, &options, trace.clone(), process);
            schedule(&mut cluster).and(cluster.end())
        };
        // The message of a panic in the schedule itself would be lost with the thread.
        let outcome = trace.listen(options.is_deep, || catch_unwind(AssertUnwindSafe(run)));
        let outcome = outcome.unwrap_or_else(|_| Err(Violation("the schedule panicked".into())));
        let panic = panics.first().map(|panic| Violation(format!("panic: {panic}")));
        panic.map_or(outcome, Err)
    });
    (outcome, returned_trace)
}
