//! The current client of an object store's bucket. It is replaced when the credentials have been
//! rotated, or when the server turns out not to support checksums.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::location::{Bucket, Provider};
use crate::providers::{Objects, Setup};
use crate::secrets::Secrets;
use crate::{Error, StoreArgs, Variables};

/// The client that new requests use. The lock lets any of the concurrent requests replace it.
pub(crate) struct Connection(Mutex<Arc<Client>>);

/// A client with the inputs from which it was built.
pub(crate) struct Client {
    /// The client of the `object_store` crate.
    pub(crate) objects: Objects,
    /// The URL of the server, unless the name of the bucket implies it.
    pub(crate) server: Option<String>,
    setup: Setup,
}

impl Connection {
    /// Reads the credentials. It sends no request.
    pub(crate) fn open(
        bucket: &Bucket,
        args: &StoreArgs,
        environment: Variables,
    ) -> Result<Self, Error> {
        let client = Client::new(Setup {
            secrets: Secrets::read(bucket.provider, args, &environment)?,
            has_checksums: bucket.provider == Provider::S3,
            bucket: bucket.clone(),
            args: args.clone(),
            environment,
        })?;
        Ok(Self(Mutex::new(Arc::new(client))))
    }

    pub(crate) fn client(&self) -> Arc<Client> {
        self.lock().clone()
    }

    /// Reads the credentials again, and returns whether they differ from those of the client that
    /// the store has `refused`. After an error, such as for a half-written file, the previous ones
    /// remain in use.
    pub(crate) fn renew(&self, refused: &Arc<Client>) -> Result<bool, Error> {
        let current = self.client();
        let secrets = current.setup.secrets.read_again()?;
        let has_changed = secrets != refused.setup.secrets;
        if secrets != current.setup.secrets {
            let renewed = Client::new(Setup { secrets, ..current.setup.clone() })?;
            // Otherwise the rest of a backup would be written to another store.
            if renewed.server != current.server {
                let reason = "the file now has another endpoint or account; restart the command";
                return Err(Error(reason.into()));
            }
            *self.lock() = Arc::new(renewed);
        }
        Ok(has_changed)
    }

    /// Replaces the client, unless another request has already replaced `previous`.
    pub(crate) fn replace(&self, previous: &Arc<Client>, next: Client) {
        let mut current = self.lock();
        if Arc::ptr_eq(&current, previous) {
            *current = Arc::new(next);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Arc<Client>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    fn new(setup: Setup) -> Result<Self, Error> {
        let (objects, server) = setup.connect()?;
        Ok(Self { objects, server, setup })
    }

    /// Returns a client that sends no checksum by default, unless this is one.
    pub(crate) fn without_checksums(&self) -> Option<Self> {
        let setup = self.setup.has_checksums.then(|| self.setup.clone())?;
        Self::new(Setup { has_checksums: false, ..setup }).ok()
    }
}
