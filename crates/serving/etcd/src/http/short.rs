//! Recognizes short bodies, which may be read before their sender is authenticated.

use std::time::Duration;

use axum::body::Body;
use bytes::BytesMut;
use futures_util::{StreamExt, stream};
use holdfast_runtime::timeout;
use http_body::Body as _;

/// Size of the longest short body, bytes.
const BYTES_MAX: usize = 16 * 1024;
/// Time in which a short body arrives.
const ARRIVAL_MAX: Duration = Duration::from_secs(10);

/// Whether `body` is short and has arrived completely. It keeps its content.
pub(super) async fn is_short(body: &mut Body) -> bool {
    if body.size_hint().lower() > BYTES_MAX as u64 {
        return false;
    }
    let mut rest = std::mem::take(body).into_data_stream().fuse();
    let (mut start, mut last) = (BytesMut::new(), None);
    let read = async {
        while let Some(chunk) = rest.next().await {
            match chunk {
                Ok(data) if start.len() + data.len() <= BYTES_MAX => start.extend_from_slice(&data),
                other => {
                    last = Some(other);
                    return false;
                }
            }
        }
        true
    };
    let is_short = timeout(ARRIVAL_MAX, read).await == Ok(true);
    *body =
        Body::from_stream(stream::iter([Ok(start.freeze())].into_iter().chain(last)).chain(rest));
    is_short
}
