//! Locks, leaderships and permits, which behave alike.

use std::time::Duration;

use anyhow::Result;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use holdfast_client::{Client, Error};
use serde_json::{Value, json};

/// A TTL that no test outlasts: whatever has it and is gone, was released.
pub(super) const LONG_TTL: Duration = Duration::from_secs(1_800);

/// A kind of grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    Lock,
    Leadership,
    /// The only permit of a semaphore.
    Permit,
}

impl Grant {
    pub const ALL: [Self; 3] = [Self::Lock, Self::Leadership, Self::Permit];

    /// Returns the request that waits for the grant of `name`.
    pub fn request(self, name: &str, ttl: Duration) -> Value {
        let op = match self {
            Self::Lock => "lock",
            Self::Leadership => "campaign",
            Self::Permit => "acquire",
        };
        let mut request = json!({"op": op, "name": name, "ttl_ms": ttl.as_millis(), "value": "v"});
        if self == Self::Permit {
            request["permits"] = 1.into();
        }
        request
    }

    /// Takes the grant without a driver. Returns the future that releases it.
    pub async fn take(
        self,
        client: &Client,
        name: &str,
    ) -> Result<LocalBoxFuture<'static, Result<(), Error>>> {
        let name = name.to_owned();
        Ok(match self {
            Self::Lock => client.lock(name).ttl(LONG_TTL).acquire().await?.release().boxed_local(),
            Self::Leadership => {
                client.election(name).ttl(LONG_TTL).campaign("v").await?.release().boxed_local()
            }
            Self::Permit => {
                client.semaphore(name, 1).ttl(LONG_TTL).acquire().await?.release().boxed_local()
            }
        })
    }

    /// Returns the number of clients that hold or wait for `name`, which must have a `{tag}`.
    pub async fn parties(self, client: &Client, name: &str) -> Result<usize> {
        let kind = match self {
            Self::Lock => {
                let state = client.lock(name.to_owned()).inspect().await?;
                return Ok(usize::from(state.held) + usize::try_from(state.waiters)?);
            }
            Self::Leadership => "election",
            Self::Permit => "semaphore",
        };
        Ok(client.scan(format!("{kind}/{name}/places/")).collect().await?.len())
    }
}
