//! Pauses between attempts, which double while attempts fail.

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};

use crate::environment::Environment;

/// The pauses before the next attempts. A fresh copy begins again with the shortest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pauses {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Pauses {
    /// Returns pauses that begin with `min` and double up to `max`, before jitter.
    pub(crate) const fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, min, max }
    }

    /// Lets the first attempt follow at once; the pause after it is the shortest.
    pub(crate) const fn at_once(self) -> Self {
        Self { next: Duration::ZERO, ..self }
    }

    /// Returns the next pause, without jitter.
    pub(crate) fn next(&self) -> Duration {
        self.next
    }

    /// Moves on to the pause after the next.
    pub(crate) fn grow(&mut self) {
        self.next = (self.next * 2).clamp(self.min, self.max);
    }

    /// Waits for the next pause, with jitter. If this is cancelled, the pause is still to come.
    pub(crate) async fn wait(&mut self, environment: &Environment) {
        if !self.next.is_zero() {
            sleep(environment.jitter(self.next)).await;
        }
        self.grow();
    }

    /// Waits for the next pause; returns `false` at once if it could last until `deadline`.
    #[must_use]
    pub(crate) async fn wait_within(
        &mut self,
        deadline: Deadline,
        environment: &Environment,
    ) -> bool {
        let fits = self.next < deadline.remaining();
        if fits {
            self.wait(environment).await;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_five(mut pauses: Pauses) -> [u128; 5] {
        std::array::from_fn(|_| {
            let pause = pauses.next().as_millis();
            pauses.grow();
            pause
        })
    }

    #[test]
    fn pauses_double_up_to_the_longest() {
        let pauses = Pauses::new(Duration::from_millis(4), Duration::from_millis(20));
        assert_eq!(first_five(pauses), [4, 8, 16, 20, 20]);
        assert_eq!(first_five(pauses.at_once()), [0, 4, 8, 16, 20]);
    }
}
