//! Requests of which only a few are under way at a time.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::{Elapsed, timeout};

/// Time after which requests without an answer let others pass.
const STUCK: Duration = Duration::from_secs(2);

/// Awaits `requests`, `at_once` of them at a time. Some that get no answer must not keep the others
/// from theirs: each time that none has ended for two seconds, `more` maps the current number to
/// the one that is allowed from then on. Returns their results, in the order in which they came.
pub async fn few_at_once<F: Future>(
    requests: impl Iterator<Item = F>,
    mut at_once: usize,
    more: fn(usize) -> usize,
) -> Vec<F::Output> {
    let (mut waiting, mut results) = (requests, Vec::new());
    let mut under_way = FuturesUnordered::new();
    loop {
        while under_way.len() < at_once
            && let Some(request) = waiting.next()
        {
            under_way.push(request);
        }
        match timeout(STUCK, under_way.next()).await {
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
        let (under_way, most) = (&Cell::new(0_usize), &Cell::new(0_usize));
        let requests = (0..10).map(|number| async move {
            under_way.set(under_way.get() + 1);
            most.set(under_way.get().max(most.get()));
            let takes = if number < 2 { Duration::from_secs(60) } else { Duration::from_millis(1) };
            sleep(takes).await;
            under_way.set(under_way.get() - 1);
            number
        });
        let ended = few_at_once(requests, 2, |at_once| at_once + 1).await;
        assert_eq!((&ended[..8], ended.len()), (&[2, 3, 4, 5, 6, 7, 8, 9][..], 10));
        assert_eq!(most.get(), 3);
    }
}
