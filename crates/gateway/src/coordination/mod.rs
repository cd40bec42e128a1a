//! Sessions, leases and locks.

mod leases;
mod listing;
mod locks;

use std::sync::Arc;

use holdfast_env::Entropy;
use holdfast_kv as kv;

use crate::admission::Admission;
use crate::api::{Answer, ApiError, Call, SessionOf};
use crate::auth::{Keys, Verb};
use crate::memory::AnswerMemory;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::topology::{Locator, Topology};
use crate::validation::Validator;

/// Serves sessions, leases and locks.
pub(crate) struct CoordinationService {
    pub admission: Arc<Admission>,
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub validator: Arc<Validator>,
    pub memory: Arc<AnswerMemory>,
    pub entropy: Arc<dyn Entropy>,
}

impl CoordinationService {
    /// Opens, keeps or closes a session, as `operation` says.
    pub(crate) async fn session(
        &self,
        call: &Call,
        session: SessionOf,
        operation: kv::Operation,
    ) -> Result<Answer<u64>, ApiError> {
        self.admission.enter(call, &session.keyspace).await?;
        self.authorizer.allow(call, Verb::Write, &session.keyspace, Keys::None)?;
        let place = Locator::Range { keyspace: &session.keyspace, range: session.range };
        match self.router.execute_operation(call, place, None, operation).await? {
            (header, kv::Outcome::Session { idle_max_ms }) => {
                Ok(Answer { header, value: idle_max_ms })
            }
            (_, other) => Err(ApiError::unexpected("session", &other)),
        }
    }
}
