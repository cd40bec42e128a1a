//! The closed-loop load generator: many clients, each with one operation in flight, run for a fixed
//! time. It records throughput, latency and errors.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;
use holdfast_terminal::output;
use indicatif::{ProgressBar, ProgressStyle};

/// Longest latency that a histogram can record, in microseconds (one minute).
const LATENCY_US_MAX: u64 = 60_000_000;
/// Maximum number of different error messages that are kept per run.
const ERRORS_KEPT_MAX: usize = 3;

/// A small random number generator (SplitMix64): good enough to choose keys, and too cheap
/// to affect the measurement.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator; each seed has its own sequence.
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }
}

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Number of successful operations.
    pub operations: u64,
    /// Number of failed operations.
    pub errors: u64,
    /// Some of their error messages.
    pub messages: Vec<String>,
    pub elapsed: Duration,
    /// Latencies of successful operations, in microseconds.
    pub latency: Histogram<u64>,
}

impl Default for Outcome {
    fn default() -> Self {
        let elapsed = Duration::ZERO;
        let latency = histogram();
        Self { operations: 0, errors: 0, messages: Vec::new(), elapsed, latency }
    }
}

impl Outcome {
    /// Adds a later run of the same operations.
    ///
    /// # Errors
    /// The histograms have different bounds, which [`histogram`] rules out.
    pub fn add(&mut self, later: Self) -> Result<()> {
        self.operations += later.operations;
        self.errors += later.errors;
        self.elapsed += later.elapsed;
        self.messages.extend(later.messages);
        self.messages.sort();
        self.messages.dedup();
        self.messages.truncate(ERRORS_KEPT_MAX);
        self.latency.add(later.latency)?;
        Ok(())
    }

    /// Returns the number of successful operations per second.
    pub fn rate(&self) -> f64 {
        self.operations as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// Returns a latency quantile in milliseconds; 0.99 gives the p99.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// Returns an empty histogram for latencies in microseconds.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are constants in order")
}

fn bar(label: &str, duration: Duration) -> ProgressBar {
    if !output::decorated() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(duration.as_millis() as u64).with_message(label.to_owned());
    let style = ProgressStyle::with_template("{msg:28} [{bar:30}] {prefix}");
    bar.set_style(style.expect("the template is constant").progress_chars("=> "));
    bar
}

/// Runs `clients` loops for `duration`.
///
/// `make(i)` gives a function that performs one operation each time it is called.
pub async fn run<M, O, F>(label: &str, clients: u32, duration: Duration, make: M) -> Result<Outcome>
where
    M: Fn(u32) -> O,
    O: FnMut() -> F + Send + 'static,
    F: Future<Output = Result<()>> + Send,
{
    run_unless(&AtomicBool::new(false), label, clients, duration, make).await
}

/// As [`run`], but ends early once `is_stopped` is set. No operation is in flight afterwards.
pub async fn run_unless<M, O, F>(
    is_stopped: &AtomicBool,
    label: &str,
    clients: u32,
    duration: Duration,
    make: M,
) -> Result<Outcome>
where
    M: Fn(u32) -> O,
    O: FnMut() -> F + Send + 'static,
    F: Future<Output = Result<()>> + Send,
{
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut tasks = Vec::new();
    for i in 0..clients {
        let mut operation = make(i);
        let stop = stop.clone();
        let done = done.clone();
        tasks.push(tokio::spawn(async move {
            let mut client_outcome = Outcome::default();
            while !stop.load(Ordering::Relaxed) {
                let begin = Instant::now();
                match operation().await {
                    Ok(()) => {
                        client_outcome.operations += 1;
                        client_outcome
                            .latency
                            .saturating_record(begin.elapsed().as_micros() as u64);
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => {
                        client_outcome.errors += 1;
                        if client_outcome.messages.len() < ERRORS_KEPT_MAX {
                            client_outcome.messages.push(format!("{error:#}"));
                        }
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
            }
            client_outcome
        }));
    }
    let bar = bar(label, duration);
    let mut last = 0;
    while started.elapsed() < duration && !is_stopped.load(Ordering::Relaxed) {
        let left = duration.saturating_sub(started.elapsed());
        tokio::time::sleep(left.min(Duration::from_millis(250))).await;
        let now = done.load(Ordering::Relaxed);
        bar.set_position(started.elapsed().as_millis() as u64);
        bar.set_prefix(format!("{:>9} ops  {:>8} ops/s", now, (now - last) * 4));
        last = now;
    }
    stop.store(true, Ordering::Relaxed);
    let elapsed = started.elapsed();
    bar.finish_and_clear();
    let mut outcome = Outcome { elapsed, ..Outcome::default() };
    for task in tasks {
        outcome.add(task.await?)?;
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_stay_below_their_bound_and_differ_by_seed() {
        let (mut a, mut b) = (Random::new(1), Random::new(2));
        assert!((0..1000).all(|_| a.below(10) < 10));
        assert_ne!(a.next(), b.next());
    }

    #[tokio::test]
    async fn every_success_is_counted_and_every_error_too() {
        let outcome = run("test", 4, Duration::from_millis(120), |i| {
            move || async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                if i == 0 { anyhow::bail!("no") } else { Ok(()) }
            }
        })
        .await
        .unwrap();
        assert!(outcome.operations > 0 && outcome.errors > 0);
        assert_eq!(outcome.latency.len(), outcome.operations);
        assert_eq!(outcome.messages, ["no"]);
    }

    #[test]
    fn several_runs_count_as_one_long_one() {
        let run = |operations: u64, latency_us, message: &str| {
            let mut outcome = Outcome { operations, errors: 1, ..Outcome::default() };
            outcome.elapsed = Duration::from_secs(2);
            outcome.messages.push(message.to_owned());
            outcome.latency.record_n(latency_us, operations).unwrap();
            outcome
        };
        let mut sum = run(100, 1_000, "no");
        sum.add(run(300, 3_000, "no")).unwrap();
        assert_eq!((sum.operations, sum.errors, sum.messages.len()), (400, 2, 1));
        assert_eq!((sum.rate(), sum.latency.len()), (100.0, 400));
        assert!(sum.quantile_ms(0.2) < 1.1 && sum.quantile_ms(0.5) > 2.9);
    }
}
