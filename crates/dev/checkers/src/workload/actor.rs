//! One logical client (a *process*) of a workload. It sends requests, records them in the history,
//! and pauses in between.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::sim::Random;
use holdfast_runtime::sleep;

use crate::history::{Answer, Outcome, Recorder, Request};
use crate::kv::Kv;

/// Pause of a process after a failed request.
const FAILURE_PAUSE: Duration = Duration::from_millis(20);

/// A process that sends one request at a time.
pub struct Actor {
    kv: Arc<dyn Kv>,
    recorder: Recorder,
    process: u32,
    random: Random,
    pause_max: Duration,
    count: u64,
    value_bytes: usize,
}

impl Actor {
    /// Returns a process with this number, random seed and longest pause.
    pub fn new(
        kv: Arc<dyn Kv>,
        recorder: Recorder,
        process: u32,
        seed: u64,
        pause_max: Duration,
    ) -> Self {
        let random = Random::new(seed);
        let count = 0;
        let value_bytes = 0;
        Self { kv, recorder, process, random, pause_max, count, value_bytes }
    }

    /// Returns the same process with values of at least `value_bytes` bytes.
    #[must_use]
    pub fn with_values_of(self, value_bytes: usize) -> Self {
        Self { value_bytes, ..self }
    }

    /// Returns the number of the process.
    pub fn process(&self) -> u32 {
        self.process
    }

    /// Returns the random generator of the process.
    pub fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// Returns a random number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    /// Returns a value that is never written again.
    pub fn value(&mut self) -> String {
        format!("{:.<1$}", self.element(), self.value_bytes)
    }

    /// Returns a short value that is never written again.
    pub fn element(&mut self) -> String {
        self.count += 1;
        format!("{}.{}", self.process, self.count)
    }

    /// Sends a request, waits for the response and records both.
    pub async fn ask(&mut self, request: Request) -> Outcome {
        let call = self.recorder.now();
        let outcome = self.kv.execute(&request).await;
        self.recorder.ended(self.process, call, request, outcome.clone());
        if outcome.answer().is_none() {
            sleep(FAILURE_PAUSE).await;
        }
        outcome
    }

    /// Like [`Actor::ask`], for callers that need nothing but the response.
    pub async fn answer(&mut self, request: Request) -> Option<Answer> {
        match self.ask(request).await {
            Outcome::Done(answer) => Some(answer),
            Outcome::Failed(_) | Outcome::Unknown(_) => None,
        }
    }

    /// Sends several requests in one batch, and records each.
    pub async fn ask_many(&mut self, requests: Vec<Request>) {
        let call = self.recorder.now();
        let outcomes = self.kv.batch(&requests).await;
        let span = (call, self.recorder.now());
        for (request, outcome) in requests.into_iter().zip(outcomes) {
            self.recorder.ended_at(self.process, span, request, outcome);
        }
    }

    /// Pauses for a random time.
    pub async fn think(&mut self) {
        let bound = u64::try_from(self.pause_max.as_micros()).unwrap_or(u64::MAX);
        let pause = Duration::from_micros(self.random.below(bound.saturating_add(1)));
        sleep(pause).await;
    }
}
