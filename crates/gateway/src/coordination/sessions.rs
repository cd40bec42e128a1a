//! Sessions: finding their range, and opening, keeping and closing them.

use holdfast_kv as kv;
use holdfast_kv::command::SessionOpen;

use super::CoordinationService;
use crate::api::{Answer, ApiError, Call, SessionFor, SessionOf, SessionSubject};
use crate::auth::{Keys, Verb};
use crate::topology::Locator;

impl CoordinationService {
    /// Opens, keeps or closes a session, as `operation` says.
    pub(crate) async fn session(
        &self,
        call: &Call,
        SessionOf { keyspace, range, .. }: SessionOf,
        operation: kv::Operation,
    ) -> Result<Answer<u64>, ApiError> {
        self.admission.enter(call, &keyspace).await?;
        self.authorizer.allow(call, Verb::Write, &keyspace, Keys::None)?;
        match self.admission.find_range(call, &keyspace, range, ApiError::UnknownRange).await {
            // The keyspace was replaced. This makes a client look up the range of its key again.
            Err(ApiError::UnknownRange(_)) if self.topology.is_of_suspended(range) => {
                return Err(ApiError::SessionExpired);
            }
            found => found?,
        }
        self.session_at(call, Locator::Range { keyspace: &keyspace, range }, operation).await
    }

    /// Opens a session in the range of a key or lease.
    pub(crate) async fn session_for(
        &self,
        call: &Call,
        SessionFor { keyspace, subject, client }: SessionFor,
    ) -> Result<Answer<u64>, ApiError> {
        self.admission.enter(call, &keyspace).await?;
        // The session is for all keys of the range, so this one needs no permission of its own.
        self.authorizer.allow(call, Verb::Write, &keyspace, Keys::None)?;
        if let SessionSubject::Key(key) = &subject {
            self.validator.limits.key(key)?;
        }
        // The command does not name the subject, so only its epoch tells that the range owns it.
        let at = subject.position();
        let place = Locator::Together { keyspace: &keyspace, low: at, high: at, is_planned: true };
        let client = client.to_bytes().to_vec().into();
        self.session_at(call, place, SessionOpen { client }.into()).await
    }

    async fn session_at(
        &self,
        call: &Call,
        place: Locator<'_>,
        operation: kv::Operation,
    ) -> Result<Answer<u64>, ApiError> {
        match self.router.execute_operation(call, place, None, operation).await? {
            (header, kv::Outcome::Session { idle_max_ms }) => {
                Ok(Answer { header, value: idle_max_ms })
            }
            (_, other) => Err(ApiError::unexpected("session", &other)),
        }
    }
}
