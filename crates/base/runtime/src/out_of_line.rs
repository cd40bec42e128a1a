//! Keeps large futures cheap: their code is generated only once, and their state is not copied.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

/// Awaits `future` without compiling its code into the caller's codegen unit.
///
/// rustc splits a crate into codegen units. Each has its own copy of the async functions that are
/// awaited in it, and of all that these await. Use this for long functions with many callers:
/// `out_of_line(pin!(future)).await`. Unlike a box, it allocates nothing.
pub fn out_of_line<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| poll(future.as_mut(), context))
}

/// Boxes the future that `create` returns. `Box::pin` would build it on the stack and copy all of
/// it, although the state for its later steps is not initialized yet.
#[inline]
pub fn box_in_place<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), create()))
}

/// The only place that polls futures of this type.
#[inline(never)]
fn poll<F: Future>(future: Pin<&mut F>, context: &mut Context<'_>) -> Poll<F::Output> {
    future.poll(context)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::yield_now;

    #[tokio::test]
    async fn a_future_apart_goes_on_after_it_has_waited() {
        let answer = async {
            yield_now().await;
            7
        };
        assert_eq!(out_of_line(pin!(answer)).await, 7);
    }
}
