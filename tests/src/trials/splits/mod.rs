//! Ranges that split: into very many, while they are large, and for new nodes.

mod disks;
pub(crate) mod many;
pub(crate) mod presplit;
pub(crate) mod rewrite;
pub(crate) mod spread;

use anyhow::Result;
use holdfast_client::Client;

use super::{all_of, incompressible};

const VALUE_BYTES: usize = 4 << 10;
/// Number of values in a batch.
const TOGETHER: usize = 500;
/// Number of concurrent batches.
const LOADERS: usize = 4;

/// Writes about `bytes` bytes. The keys ascend, so that compactions have little to merge.
async fn fill(client: &Client, bytes: u64) -> Result<()> {
    let write = async |number: u64| {
        let values = incompressible(number, TOGETHER * VALUE_BYTES);
        let batch = (0..TOGETHER).fold(client.batch(), |batch, at| {
            let value = values.slice(at * VALUE_BYTES..(at + 1) * VALUE_BYTES);
            batch.put(format!("large/{number:06}/{at:03}"), value)
        });
        Ok(batch.await?.into_iter().try_for_each(|result| result.map(drop))?)
    };
    all_of(0..bytes.div_ceil((TOGETHER * VALUE_BYTES) as u64), LOADERS, write).await
}
