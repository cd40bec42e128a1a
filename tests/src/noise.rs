//! Clients that write to a keyspace until it is dropped.

use anyhow::Result;
use holdfast_client::Client;
use tokio::task::JoinHandle;

/// Number of keys of each client.
const KEYS: usize = 50;

/// Running clients.
pub struct Noise(Vec<JoinHandle<usize>>);

impl Noise {
    /// Starts `writers` clients that write values of `value_bytes` bytes to the keyspace of
    /// `client`.
    pub fn start(client: &Client, writers: usize, value_bytes: usize) -> Self {
        let write = |writer| tokio::spawn(write(client.clone(), writer, value_bytes));
        Self((0..writers).map(write).collect())
    }

    /// Waits until a write has reached the keyspace of `client`, and has been acknowledged.
    ///
    /// # Errors
    /// If none has after [`crate::WAIT_MAX`].
    pub async fn has_begun(client: &Client) -> Result<()> {
        // The second key of a writer follows the acknowledgement of its first.
        crate::until(async || {
            let keys = client.scan("noise/").keys_only().collect().await?;
            anyhow::ensure!(keys.iter().any(|entry| entry.key.ends_with(b"/1")), "no write yet");
            Ok(())
        })
        .await
    }

    /// Waits until a write of every client has failed; returns the number of acknowledged writes.
    ///
    /// # Errors
    /// If a client panicked.
    pub async fn ended(self) -> Result<usize> {
        let mut written = 0;
        for writer in self.0 {
            written += writer.await?;
        }
        Ok(written)
    }
}

async fn write(client: Client, writer: usize, value_bytes: usize) -> usize {
    let mut written = 0;
    let key = |written| format!("noise/{writer}/{}", written % KEYS);
    while client.put(key(written), vec![7_u8; value_bytes]).await.is_ok() {
        written += 1;
    }
    written
}
