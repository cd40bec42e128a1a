//! Logs in etcd clients: checks a name and a password, and returns a token.
//!
//! An *etcd keyspace* is a named set of keys that its clients see as one etcd cluster. It has a
//! single shard, whose address `etcd_range` returns. Users can exist in that keyspace, whose
//! replicas store them, and in the cluster as a whole. A login as `alice` is checked as follows:
//! * If the keyspace has enabled authentication, its replica checks the password of its own
//!   `alice`.
//! * Otherwise the cluster's `alice` is checked, if the cluster has users. That is never done for
//!   the client of a *tenant*, an etcd keyspace with its own CA.
//!
//! `check_access` checks that a keyspace exists and that the caller may use it. An error
//! `is_auth_failure` if the caller was rejected, and `may_retry_elsewhere` if the replica did
//! nothing and another one might serve the request.

use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::ETCD_KEYSPACE;
use holdfast_runtime::Deadline;

use super::EtcdService;
use crate::query::{Query, QueryResult, ReadSpec};
use crate::types::{ApiError, ApiResponse, CallContext, Password, RequiredRole};

/// Time limit of a dummy request, which is sent only so that all logins take equally long.
const DUMMY_REQUEST_MAX: Duration = Duration::from_millis(500);

impl EtcdService {
    /// Checks a user's password and returns a login token, for
    /// [`crate::api::Gateway::authenticate`]. `call` has the connection's identity and the
    /// deadline.
    pub(crate) async fn authenticate(
        &self,
        call: &CallContext,
        keyspace: &str,
        name: String,
        password: Password,
    ) -> Result<ApiResponse<String>, ApiError> {
        self.topology.local.check_serving()?;
        if call.identity.tenant().is_some() {
            self.admission.check_access(call, keyspace).await?;
        } else if !self.topology.is_etcd(keyspace) {
            match self.admission.check_access(call, keyspace).await {
                // An unauthorized caller must not learn whether the keyspace exists. A login to an
                // existing keyspace without users queries its replica first, so a dummy query adds
                // the same latency here.
                Err(error) if error.is_auth_failure() => {
                    // The dummy query goes to the cluster's default etcd keyspace.
                    if let Ok(locator) = self.topology.etcd_range(ETCD_KEYSPACE) {
                        // Without a leader the query hangs, so half of the time is kept for the
                        // login.
                        let time = DUMMY_REQUEST_MAX.min(call.deadline.remaining() / 2);
                        let soon = CallContext { deadline: Deadline::after(time), ..call.clone() };
                        let query = Query::Role(RequiredRole::User);
                        let _ =
                            self.router.read(&soon, locator, &ReadSpec::default(), &query).await;
                    }
                    return self.authenticate_in_cluster(call, &name, &password).await;
                }
                entered => entered?,
            }
        }
        let locator = self.topology.etcd_range(keyspace)?;
        let address = call.identity.address();
        let query = Query::Authenticate { name: name.clone(), password: password.clone(), address };
        let served = match self.router.read(call, locator, &ReadSpec::default(), &query).await {
            // A keyspace without users of its own is open to those of the cluster.
            Err(ApiError::Auth(kv::AuthRefusal::AuthNotEnabled))
                if self.authorizer.roles.are_enabled() && call.identity.tenant().is_none() =>
            {
                return self.authenticate_in_cluster(call, &name, &password).await;
            }
            // Without a response in time, it is not known whether the keyspace has a leader.
            Err(error) if error.may_retry_elsewhere() && call.deadline.has_passed() => {
                return Err(ApiError::Deadline(error.to_string()));
            }
            read => read?,
        };
        match served.reply {
            QueryResult::Token(Some(value)) => Ok(ApiResponse { header: served.header, value }),
            QueryResult::Token(None) => Err(ApiError::Auth(kv::AuthRefusal::AuthFailed)),
            other => Err(ApiError::unexpected("password", &other)),
        }
    }

    /// Checks the password of a cluster-wide user, and issues a token to the etcd client.
    async fn authenticate_in_cluster(
        &self,
        call: &CallContext,
        name: &str,
        password: &Password,
    ) -> Result<ApiResponse<String>, ApiError> {
        let token = self.authorizer.log_in_to_cluster(call, name, password).await?;
        let value = token.ok_or(ApiError::Auth(kv::AuthRefusal::AuthFailed))?;
        Ok(ApiResponse { header: self.topology.plain_header(), value })
    }
}
