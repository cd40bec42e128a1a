//! An alarm is due like a new timer, whatever became of it before.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::FutureExt;
use holdfast_runtime::{Alarm, sleep};
use tokio::time::Instant;

/// Waits for the alarm, which is set to `seconds` unless it is set. Returns the seconds waited.
async fn ring(alarm: &mut Alarm, seconds: u64) -> u64 {
    let began = Instant::now();
    poll_fn(|context| alarm.poll(context, || Duration::from_secs(seconds))).await;
    began.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn an_alarm_keeps_its_time_until_it_is_due() {
    let mut alarm = Alarm::default();
    assert_eq!(ring(&mut alarm, 10).now_or_never(), None);
    assert_eq!(ring(&mut alarm, 99).await, 10);
    assert_eq!(ring(&mut alarm, 3).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_alarm_forgets_its_time_even_if_that_has_passed() {
    let mut alarm = Alarm::default();
    for (pause, next) in [(0, 3), (0, 20), (15, 3)] {
        assert_eq!(ring(&mut alarm, 10).now_or_never(), None);
        alarm.cancel();
        sleep(Duration::from_secs(pause)).await;
        assert_eq!(ring(&mut alarm, next).await, next);
    }
}
