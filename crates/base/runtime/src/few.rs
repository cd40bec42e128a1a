//! Runs requests with limited concurrency, and raises the limit if they are stuck.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::{Elapsed, timeout};

/// Time without any response after which the limit is raised.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// Awaits `requests`, `at_once` of them at a time, and returns their results in order of
/// completion.
///
/// Requests that get no response must not block the others. Whenever none has finished for two
/// seconds, `more` maps the current limit to a new one.
pub async fn join_limited<F: Future>(
    requests: impl Iterator<Item = F>,
    mut at_once: usize,
    more: fn(usize) -> usize,
) -> Vec<F::Output> {
    let (mut waiting, mut results) = (requests, Vec::new());
    let mut in_flight = FuturesUnordered::new();
    loop {
        while in_flight.len() < at_once
            && let Some(request) = waiting.next()
        {
            in_flight.push(request);
        }
        match timeout(STUCK_AFTER, in_flight.next()).await {
            Ok(Some(result)) => results.push(result),
            Ok(None) => return results,
            Err(Elapsed) => at_once = more(at_once),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::sleep;

    #[tokio::test(start_paused = true)]
    async fn few_requests_are_under_way_and_stuck_ones_hold_up_no_others() {
        let (in_flight, most) = (&Cell::new(0_usize), &Cell::new(0_usize));
        let requests = (0..10).map(|number| async move {
            in_flight.set(in_flight.get() + 1);
            most.set(in_flight.get().max(most.get()));
            let takes = if number < 2 { Duration::from_secs(60) } else { Duration::from_millis(1) };
            sleep(takes).await;
            in_flight.set(in_flight.get() - 1);
            number
        });
        let ended = join_limited(requests, 2, |at_once| at_once + 1).await;
        assert_eq!((&ended[..8], ended.len()), (&[2, 3, 4, 5, 6, 7, 8, 9][..], 10));
        assert_eq!(most.get(), 3);
    }
}
