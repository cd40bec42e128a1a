//! Warnings about tenants whose clients cannot connect, now or soon.

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use holdfast_admin::network;
use holdfast_backup::tenants::{listed, missing_key_warning};
use holdfast_wire::v1::Tenant;

use crate::args::Cli;
use crate::{auth, session};

/// Time before an expiry from which it is announced, as for the certificates of nodes.
const WEEK_S: u64 = 7 * 86_400;

/// Returns one sentence for each kind of problem.
pub fn of(tenants: &[Tenant]) -> Vec<String> {
    let names = |is_affected: &dyn Fn(&Tenant) -> bool| -> Vec<String> {
        tenants.iter().filter(|one| is_affected(one)).map(|one| one.name.clone()).collect()
    };
    let expiry = |period_s: Range<u64>, verb: &str| {
        Some(format!(
            "the server certificate or a CA of {} {verb}; replace it with `holdfast tenant alter`",
            listed(&names(&|one| period_s.contains(&one.expires_at_s)))?
        ))
    };
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let warnings = [
        missing_key_warning(&names(&|one| one.lacks_private_key)),
        expiry(0..now_s, "has expired"),
        expiry(now_s..now_s + WEEK_S, "expires within a week"),
    ];
    warnings.into_iter().flatten().collect()
}

/// Returns the warnings for all tenants, if the caller can list them within `limit`.
pub async fn of_cluster(cli: &Cli, limit: Duration) -> Vec<String> {
    let tenants = async {
        // Tenants require TLS, and the audit log would record a denied request.
        if !network::is_encrypted() || !auth::whoami(cli).await.ok()?.administers {
            return None;
        }
        session::client(cli).ok()?.backups().tenants().await.ok()
    };
    of(&tokio::time::timeout(limit, tenants).await.ok().flatten().unwrap_or_default())
}
