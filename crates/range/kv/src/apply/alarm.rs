//! Applies etcd's alarm requests, and rejects the operations that an active alarm forbids.
//!
//! As in etcd, a `NoSpace` alarm blocks writes that add data, and a `Corrupt` alarm blocks all
//! client operations on keys and leases. Alarms are replicated state of the range (the shard), and
//! stay until they are cleared.

use holdfast_lsm::Family;

use super::{Applier, OpResult};
use crate::command::{EtcdAlarm, EtcdAlarmAction, EtcdAlarmKind, Operation};
use crate::outcome::Alarm;
use crate::records::{ALARMS, AlarmsRecord, encode_record};
use crate::{Outcome, Refusal};

/// Maximum number of active alarms. A cluster has few members, but clients can send any member ID.
pub(crate) const ALARMS_MAX: usize = 1_024;

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn etcd_alarm(&mut self, request: &EtcdAlarm) -> OpResult<Outcome> {
        self.require_config()?;
        let unknown = |_| Refusal::Malformed { what: "alarm action or type is unknown" };
        let action = EtcdAlarmAction::try_from(request.action).map_err(unknown)?;
        let kind = EtcdAlarmKind::try_from(request.kind).map_err(unknown)?;
        let alarm = Alarm { kind, member: request.member };
        let index = self.alarms.binary_search(&alarm);
        let alarms = match (action, index) {
            (EtcdAlarmAction::List, _) => self.listed(kind),
            (EtcdAlarmAction::Raise, _) if kind == EtcdAlarmKind::None => Vec::new(),
            (EtcdAlarmAction::Raise, Ok(_)) => vec![alarm],
            (EtcdAlarmAction::Raise, Err(_)) if self.alarms.len() >= ALARMS_MAX => {
                return Err(Refusal::TooManyAlarms { limit: ALARMS_MAX as u64 }.into());
            }
            (EtcdAlarmAction::Raise, Err(index)) => {
                self.alarms.insert(index, alarm);
                self.store_alarms();
                vec![alarm]
            }
            (EtcdAlarmAction::Clear, Ok(index)) => {
                self.alarms.remove(index);
                self.store_alarms();
                vec![alarm]
            }
            (EtcdAlarmAction::Clear, Err(_)) => Vec::new(),
        };
        Ok(Outcome::Alarms(alarms))
    }

    fn listed(&self, kind: EtcdAlarmKind) -> Vec<Alarm> {
        let all = kind == EtcdAlarmKind::None;
        self.alarms.iter().filter(|alarm| all || alarm.kind == kind).copied().collect()
    }

    fn store_alarms(&mut self) {
        self.alarms_changed = true;
        let record = AlarmsRecord::of(&self.alarms);
        self.buffer.set(Family::Meta, ALARMS, Some(encode_record(&record)));
    }

    /// Refuses operations that a raised alarm forbids.
    pub(super) fn check_alarms(&self, operation: &Operation) -> Result<(), Refusal> {
        // `alarms` is sorted by kind, `NoSpace` before `Corrupt`. It is usually empty.
        let Some(worst) = self.alarms.last() else { return Ok(()) };
        if worst.kind == EtcdAlarmKind::Corrupt && touches_data(operation) {
            return Err(Refusal::Corrupt);
        }
        let is_full = self.alarms.first().is_some_and(|first| first.kind == EtcdAlarmKind::NoSpace);
        if is_full && stores(operation) { Err(Refusal::NoSpace) } else { Ok(()) }
    }
}

/// Whether an operation concerns keys or leases and was requested by a client.
fn touches_data(operation: &Operation) -> bool {
    match operation {
        Operation::Put(_)
        | Operation::Delete(_)
        | Operation::DeleteRange(_)
        | Operation::Increment(_)
        | Operation::Txn(_)
        // The steps of two-phase commit that run a client's transaction.
        | Operation::Prepare(_)
        | Operation::Decide(_)
        | Operation::Etcd(_)
        | Operation::LeaseGrant(_)
        | Operation::LeaseRevoke(_)
        | Operation::LockAcquire(_)
        | Operation::Compact(_) => true,
        Operation::Renew(_)
        | Operation::LockKeepAlive(_)
        | Operation::LockRelease(_)
        | Operation::SessionOpen(_)
        | Operation::SessionKeepAlive(_)
        | Operation::SessionClose(_)
        | Operation::Expire(_)
        | Operation::Configure(_)
        | Operation::EtcdAuth(_)
        | Operation::EtcdAlarm(_)
        // The commands of backups, restores and migrations.
        | Operation::Mark(_)
        | Operation::ReleaseMarks(_)
        | Operation::DigestLeases(_)
        | Operation::ConfirmLeases(_)
        | Operation::Suspend(_)
        | Operation::Resume(_)
        | Operation::Import(_)
        | Operation::Advance(_)
        | Operation::Split(_)
        // The steps that complete a two-phase commit or look up its result.
        | Operation::Finish(_)
        | Operation::Resolve(_)
        | Operation::Forget(_)
        | Operation::EndSweep(_)
        | Operation::Repair(_)
        | Operation::Replay(_)
        | Operation::Noop(()) => false,
    }
}

/// Whether an operation may add data.
fn stores(operation: &Operation) -> bool {
    match operation {
        Operation::Put(_)
        | Operation::Increment(_)
        | Operation::LeaseGrant(_)
        | Operation::LockAcquire(_) => true,
        Operation::Txn(txn) => txn.stores(),
        Operation::Etcd(txn) => txn.stores(),
        // The two steps of two-phase commit that carry this range's share of a transaction.
        Operation::Prepare(prepare) => prepare.share.txn.stores(),
        Operation::Decide(decide) => decide.share.txn.stores(),
        _ => false,
    }
}
