//! Text form of outcomes, events and entries in scripts.

use bytes::Bytes;
use holdfast_kv::command::{AuthPermission, Vote};
use holdfast_kv::{
    AuthResponse, Entry, Event, EventKind, LeaseInfo, LockOwnerStatus, LockState, Outcome,
    Previous, Refusal, RevisionEvents, TxnOutcome, TxnResult,
};
use holdfast_model::KeysDigest;

pub fn text(bytes: &Bytes) -> String {
    bytes.escape_ascii().to_string()
}

pub fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Applied(m) if m.count == 0 => format!("applied nothing at {}", m.revision),
        Outcome::Applied(m) => {
            let mut line = format!("applied {}", m.revision);
            if m.version > 0 {
                line += &format!(" version {} created {}", m.version, m.create_revision);
            }
            if m.version == 0 {
                line += &format!(" count {}", m.count);
            }
            if m.number != 0 {
                line += &format!(" number {}", m.number);
            }
            if let Some(previous) = &m.previous {
                line += &format!(" previous {}", entry(previous));
            }
            line + if m.more { " more" } else { "" }
        }
        Outcome::ConditionFailed { current } => {
            format!("condition failed, current {}", maybe(current.as_ref()))
        }
        Outcome::Txn(txn) => self::txn(txn),
        Outcome::Voted(vote) => self::vote(vote),
        Outcome::Resolved(branch) => format!("resolved {branch:?}"),
        Outcome::Etcd(txn) => {
            let branch = if txn.succeeded { "then" } else { "else" };
            let at = if txn.changed { "changed at" } else { "unchanged at" };
            format!("etcd {branch} {at} {}: {:?}", txn.revision, txn.results)
        }
        Outcome::Lease(lease) if lease.ttl_ms == 0 => {
            format!("lease ended at {}, {} keys", lease.revision, lease.keys_removed)
        }
        Outcome::Lease(lease) if lease.expires_at_ms == 0 => {
            format!("lease ended, and remains for {} attachments", lease.keys_removed)
        }
        Outcome::Lease(lease) => format!("lease granted until {}", lease.expires_at_ms),
        Outcome::Renewed(renewals) => renewed(renewals),
        Outcome::Lock(lock) => lock_outcome(lock),
        Outcome::Session { idle_max_ms: 0 } => "session closed".into(),
        Outcome::Session { idle_max_ms } => format!("session open, idle {idle_max_ms}"),
        Outcome::Expired { keys, more } => {
            format!("expired {keys} keys{}", if *more { ", more due" } else { "" })
        }
        Outcome::Compacted { oldest } => format!("compacted, oldest {oldest}"),
        Outcome::Alarms(alarms) => format!("alarms {alarms:?}"),
        Outcome::EtcdAuth(answer) => format!("users: {}", users(answer)),
        Outcome::Configured(config) => format!("configured {} epoch {}", config.span, config.epoch),
        Outcome::Split { epoch } => format!("split at epoch {epoch}"),
        Outcome::LeaseDigests(leases) => format!("{leases:?}"),
        Outcome::Marked { parts, decisions, has_overdue_part, .. }
            if parts.len() + decisions.len() > 0 =>
        {
            format!("marked parts {parts:?}, decisions {decisions:?}, overdue {has_overdue_part}")
        }
        Outcome::Filled { parts: parts @ 1.., .. } => format!("{parts} parts are left"),
        Outcome::Marked { revision, clock_ms, .. } => format!("marked {revision} at {clock_ms}"),
        Outcome::Filled { suspended, cursor, revision, is_empty, .. } => {
            filled(*suspended, cursor, revision.0, *is_empty)
        }
        Outcome::Noop => "nothing".into(),
        Outcome::Refused(Refusal::Claimed { by, must_abort: true }) => format!("gives way to {by}"),
        Outcome::Refused(Refusal::Claimed { by, .. }) => format!("waits for {by}"),
        Outcome::Refused(refusal) => format!("refused: {refusal}"),
    }
}

fn txn(txn: &TxnOutcome) -> String {
    let branch = if txn.succeeded { "then" } else { "else" };
    let at = if txn.changed { "changed at" } else { "unchanged at" };
    let results: Vec<String> = txn.results.iter().map(self::result).collect();
    let lost = if txn.results_lost { " results lost" } else { "" };
    let duplicate = txn.across.as_ref().filter(|across| across.is_duplicate).map(|across| {
        let bases: Vec<u64> = across.bases.iter().map(|base| base.revision).collect();
        format!("duplicate on {bases:?}: ")
    });
    duplicate.unwrap_or_default()
        + &format!("txn {branch} {at} {}{lost}: {}", txn.revision, results.join(", "))
}

fn vote(vote: &Vote) -> String {
    let [then, otherwise] = [true, false].map(|branch| vote.dry_run(branch).refusal());
    let (holds, revision) = (vote.holds, vote.base.revision);
    let digests = vote.digests.iter().map(|it| format!(", digest {}", KeysDigest::from(*it)));
    let digests: String = digests.collect();
    format!("votes {holds} at {revision}, refusals {then:?} and {otherwise:?}{digests}")
}

fn lock_outcome(lock: &holdfast_kv::LockOutcome) -> String {
    let standing = match lock.standing {
        LockOwnerStatus::Held { token } => format!("held token {token}"),
        LockOwnerStatus::Waiting { ahead } => format!("waiting behind {ahead}"),
        LockOwnerStatus::Absent => "absent".into(),
    };
    let changed = if lock.changed { "" } else { " unchanged" };
    format!("{standing} until {}{changed}; {}", lock.expires_at_ms, self::lock(&lock.state))
}

fn renewed(renewals: &[holdfast_kv::Renewal]) -> String {
    let shown = renewals.iter().map(|r| match r.ttl_ms {
        0 => format!("{} gone", r.id.0),
        _ => format!("{} until {}", r.id.0, r.expires_at_ms),
    });
    format!("renewed {}", shown.collect::<Vec<_>>().join(", "))
}

fn filled(suspended: bool, cursor: &Bytes, revision: u64, is_empty: bool) -> String {
    let state = if suspended { "suspended" } else { "serving" };
    let empty = if is_empty { ", empty" } else { "" };
    format!("{state} at {revision}, cursor \"{}\"{empty}", text(cursor))
}

fn users(answer: &AuthResponse) -> String {
    let names = |names: &[String]| format!("[{}]", names.join(" "));
    match answer {
        AuthResponse::Done => "done".into(),
        AuthResponse::Status { enabled, revision } => {
            format!("{} at {revision}", if *enabled { "enabled" } else { "disabled" })
        }
        AuthResponse::User { roles } => format!("roles {}", names(roles)),
        AuthResponse::Role { permissions } => {
            let shown: Vec<String> = permissions.iter().map(permission).collect();
            format!("permissions {}", names(&shown))
        }
        AuthResponse::Names(all) => names(all),
    }
}

fn permission(permission: &AuthPermission) -> String {
    let (key, end) = (text(&permission.key), text(&permission.range_end));
    format!("{:?}:{key}..{end}", permission.verb())
}

fn result(result: &TxnResult) -> String {
    match result {
        TxnResult::Get(entry) => format!("got {}", maybe(entry.as_ref())),
        TxnResult::Range { entries, more } => {
            let shown: Vec<String> = entries.iter().map(entry).collect();
            format!("range [{}]{}", shown.join(" "), if *more { " more" } else { "" })
        }
        TxnResult::Put { previous: None } => "put".into(),
        TxnResult::Put { previous: Some(entry) } => format!("put over {}", self::entry(entry)),
        TxnResult::Delete { count, previous } => {
            let shown: Vec<String> = previous.iter().map(entry).collect();
            format!("deleted {count} [{}]", shown.join(" "))
        }
        TxnResult::Increment(number) => format!("number {number}"),
        TxnResult::Txn { succeeded, results } => {
            let shown: Vec<String> = results.iter().map(self::result).collect();
            let branch = if *succeeded { "then" } else { "else" };
            format!("txn {branch} ({})", shown.join(", "))
        }
    }
}

pub fn events(revision: &RevisionEvents) -> Vec<String> {
    let show = |event: &Event| {
        let previous = match &event.previous {
            Previous::Loaded(None) => String::new(),
            Previous::Loaded(Some(entry)) => format!(" was {}", self::entry(entry)),
            Previous::OnDemand => " was not loaded".into(),
        };
        match event.kind {
            EventKind::Put => {
                format!("  {} PUT {}{previous}", revision.revision, entry(&event.entry))
            }
            EventKind::Delete => {
                format!("  {} DELETE {}{previous}", revision.revision, text(&event.entry.key))
            }
        }
    };
    revision.events.iter().map(show).collect()
}

pub fn maybe(entry: Option<&Entry>) -> String {
    entry.map_or("nothing".into(), self::entry)
}

pub fn entry(entry: &Entry) -> String {
    let mut line = format!("{}={}@{}", text(&entry.key), text(&entry.value), entry.revision);
    if entry.version != 1 {
        line += &format!("/v{} of {}", entry.version, entry.create_revision);
    }
    if entry.lease.0 != 0 {
        line += &format!(" lease {}", entry.lease.0);
    }
    if entry.expires_at_ms != 0 {
        line += &format!(" until {}", entry.expires_at_ms);
    }
    line
}

pub fn lease(lease: &LeaseInfo) -> String {
    let LeaseInfo { id, ttl_ms, expires_at_ms, attached, is_stale, has_ended } = lease;
    let stale = if *is_stale { " stale" } else { "" };
    let ended = if *has_ended { " ended" } else { "" };
    format!("lease {} ttl {ttl_ms} until {expires_at_ms} attached {attached}{stale}{ended}", id.0)
}

pub fn lock(state: &LockState) -> String {
    let waiters = state.waiters;
    if !state.is_held() {
        return format!("free, {waiters} waiting");
    }
    let mut line = format!("held by {} token {}", text(&state.owner), state.token);
    if !state.value.is_empty() {
        line += &format!(" value {}", text(&state.value));
    }
    if state.lease.0 != 0 {
        line += &format!(" lease {}", state.lease.0);
    }
    format!("{line} until {}, {waiters} waiting", state.expires_at_ms)
}
