//! The steps by which one keyspace, the *successor*, takes the name of another. A restore needs
//! them: it loads a backup into a new keyspace, which then has to replace the one in service.
//!
//! Nodes may route by outdated names, so the two must never serve clients at the same time. For
//! example, `tmp` at revision 300 replaces `app` at revision 900:
//! * *Suspend* makes both reject clients, and advances the revisions of `tmp` above 900, so that
//!   the revisions under the name `app` only grow.
//! * *Resume* lets `tmp` serve, and swaps the names. The old keyspace stays suspended.
//! * *Cancel* takes the place of Resume if the replacement cannot be completed, and restores the
//!   state from before it.
//!
//! The successor's data may be older, and show a lock with a holder that has since lost it. So
//! Suspend makes its leases *stale*: they can no longer be renewed. Before the swap,
//! `leases::confirm` exempts the leases that have the same keys in both keyspaces.
//!
//! The current step is stored in the successor's record in the system range (range 0), of which
//! `Records` is a copy. The `KeyspaceReconciler`, a background task on that range's leader,
//! executes it. `RangeCommands` sends log commands to all ranges (shards) of a keyspace. A
//! *recovery* rebuilds ranges that have lost their majority.

use std::time::Duration;

use holdfast_env::defect;
use holdfast_gateway::api::ApiError;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::keyspace_replacement::Step;
use holdfast_wire::system::v1::{KeyspaceRecord, KeyspaceReplacement};

use super::leases;
use crate::keyspaces::dropping::id_of;
use crate::keyspaces::ranges::{RangeCommands, kind_of};
use crate::keyspaces::reconciler::KeyspaceReconciler;
use crate::system_range::layout::{self, Records, Versioned};
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::system_range::transaction::{Transaction, revision_of};
use crate::versions::LINEAGE;
use crate::versions::STALE_LEASES;

/// Pause before a step that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A replacement with the records of its keyspaces, from one copy of range 0.
struct ActiveReplacement<'a> {
    records: &'a Records,
    plan: &'a KeyspaceReplacement,
    /// The name of the successor.
    with: &'a str,
    successor: &'a Versioned<KeyspaceRecord>,
    /// `None` if the successor only gets another name.
    replaced: Option<&'a Versioned<KeyspaceRecord>>,
}

impl KeyspaceReconciler {
    /// Takes the next step of the replacement in which the keyspace `with` is the successor.
    pub(crate) async fn continue_replacement(
        &self,
        records: &Records,
        with: &str,
    ) -> Result<(), ApiError> {
        let Some(running) = ActiveReplacement::of(records, with) else { return Ok(()) };
        let id = id_of(&running.successor.value);
        let Err(error) = self.take_replacement_step(&running).await else {
            self.problems.0.lock().remove(&id);
            return Ok(());
        };
        let name = &running.plan.name;
        // Users see problems even if they may not know the names of the keyspaces.
        let problem = format!(
            "the keyspace with ID {id} cannot finish replacing another one, and both may reject \
             clients until then: {error}"
        );
        if self.problems.0.lock().insert(id, problem).is_none() {
            tracing::warn!(keyspace = name, with, %error, "replacement is stalled; will retry");
        }
        holdfast_runtime::sleep(RETRY_PAUSE).await;
        Err(error)
    }

    async fn take_replacement_step(&self, running: &ActiveReplacement<'_>) -> Result<(), ApiError> {
        let ActiveReplacement { records, plan, successor, .. } = *running;
        let store = self.context.system_range.store()?;
        // `order` grows with each step, and a range ignores commands with a lower one than it has
        // seen. So a delayed command of an earlier step has no effect.
        let commands = RangeCommands { store: &store, records, order: successor.revision };
        // Before the swap, check again that the replaced keyspace is suspended as planned.
        let swaps = plan.step() == Step::Resume && running.confirm_suspension(&commands).await?;
        let transaction = match plan.step() {
            Step::Suspend => running.with_step(running.suspend(&commands).await?),
            Step::Resume if !swaps => running.with_step(Step::Suspend),
            Step::Resume => {
                if let Some(replaced) = running.replaced.filter(|_| running.outdates_leases()) {
                    leases::confirm(&commands, &successor.value, &replaced.value).await;
                }
                commands.resume(&successor.value).await?;
                let mut swap = running.swap();
                // After a restore, records its time. Keyspaces that are created later derive their
                // first revision from it, so that their locks do not repeat the fencing tokens from
                // before the restore.
                running.note_restore(&mut swap, self.context.clock.wall());
                swap
            }
            Step::Cancel => {
                if let Some(replaced) = running.replaced.filter(|known| !is_suspended(known)) {
                    commands.resume(&replaced.value).await?;
                }
                match plan.was_suspended {
                    // A recovery can cancel after some ranges have been resumed.
                    true => drop(commands.suspend(&successor.value).await?),
                    false => commands.resume(&successor.value).await?,
                }
                running.cancellation()
            }
        };
        // A simulation may pause the task here.
        holdfast_runtime::stall_point("node records a step of a replacement").await;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        // Range 0 may have changed meanwhile. Only the two keyspace records must be unchanged.
        let newest = self.context.system_range.load();
        // Every transaction rewrites the `cluster` record, so take that from the newest copy.
        let transaction = Transaction { cluster: Transaction::new(&newest).cluster, ..transaction };
        let committed = self.context.system_range.commit(&newest, transaction, deadline).await?;
        if committed && swaps {
            tracing::info!(keyspace = plan.name, with = running.with, "replaced the keyspace");
            // `defect!` is a seeded bug that only tests enable: suspending only after the swap.
            if let (true, Some(replaced)) = (defect!(SWAP_BEFORE_SUSPEND), running.replaced) {
                self.suspend_late(&commands, &replaced.value).await?;
            }
        }
        Ok(())
    }

    /// Suspends a replaced keyspace some time after the swap, as only a seeded defect does.
    async fn suspend_late(
        &self,
        commands: &RangeCommands<'_>,
        replaced: &KeyspaceRecord,
    ) -> Result<(), ApiError> {
        holdfast_runtime::sleep(ACCESS_TIMEOUT).await;
        commands.suspend(replaced).await.map(drop)
    }
}

/// Returns the transaction that cancels the replacement in which the keyspace `with` is the
/// successor; `None` if there is none, or it is canceled already.
pub(crate) fn cancel_replacement(records: &Records, with: &str) -> Option<Transaction> {
    let running = ActiveReplacement::of(records, with)?;
    (running.plan.step() != Step::Cancel).then(|| running.with_step(Step::Cancel))
}

impl<'a> ActiveReplacement<'a> {
    fn of(records: &'a Records, with: &'a str) -> Option<Self> {
        let successor = records.keyspaces.get(with)?;
        let plan = successor.value.replacement.as_ref()?;
        let replaced = records.keyspaces.get(&plan.name);
        Some(Self { records, plan, with, successor, replaced })
    }

    /// Whether the successor's leases become stale, so that they cannot be renewed. They do not if
    /// a keyspace in service only gets another name.
    fn outdates_leases(&self) -> bool {
        self.records.cluster_version() >= STALE_LEASES
            && (self.replaced.is_some() || self.plan.was_suspended)
    }

    /// Suspends both keyspaces and advances the successor. Returns the step that follows.
    async fn suspend(&self, commands: &RangeCommands<'_>) -> Result<Step, ApiError> {
        // The new range of an unfinished split would miss the commands. No further splits are
        // planned, because both records are marked as part of a replacement.
        let mut both = self.replaced.into_iter().chain([self.successor]);
        if both.any(|known| self.records.has_planned_split(id_of(&known.value))) {
            return Err(ApiError::NotReady("waiting for a split of a range to finish".into()));
        }
        let kind = kind_of(&self.successor.value);
        // These come first, so that clients are not interrupted yet if either fails.
        commands.store.floor(kind, self.plan.above)?;
        let mut above = commands.suspend(&self.successor.value).await?.revision;
        if let Some(replaced) = self.replaced.filter(|_| !defect!(SWAP_BEFORE_SUSPEND)) {
            let suspended = commands.suspend(&replaced.value).await?;
            if self.plan.only_if_empty && !suspended.is_empty {
                return Ok(Step::Cancel);
            }
            above = above.max(suspended.revision);
        }
        // A watch that has seen everything continues at the next revision, which must be compacted.
        let floor = match commands.store.floor(kind, (above + 1).max(self.plan.above)) {
            // Revisions only grow, so no later attempt could succeed.
            Err(ApiError::TooLarge { .. }) => return Ok(Step::Cancel),
            floor => floor?,
        };
        commands.advance(&self.successor.value, floor, self.outdates_leases()).await?;
        Ok(Step::Resume)
    }

    /// Suspends the replaced keyspace again, because a recovery after a lost majority may have
    /// undone that and raised its revisions. Returns false if it must be empty and no longer is.
    async fn confirm_suspension(&self, commands: &RangeCommands<'_>) -> Result<bool, ApiError> {
        let Some(replaced) = self.replaced.filter(|_| !defect!(SWAP_BEFORE_SUSPEND)) else {
            return Ok(true);
        };
        let suspended = commands.suspend(&replaced.value).await?;
        commands.advance(&self.successor.value, suspended.revision + 2, false).await?;
        Ok(suspended.is_empty || !self.plan.only_if_empty)
    }

    /// Returns the transaction that records the next step.
    fn with_step(&self, step: Step) -> Transaction {
        let replacement = Some(KeyspaceReplacement { step: step.into(), ..self.plan.clone() });
        let next = KeyspaceRecord { replacement, ..self.successor.value.clone() };
        let mut transaction = Transaction::new(self.records);
        transaction.put(layout::keyspace_key(self.with), self.successor.revision, &next);
        transaction
    }

    /// Returns the transaction that swaps the names.
    fn swap(&self) -> Transaction {
        let name = self.plan.name.as_str();
        let with_key = layout::keyspace_key(self.with);
        let mut transaction = Transaction::new(self.records);
        let successor = self.records.with_owner(&self.successor.value, name, self.plan.keep_owner);
        let successor = settled(&successor, name, false);
        let revision = self.replaced.map_or(0, |replaced| replaced.revision);
        transaction.put(layout::keyspace_key(name), revision, &successor);
        match self.replaced {
            Some(replaced) => {
                let dropping = self.plan.only_if_empty;
                let replaced = self.records.with_owner(&replaced.value, name, true);
                let next = KeyspaceRecord { dropping, ..settled(&replaced, self.with, true) };
                transaction.put(with_key, self.successor.revision, &next);
            }
            None => transaction.delete(with_key, self.successor.revision),
        }
        transaction
    }

    /// Records that the successor continues an earlier history, if it does. That history may have
    /// had further keyspaces, whose fencing tokens a new one of the same name must not repeat.
    fn note_restore(&self, transaction: &mut Transaction, wall: Duration) {
        if self.plan.above == 0 || self.records.cluster_version() < LINEAGE {
            return;
        }
        let known = self.records.lineage.as_ref();
        let mut next = known.map(|known| known.value.clone()).unwrap_or_default();
        next.began_at_ms = next.began_at_ms.max(u64::try_from(wall.as_millis()).unwrap_or(0));
        transaction.put(layout::LINEAGE.into(), revision_of(known), &next);
    }

    /// Returns the transaction after which both records are as before the replacement.
    fn cancellation(&self) -> Transaction {
        let mut transaction = Transaction::new(self.records);
        let successor = settled(&self.successor.value, self.with, self.plan.was_suspended);
        transaction.put(layout::keyspace_key(self.with), self.successor.revision, &successor);
        if let Some(replaced) = self.replaced {
            let name = &self.plan.name;
            let next = settled(&replaced.value, name, is_suspended(replaced));
            transaction.put(layout::keyspace_key(name), replaced.revision, &next);
        }
        transaction
    }
}

fn is_suspended(record: &Versioned<KeyspaceRecord>) -> bool {
    record.value.keyspace.as_ref().is_some_and(|keyspace| keyspace.suspended)
}

/// Returns `record` without the marks of a replacement.
fn settled(record: &KeyspaceRecord, name: &str, suspended: bool) -> KeyspaceRecord {
    let mut next = KeyspaceRecord { replacement: None, successor_id: 0, ..record.clone() };
    let keyspace = next.keyspace.get_or_insert_default();
    if keyspace.original_name.is_empty() && keyspace.name != name {
        keyspace.original_name = keyspace.name.clone();
    }
    (keyspace.name, keyspace.suspended) = (name.to_owned(), suspended);
    next
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1;

    use super::super::tests::{begin, records, request};
    use super::super::{ReplacementState, progress};
    use super::*;
    use crate::system_range::transaction::tests::apply;

    fn take(
        records: &mut Records,
        with: &str,
        step: impl Fn(&ActiveReplacement<'_>) -> Transaction,
    ) {
        let transaction = step(&ActiveReplacement::of(records, with).unwrap());
        apply(records, &transaction);
    }

    /// Returns the ID of each keyspace in the map, and whether it is suspended.
    fn shown(records: &Records) -> Vec<(String, u64, bool)> {
        let keyspaces = records.map().unwrap().keyspaces.into_iter();
        keyspaces.map(|(name, keyspace)| (name, keyspace.id.0, keyspace.suspended)).collect()
    }

    #[test]
    fn swap_exchanges_the_names_and_a_retry_does_not_swap_them_back() {
        let (mut records, request) = (records(), request("shop", "copy", 4));
        begin(&mut records, &request).unwrap();
        let order = records.keyspaces["copy"].revision;
        take(&mut records, "copy", |running| running.with_step(Step::Resume));
        assert!(records.keyspaces["copy"].revision > order, "each step has a higher order");
        take(&mut records, "copy", |running| running.swap());
        let expected = [("copy", 3, true), ("more", 5, false), ("shop", 4, false)];
        assert_eq!(shown(&records), expected.map(|(name, id, is)| (name.to_owned(), id, is)));
        assert!(matches!(progress(&records, &request), Ok(ReplacementState::Done { .. })));
        begin(&mut records, &super::super::tests::request("shop", "copy", 3)).unwrap();
    }

    #[test]
    fn keyspace_remembers_its_first_name() {
        let mut records = records();
        for (name, with) in [("shop", "copy"), ("more", "shop"), ("copy", "more")] {
            begin(&mut records, &request(name, with, 4)).unwrap();
            take(&mut records, with, |running| running.swap());
            let map = records.map().unwrap();
            assert_eq!(map.keyspaces[name].original_name.as_deref(), Some("copy"));
        }
    }

    #[test]
    fn empty_keyspace_is_dropped_and_an_unused_name_leaves_nothing_behind() {
        let mut records = records();
        let asked =
            v1::ReplaceKeyspaceRequest { only_if_empty: true, ..request("shop", "copy", 4) };
        begin(&mut records, &asked).unwrap();
        take(&mut records, "copy", |running| running.swap());
        let dropped = &records.keyspaces["copy"].value;
        assert!(dropped.dropping && id_of(dropped) == 3);
        begin(&mut records, &request("new", "more", 5)).unwrap();
        take(&mut records, "more", |running| running.swap());
        assert_eq!(shown(&records), [("new".into(), 5, false), ("shop".into(), 4, false)]);
    }

    #[test]
    fn cancellation_restores_both_records() {
        for (with, id) in [("copy", 4), ("more", 5)] {
            let mut records = records();
            let values = |records: &Records| {
                records.keyspaces.values().map(|known| known.value.clone()).collect::<Vec<_>>()
            };
            let before = values(&records);
            begin(&mut records, &request("shop", with, id)).unwrap();
            take(&mut records, with, |running| running.with_step(Step::Cancel));
            take(&mut records, with, |running| running.cancellation());
            assert_eq!(values(&records), before);
        }
    }
}
