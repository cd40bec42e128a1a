//! Serves the requests of a stream in batches, without waiting for a batch to fill.

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tonic::{Status, Streaming};

/// Maximum number of requests of a batch.
const REQUESTS_MAX: usize = 64;
/// Batches of one stream that are in progress at the same time; further ones wait in the stream.
const BATCHES_MAX: usize = 256;

/// Returns the responses to `requests` in their order. Consecutive requests that have already
/// arrived and `belong_together` are passed to `serve` as one batch, which is never empty.
pub fn in_batches<T: Send + 'static, R: Send + 'static>(
    requests: Streaming<T>,
    belong_together: impl Fn(&T, &T) -> bool + Send + 'static,
    serve: impl Fn(Vec<T>) -> BoxFuture<'static, Vec<Result<R, Status>>> + Send + 'static,
) -> BoxStream<'static, Result<R, Status>> {
    let batches = requests.ready_chunks(REQUESTS_MAX).flat_map(move |arrived| {
        let mut batches: Vec<Result<Vec<T>, Status>> = Vec::new();
        for request in arrived {
            match (batches.last_mut(), request) {
                (Some(Ok(batch)), Ok(next)) if belong_together(&batch[0], &next) => {
                    batch.push(next)
                }
                (_, request) => batches.push(request.map(|first| vec![first])),
            }
        }
        stream::iter(batches)
    });
    let responses = batches.map(move |batch| match batch {
        Ok(batch) => serve(batch),
        Err(status) => Box::pin(std::future::ready(vec![Err(status)])),
    });
    responses.buffered(BATCHES_MAX).flat_map(stream::iter).boxed()
}
