//! `cut-over`: replaces a running etcd with its *copy*, a Holdfast keyspace that is suspended
//! (rejects clients) until then.
//!
//! 1. *Freeze*: catch up, block etcd's writes with an alarm, and copy the rest.
//! 2. *Switch*: the operator's command stops etcd, and points its addresses at Holdfast.
//! 3. *Drain*: wait until etcd has exited, so that it renews no more leases.
//! 4. *Resume* the keyspace, so that it serves clients.
//!
//! The *cursor*, the migration state that the copy stores, decides between completion and rollback.
//! The keyspace is resumed only after the cursor has moved from `Switching` to `Switched`. The
//! alarm of a switch is disarmed only after the cursor has moved back, or if Holdfast cannot be
//! reached. So at most one side accepts writes.
//!
//! An etcd *alarm*, such as the one for a full disk, makes all members reject writes until it is
//! *disarmed*. The two *sides* are the source (`Etcd`) and the Holdfast keyspace (`Destination`).

pub(crate) mod alarm;
mod clients;
mod drain;
mod freeze;
mod switch;

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use holdfast_runtime::{Deadline, timeout};

use crate::copy::{Existing, KeyspaceCopy, KeyspaceState, revision_of};
use crate::cursor::{CopySource, Cursor, MEMBERS_BYTES_MAX, NO_OWNER, PEER, PEERS_VERSION, Stage};
use crate::destination::Destination;
use crate::follow::{Follower, plan_follow};
use crate::retry::{Stopwatch, with_retries};
use crate::{AuthState, Error, Etcd, Identity, Migration, ProbeOutcome, Result, Step};

use alarm::{Alarm, AlarmPrefix};
use clients::ClientRoute;
use drain::{SHUTDOWN_MAX, drain};
use switch::{ProbeResults, SwitchOutcome, switch_over, unclear};

/// The time for which a rollback waits for Holdfast, while etcd's writers are still blocked.
const RELEASE_MAX: Duration = Duration::from_secs(3);
/// The time limit for etcd to show that it has a quorum, enough for an election.
const QUORUM_MAX: Duration = Duration::from_secs(5);
const NO_PEERS: &str = "not all peer ports of etcd can be observed, so a member that still renews \
                        leases could go unnoticed; the switch must kill the members, or wait until \
                        they have exited";
const NEXT_STEPS: &str = "Either stop all members of etcd and run `holdfast etcd cut-over` again, \
                          with --assume-stopped if an address times out, or bring etcd back and \
                          run `holdfast etcd abort` with its URLs";

/// The action that stops etcd and points its addresses at Holdfast.
pub trait Switch {
    /// Runs the action, which must stop if the future is dropped.
    ///
    /// # Errors
    /// A description of the failure.
    async fn run(&self) -> Result<(), String>;
}

/// The options of a cut-over.
#[derive(Clone, Copy, Debug)]
pub struct CutOverOptions {
    /// The time limit of the switch, including the wait for the members to stop.
    pub switch_timeout: Duration,
    /// Whether an address that times out or is unreachable counts as stopped.
    pub assume_stopped: bool,
    /// Whether the clients' URLs will lead to a proxy that terminates TLS.
    pub has_tls_proxy: bool,
}

/// The state of both sides before a cut-over.
#[derive(Clone, Debug)]
pub struct CutOverPlan {
    /// The etcd cluster. None of its URLs may respond after the switch.
    pub identity: Identity,
    /// The revision of etcd.
    pub revision: u64,
    /// The state of the keyspace.
    pub existing: Existing,
    /// Whether an interrupted cut-over has reached its switch, and is continued from there.
    pub is_continued: bool,
    /// Facts that the operator should know before confirming.
    pub warnings: Vec<String>,
    /// The part of an alarm's ID that identifies this keyspace.
    alarm_prefix: AlarmPrefix,
    /// The ports through which clients will reach the keyspace; `None` if that is not checked.
    route: Option<ClientRoute>,
}

impl CutOverPlan {
    /// Returns the addresses at which Holdfast serves the keyspace, if they were checked.
    pub fn ports(&self) -> &[String] {
        self.route.as_ref().map_or(&[], |route| &route.ports)
    }
}

/// The result of a cut-over.
#[derive(Clone, Debug)]
pub struct CutOver {
    /// The last revision of etcd, at which the keyspace continues.
    pub revision: u64,
    /// The time from raising the alarm to resuming the keyspace, without the switch.
    pub pause: Duration,
    /// The time from the start of the switch until etcd had stopped.
    pub switch: Duration,
    /// Problems of the switch that did not prevent the cut-over.
    pub warnings: Vec<String>,
}

/// A complete copy of an etcd that rejects writes.
struct FrozenCopy<'a, D> {
    copy: KeyspaceCopy<'a, D>,
    alarm: Alarm,
    /// The time for which members that this process has not observed may still renew leases.
    unobserved: Duration,
}

/// Checks both sides, and changes nothing. `client_urls` has the URLs that etcd's clients dial, as
/// far as they are known. With `None`, their access to the keyspace is not checked.
///
/// # Errors
/// A side is unavailable, the keyspace has other data, etcd is corrupt, clients would not reach
/// their data, or it would be impossible to tell whether a member has stopped.
pub async fn plan_cut_over<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    options: CutOverOptions,
    client_urls: Option<&[String]>,
) -> Result<CutOverPlan> {
    let Migration { etcd, destination, .. } = migration;
    // The TLS server names and shared ports that select the keyspace, if it has any.
    let tenant_endpoints = destination.tenant_endpoints().await?.unwrap_or_default();
    if let Some(name) = tenant_endpoints.server_names.first() {
        etcd.expect_server_name(&clients::host_of(name));
    }
    let mut plan = Box::pin(plan_switch(migration, options)).await?;
    if let Some(urls) = client_urls {
        plan.route = ClientRoute::find(
            destination,
            tenant_endpoints,
            urls,
            options.has_tls_proxy,
            &mut plan.warnings,
        )
        .await?;
    }
    if plan.is_continued {
        return Ok(plan);
    }
    let auth = etcd.auth_state().await?;
    plan.warnings.extend(warnings_of(&etcd.version().await?, auth));
    if let Some(route) = &plan.route {
        plan.warnings.extend(route.check(etcd, auth.may_be_enabled()).await?);
        plan.warnings.extend(route.check_names(etcd, &plan.identity.urls).await);
    }
    for url in client_urls.unwrap_or_default() {
        if !plan.identity.urls.contains(url) {
            if let ProbeOutcome::Unclear(why) = etcd.probe(url).await {
                let text = format!("{}; omit it from --client-urls", unclear(url, &why));
                return Err(Error::Invalid(text));
            }
            plan.identity.urls.push(url.clone());
        }
    }
    check_size(&plan.identity.urls, &plan.identity.peers)?;
    Ok(plan)
}

/// Returns the warnings that follow from the version of etcd and its users.
fn warnings_of(version: &str, auth: AuthState) -> impl Iterator<Item = String> {
    let has_weak_alarm = version.starts_with("3.4.") || version.starts_with("3.5.");
    let all = [
        (
            auth == AuthState::Unversioned,
            "etcd 3.4 reveals changed passwords only in a snapshot, so writers also wait while one \
             is downloaded",
        ),
        (
            has_weak_alarm && auth.may_be_enabled(),
            "under the alarm, etcd 3.4 and 3.5 let any client change users and roles; review them \
             if the cut-over does not complete",
        ),
        (
            has_weak_alarm,
            "etcd 3.4 and 3.5 accept writes again if a NOSPACE alarm is raised or disarmed; make \
             sure that etcd is well below its quota, and that no job disarms alarms",
        ),
        (
            auth.may_be_enabled(),
            "etcd's tokens become invalid; afterwards, restart clients whose watches do not log in \
             again, such as those of Node's etcd3",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned())
}

/// Checks that etcd can be copied, and that it will be known when it has stopped.
async fn plan_switch<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    options: CutOverOptions,
) -> Result<CutOverPlan> {
    let etcd = migration.etcd;
    if let Some((copy, identity, is_running)) = interrupted(migration, options).await? {
        let revision = copy.cursor.revision;
        let warning = format!(
            "etcd does not respond; the copy has all its writes only if nobody has disarmed the \
             alarm at revision {revision}"
        );
        let mut warnings = Vec::from_iter((!is_running).then_some(warning));
        warnings.extend(identity.peers.is_empty().then(|| NO_PEERS.into()));
        let (existing, alarm_prefix) =
            (Existing::Copy, Alarm::adopt(copy.cursor.alarm).alarm_prefix());
        return Ok(CutOverPlan {
            identity,
            revision,
            existing,
            is_continued: true,
            warnings,
            alarm_prefix,
            route: None,
        });
    }
    let mut plan = plan_follow(migration).await.map_err(|error| match error {
        Error::Unavailable(_) => error.with_state("nothing was changed, as a cut-over needs etcd"),
        error => error,
    })?;
    plan.alarm_prefix.check(&etcd.alarms().await?)?;
    let mut warnings = plan.warnings;
    for (url, probe_outcome) in ProbeResults::collect(etcd, &plan.identity.urls).await.0 {
        match probe_outcome {
            ProbeOutcome::Member(_) => {}
            ProbeOutcome::Unclear(why) if !options.assume_stopped => {
                return Err(Error::Invalid(format!(
                    "{}, so the cut-over could not tell when it has stopped; make it reachable, \
                     remove the member, or add --assume-stopped",
                    unclear(&url, &why)
                )));
            }
            _ => warnings.push(format!(
                "etcd does not respond at {url} now; make sure yourself that this member stops"
            )),
        }
    }
    let reaches_peers = etcd.reaches_peers().await;
    warnings.extend((!reaches_peers).then(|| NO_PEERS.into()));
    if !reaches_peers || migration.destination.version().await? < PEERS_VERSION {
        // They are not stored, so a repeated cut-over warns.
        plan.identity.peers.clear();
    }
    let (identity, revision, existing) = (plan.identity, plan.revision, plan.existing);
    Ok(CutOverPlan {
        identity,
        revision,
        existing,
        is_continued: false,
        warnings,
        alarm_prefix: plan.alarm_prefix,
        route: None,
    })
}

/// Executes the cut-over. Without `switch`, it waits for the operator to stop etcd. When
/// `interrupt` completes, it rolls back unless etcd has stopped already.
///
/// # Errors
/// After [`Error::Unknown`], the text says what the operator must do. After any other error, this
/// cut-over has no alarm in etcd, and the keyspace is not in service.
pub async fn cut_over<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    plan: &CutOverPlan,
    options: CutOverOptions,
    switch: Option<&impl Switch>,
    interrupt: impl Future<Output = ()>,
) -> Result<CutOver> {
    let mut interrupt = pin!(interrupt.fuse());
    if plan.is_continued {
        return Box::pin(continue_switch(migration, plan, options, switch, interrupt)).await;
    }
    let alarm = Alarm::of_runner(plan.alarm_prefix, migration.runner);
    let frozen = tokio::select! {
        biased;
        () = &mut interrupt => Err(Error::Interrupted),
        frozen = Box::pin(freeze::freeze(migration, plan, &alarm)) => frozen,
    };
    match frozen {
        Ok(copy) => {
            let frozen = FrozenCopy { copy, alarm, unobserved: Duration::ZERO };
            complete(migration, plan, frozen, options, switch, interrupt).await
        }
        Err(cause) => Err(roll_back(migration, &alarm, cause).await),
    }
}

/// Returns the copy of a cut-over that has reached its switch, unless etcd shows that the alarm is
/// gone. Also returns whether a member responds, which is an error after the switch.
async fn interrupted<'a, E: Etcd, D: Destination>(
    migration: Migration<'a, E, D>,
    options: CutOverOptions,
) -> Result<Option<(KeyspaceCopy<'a, D>, Identity, bool)>> {
    let etcd = migration.etcd;
    let KeyspaceState::Copy(copy) = KeyspaceState::of(migration.destination).await? else {
        return Ok(None);
    };
    let Cursor { origin: CopySource::Etcd(cluster_id), stage, .. } = copy.cursor else {
        return Ok(None);
    };
    if !matches!(stage, Stage::Switching | Stage::Switched) {
        return Ok(None);
    }
    let identity = Identity {
        cluster_id,
        urls: copy.cursor.members.clone(),
        peers: copy.cursor.peers.clone(),
    };
    etcd.pin(&identity);
    let probes = ProbeResults::collect(etcd, &identity.urls).await;
    if stage == Stage::Switched {
        probes.check_still_stopped(copy.cursor.revision, options.assume_stopped)?;
    }
    let is_running = probes.has_member();
    if is_running {
        let state = async || Ok((etcd.alarms().await?, etcd.revision().await?));
        match with_retries(QUORUM_MAX, state).await {
            Ok((alarms, at))
                if !alarms.contains(&copy.cursor.alarm) || at != copy.cursor.revision =>
            {
                return Ok(None);
            }
            // Without a quorum, etcd cannot change.
            Ok(_) | Err(Error::Unavailable(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Some((copy, identity, is_running)))
}

async fn continue_switch<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    plan: &CutOverPlan,
    options: CutOverOptions,
    switch: Option<&impl Switch>,
    interrupt: impl FusedFuture<Output = ()> + Unpin,
) -> Result<CutOver> {
    let Migration { etcd, observer, runner, .. } = migration;
    let changed = || Error::Failed("the state has changed since the plan; try again".into());
    let (mut copy, _, is_running) = interrupted(migration, options).await?.ok_or_else(changed)?;
    if !alarm::is_of_cut_over(copy.cursor.alarm) {
        return Err(changed());
    }
    let alarm = Alarm::adopt(copy.cursor.alarm);
    copy.set(Cursor { owner: runner, ..copy.cursor.clone() }).await?;
    let follower = Follower::new(etcd, copy, observer).await?;
    if is_running
        && etcd.identify().await.is_ok()
        && let Err(cause) = follower.check_users().await
    {
        return Err(roll_back(migration, &alarm, cause).await);
    }
    let mut unobserved = Duration::ZERO;
    if follower.has_leases() {
        let members = &follower.copy.cursor.members;
        etcd.monitor(members).await;
        if ProbeResults::collect(etcd, members).await.may_be_stopping(options.assume_stopped) {
            unobserved = SHUTDOWN_MAX;
        }
    }
    let frozen = FrozenCopy { copy: follower.copy, alarm, unobserved };
    let is_skipped = switch.is_some() && !is_running;
    let switch = switch.filter(|_| is_running);
    let mut done = complete(migration, plan, frozen, options, switch, interrupt).await?;
    if is_skipped {
        let text = "etcd had stopped, so the switch command was not run again; make sure that its \
                    addresses lead to Holdfast";
        done.warnings.push(text.into());
    }
    Ok(done)
}

/// Runs the switch, then resumes the keyspace or rolls back.
async fn complete<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    plan: &CutOverPlan,
    FrozenCopy { mut copy, ref alarm, unobserved }: FrozenCopy<'_, D>,
    options: CutOverOptions,
    switch: Option<&impl Switch>,
    mut interrupt: impl FusedFuture<Output = ()> + Unpin,
) -> Result<CutOver> {
    let etcd = migration.etcd;
    let earliest = Deadline::after(unobserved);
    let target = plan.route.as_ref().map(|route| route.cluster_id(&copy.keyspace_ref));
    migration.observer.step(Step::Switch);
    let started = Stopwatch::start();
    let outcome = match copy.cursor.stage {
        Stage::Switched => SwitchOutcome::Stopped(None),
        _ => switch_over(etcd, &copy.cursor, target, options, switch, &mut interrupt).await,
    };
    let problem = match outcome {
        SwitchOutcome::Stopped(problem) => problem,
        SwitchOutcome::Changed => {
            let cause = "etcd has accepted a write, so something else has disarmed the alarm";
            return Err(roll_back(migration, alarm, Error::Failed(cause.into())).await);
        }
        SwitchOutcome::Misdirected(url) => return Err(misdirected(&url, plan)),
        SwitchOutcome::Running(cause) => {
            return Err(match with_retries(QUORUM_MAX, async || etcd.revision().await).await {
                Ok(_) => roll_back(migration, alarm, cause).await,
                Err(_) => Error::Unknown(format!(
                    "neither side accepts writes: etcd has no reachable quorum and keeps its \
                     alarm, and the keyspace is suspended. {NEXT_STEPS}. The cause: {cause}"
                )),
            });
        }
    };
    let drained = async {
        copy.set(copy.cursor.at(Stage::Switched)).await?;
        drain(migration, &mut copy, options, earliest, interrupt).await
    };
    Box::pin(drained).await.map_err(|error| {
        Error::Unknown(format!(
            "etcd refuses connections, but the keyspace may still be suspended; make sure that \
             all members have exited, and run `holdfast etcd cut-over` again. The cause: {error}"
        ))
    })?;
    let switch = started.elapsed();
    copy.resume("cut-over").await?;
    let warning = problem.map(|problem| {
        format!("{problem}, but etcd has stopped; make sure that its addresses lead to Holdfast")
    });
    let (revision, pause) = (copy.cursor.revision, alarm.age().saturating_sub(switch));
    let mut warnings = Vec::from_iter(warning);
    if let Some(route) = &plan.route {
        warnings.extend(route.wait_for_rerouting(etcd, &copy.keyspace_ref).await?);
    }
    Ok(CutOver { revision, pause, switch, warnings })
}

fn misdirected(url: &str, plan: &CutOverPlan) -> Error {
    Error::Unknown(format!(
        "etcd has stopped, but {url} leads to another keyspace or cluster, which clients may be \
         writing to. The keyspace stays suspended; point the address at {}, and run `holdfast etcd \
         cut-over` again",
        plan.ports().join(", ")
    ))
}

/// Releases the copy and disarms the alarm. Returns `cause` with the state that is left.
async fn roll_back<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    alarm: &Alarm,
    cause: Error,
) -> Error {
    let mut state = "the cut-over has stopped; it does not block etcd's writes, and the copy is \
                     not in service"
        .to_owned();
    match timeout(RELEASE_MAX, Box::pin(release(migration, alarm))).await {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => {
            return Error::Unknown(format!(
                "another `holdfast etcd cut-over` has taken over, and decides the outcome. The \
                 cause: {cause}"
            ));
        }
        Ok(Err(_)) | Err(_) => {
            state += ". Holdfast could not record that, so keep etcd running until a cut-over \
                      stops it";
        }
    }
    match alarm.disarm(migration.etcd).await {
        Ok(false) => cause.with_state(state),
        Ok(true) => cause.with_state(format!(
            "{state}. etcd did not confirm a request for alarm {}; check with `etcdctl alarm list` \
             that it has not been applied late",
            alarm.id
        )),
        Err(error) => Error::Unknown(format!(
            "the cut-over has stopped ({cause}), and etcd may still reject writes, because the \
             alarm with member ID {} could not be disarmed ({error}); when etcd is available, run \
             `holdfast etcd cut-over` again, or `etcdctl alarm disarm`",
            alarm.id
        )),
    }
}

/// Cancels the switch, and lets a follower continue. Returns false if another cut-over relies on
/// the alarm, or has put the keyspace into service.
async fn release<E, D: Destination>(migration: Migration<'_, E, D>, alarm: &Alarm) -> Result<bool> {
    let mut copy = match KeyspaceState::of(migration.destination).await? {
        KeyspaceState::Copy(copy) => copy,
        KeyspaceState::NoCursor(_, status) if !status.suspended && alarm.is_raised() => {
            return Ok(revision_of(&status) <= 1);
        }
        KeyspaceState::Missing | KeyspaceState::NoCursor(..) => return Ok(true),
    };
    // After the switch, a request to resume the keyspace may be in flight.
    let is_own =
        |cursor: &Cursor| cursor.owner == migration.runner && cursor.stage != Stage::Switched;
    match copy.update(|cursor| is_own(cursor).then(|| cursor.owned_by(NO_OWNER, false))).await {
        Err(Error::TakenOver) => Ok(copy.cursor.alarm != alarm.id),
        result => result.map(|()| true),
    }
}

/// Refuses more addresses than the cursor can hold.
fn check_size(urls: &[String], peers: &[String]) -> Result<()> {
    let peers = peers.iter().map(|url| PEER.len() + url.len() + 1);
    match urls.iter().map(|url| url.len() + 1).chain(peers).sum::<usize>() {
        ..=MEMBERS_BYTES_MAX => Ok(()),
        bytes => Err(Error::Invalid(format!(
            "etcd's URLs have {bytes} bytes, above the limit of {MEMBERS_BYTES_MAX}; pass \
             or advertise fewer"
        ))),
    }
}
