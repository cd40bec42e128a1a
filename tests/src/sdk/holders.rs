//! The check that no lock has two holders, according to the SDKs' own verdicts.
//!
//! The checkers only require that fencing tokens protect a resource. An SDK promises more: it stops
//! reporting a lock as held before the cluster grants it to another owner. So as soon as a greater
//! token is seen, every earlier owner that has not started to release the lock is asked, and must
//! say that it has lost it. The same holds for a lease whose key was seen to be gone. If that owner
//! is paused, the question is among the first things that it reads when it continues.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::driver::{Driver, Pending};
use super::locked;

/// A lock or a lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    /// A lock, by its name and token.
    Lock(String, u64),
    Lease(u64),
}

/// The locks and leases of all drivers.
#[derive(Default)]
pub(super) struct Holders(Mutex<State>);

#[derive(Default)]
struct State {
    owners: BTreeMap<Claim, Owner>,
    /// The greatest token of each lock.
    tokens: BTreeMap<String, u64>,
    /// The lease of each key that has one.
    leases: BTreeMap<String, u64>,
    /// The `held` requests for claims that were known to be lost when they were sent.
    questions: Vec<(Claim, Pending)>,
}

struct Owner {
    driver: Arc<Driver>,
    handle: u64,
    is_asked: bool,
}

impl State {
    fn ask(&mut self, is_lost: impl Fn(&Claim) -> bool) {
        for (claim, owner) in &mut self.owners {
            if !owner.is_asked && is_lost(claim) {
                owner.is_asked = true;
                self.questions.push((claim.clone(), owner.driver.send_on(owner.handle, "held")));
            }
        }
    }
}

impl Holders {
    /// Records a grant. Grants of one lock may be reported in any order.
    pub fn granted(&self, claim: &Claim, driver: Arc<Driver>, handle: u64) {
        let mut state = locked(&self.0);
        state.owners.insert(claim.clone(), Owner { driver, handle, is_asked: false });
        let Claim::Lock(name, token) = claim else { return };
        let greatest = state.tokens.get(name).map_or(*token, |known| *known.max(token));
        state.tokens.insert(name.clone(), greatest);
        state.ask(|other| matches!(other, Claim::Lock(n, t) if n == name && *t < greatest));
    }

    /// Records that `key` was written with `lease`. Nothing else may change the key afterwards.
    pub fn attached(&self, key: &str, lease: u64) {
        locked(&self.0).leases.insert(key.to_owned(), lease);
    }

    /// Records that a read did not find `key`. It must have started after the key was written.
    pub fn missing(&self, key: &str) {
        let mut state = locked(&self.0);
        if let Some(lease) = state.leases.remove(key) {
            state.ask(|claim| *claim == Claim::Lease(lease));
        }
    }

    /// Asks the owner of `claim` whether it holds it.
    pub async fn is_held(&self, claim: &Claim) -> bool {
        let ask = |owner: &Owner| owner.driver.send_on(owner.handle, "held");
        let Some(pending) = locked(&self.0).owners.get(claim).map(ask) else { return false };
        pending.response().await.is_ok_and(|fields| fields.held)
    }

    /// Tells the owner of `claim` to release it; `None` if there is no owner.
    pub fn release(&self, claim: &Claim) -> Option<Pending> {
        let owner = locked(&self.0).owners.remove(claim)?;
        Some(owner.driver.send_on(owner.handle, "release"))
    }

    /// Returns the claims that were known to be lost, each with its owner's verdict on whether it
    /// was still held.
    pub async fn verdicts(&self) -> anyhow::Result<Vec<(Claim, bool)>> {
        let questions = std::mem::take(&mut locked(&self.0).questions);
        let mut verdicts = Vec::new();
        for (claim, pending) in questions {
            match pending.response().await {
                Ok(fields) => verdicts.push((claim, fields.held)),
                Err(failure) => anyhow::bail!("no verdict on {claim:?}: {failure}"),
            }
        }
        Ok(verdicts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A driver that reports every lock and lease as held.
    const STUBBORN: &str = r#"s/.*"id":([0-9]+).*/{"id":\1,"ok":{"held":true}}/"#;

    #[tokio::test]
    async fn exactly_the_owners_that_are_known_to_have_lost_are_asked() {
        let command = ["sed", "-u", "-E", STUBBORN].map(str::to_owned);
        let driver = Arc::new(Driver::start(&command, &[]).unwrap());
        let holders = Holders::default();
        let lock = |name: &str, token| Claim::Lock(name.to_owned(), token);
        let grant = |claim: Claim| holders.granted(&claim, driver.clone(), 1);
        grant(lock("a", 1));
        holders.release(&lock("a", 1)).unwrap();
        for claim in [lock("a", 3), lock("b", 4), lock("a", 6), lock("a", 5), Claim::Lease(9)] {
            grant(claim);
        }
        holders.missing("key");
        holders.attached("key", 9);
        holders.missing("key");
        let lost = [lock("a", 3), lock("a", 5), Claim::Lease(9)].map(|claim| (claim, true));
        assert_eq!(holders.verdicts().await.unwrap(), lost);
    }
}
