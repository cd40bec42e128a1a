//! A client of the current Rust SDK or of a released SDK, for loads that need no history.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_client::Client;
use holdfast_testkit::history::{Output, Request};

use super::driver::Driver;
use super::protocol::{Line, encode};
use super::{TESTS, driver_command, rust_driver};
use crate::cluster::Cluster;

/// An SDK that can connect to a cluster.
#[derive(Clone, Debug)]
pub enum Connector {
    /// The Rust SDK of this build.
    Current,
    /// An SDK of the last release: its language, and the command of its driver.
    Released(&'static str, Vec<String>),
}

/// One client, with its own sessions.
pub(crate) struct Connection(Inner);

enum Inner {
    Client(Client),
    Driver(Driver),
}

impl Connector {
    /// Prepares the released SDK for `language`. Returns `None` if the language is not installed.
    ///
    /// # Errors
    /// If `tests/released/driver` fails.
    pub fn released(language: &'static str) -> Result<Option<Self>> {
        let command = driver_command(&Path::new(TESTS).join("released/driver"), language)?;
        Ok(command.map(|command| Self::Released(language, command)))
    }

    pub(crate) async fn connect(
        &self,
        cluster: &Cluster,
        keyspace: &str,
        deadline: Duration,
    ) -> Result<Connection> {
        let Self::Released(_, command) = self else {
            let client = cluster.client().await?.keyspace(keyspace).with_deadline(deadline)?;
            return Ok(Connection(Inner::Client(client)));
        };
        let timeout_ms = deadline.as_millis().to_string();
        let arguments = [cluster.endpoints().join(","), keyspace.to_owned(), timeout_ms];
        Ok(Connection(Inner::Driver(Driver::start(command, &arguments)?)))
    }
}

impl fmt::Display for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Current => write!(f, "current SDK for rust"),
            Self::Released(language, _) => write!(f, "released SDK for {language}"),
        }
    }
}

impl Connection {
    /// Sends `request` once, and leaves all retries to the SDK.
    pub async fn send(&self, request: &Request) -> Result<Output> {
        let message = encode(request).context("the request needs a handle")?;
        let result = match &self.0 {
            Inner::Client(client) => {
                Line::parse(&rust_driver::respond(client, &message).await.to_string())?.result()
            }
            Inner::Driver(driver) => driver.send(message).response().await,
        };
        Ok(result?.output(request).0)
    }
}
