//! Locks, elections and semaphores, within one SDK and among all.

use std::collections::VecDeque;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::case::Case;
use super::program::{Lines, Program, with};
use crate::sdk::grant::{Grant, LONG_TTL};
use crate::sdk::protocol::Holder;

/// Number of candidates, and of clients of a semaphore.
const PARTIES: usize = 4;
const PERMITS: usize = 2;

pub(super) async fn lock_passes_to_its_waiter(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let name = &case.name(Grant::Lock);
    let request = |value: &str| with(Grant::Lock.request(name, LONG_TTL), "value", value);
    let inspect = async || program.ok(json!({"op": "inspect", "name": name})).await;
    let (handle, first) = program.open(request("first")).await?;
    let waiter = program.send(request("second"));
    case.parties_become(Grant::Lock, 2).await?;
    let state = inspect().await?;
    let fits = state.held && state.token == first.token && state.value == "first";
    ensure!(fits && state.waiters == 1 && !waiter.is_done(), "{state:?} for {first:?}");
    program.release(handle).await?;
    let (handle, second) = (waiter.id, waiter.response().await?);
    ensure!(second.token > first.token, "{second:?} follows {first:?}");
    program.release(handle).await?;
    ensure!(!inspect().await?.held, "the lock is held after its release");
    Ok(())
}

pub(super) async fn candidates_lead_in_order_and_are_observed(case: &Case<'_>) -> Result<()> {
    elect(case, &[case.shared().await?]).await
}

pub(super) async fn all_sdks_share_an_election(case: &Case<'_>) -> Result<()> {
    elect(case, &case.all().await?).await
}

/// Lets `programs` campaign in turn, while all of them observe.
async fn elect(case: &Case<'_>, programs: &[Rc<Program>]) -> Result<()> {
    let name = &case.name(Grant::Leadership);
    let mut observers = Vec::new();
    for program in programs {
        let mut observer = program.watch(json!({"op": "observe", "name": name})).await?;
        ensure!(observer.next().await?.leader.is_none(), "{} sees a leader", program.language);
        observers.push(observer);
    }
    let mut candidates = VecDeque::new();
    for (number, program) in programs.iter().cycle().take(PARTIES).enumerate() {
        let request = with(Grant::Leadership.request(name, LONG_TTL), "value", number.to_string());
        candidates.push_back((number, program, program.send(request)));
        case.parties_become(Grant::Leadership, number + 1).await?;
    }
    let mut previous = 0;
    while let Some((number, candidate, pending)) = candidates.pop_front() {
        let handle = pending.id;
        let elected = pending.response().await.with_context(|| candidate.language.to_string())?;
        ensure!(elected.token > previous, "{elected:?} follows the token {previous}");
        previous = elected.token;
        let leader = Holder { slot: 0, token: elected.token, value: number.to_string() };
        all_see(programs, &mut observers, name, Some(leader)).await?;
        ensure!(!candidates.iter().any(|(.., later)| later.is_done()), "there are two leaders");
        candidate.release(handle).await?;
    }
    all_see(programs, &mut observers, name, None).await?;
    for (program, observer) in programs.iter().zip(observers) {
        program.on(observer.handle, "cancel").await?;
    }
    Ok(())
}

/// Requires that each program finds `leader`, and that its observer reports it next.
async fn all_see(
    programs: &[Rc<Program>],
    observers: &mut [Lines],
    name: &str,
    leader: Option<Holder>,
) -> Result<()> {
    for (program, observer) in programs.iter().zip(observers) {
        let language = program.language;
        let found = program.ok(json!({"op": "leader", "name": name})).await?.leader;
        ensure!(found == leader, "{language} finds {found:?}, not {leader:?}");
        let mut seen = observer.next().await?.leader;
        // There may be a vacancy between two leaders.
        if seen.is_none() && leader.is_some() {
            seen = observer.next().await?.leader;
        }
        ensure!(seen == leader, "{language} observes {seen:?}, not {leader:?}");
    }
    Ok(())
}

pub(super) async fn semaphore_admits_its_permits_in_order(case: &Case<'_>) -> Result<()> {
    admit(case, &[case.shared().await?]).await
}

pub(super) async fn all_sdks_share_a_semaphore(case: &Case<'_>) -> Result<()> {
    admit(case, &case.all().await?).await
}

/// Lets `programs` ask for permits in turn, and releases the permits in the order of their grants.
async fn admit(case: &Case<'_>, programs: &[Rc<Program>]) -> Result<()> {
    let name = &case.name(Grant::Permit);
    let request = |permits| with(Grant::Permit.request(name, LONG_TTL), "permits", permits);
    let mut waiters = VecDeque::new();
    for (number, program) in programs.iter().cycle().take(PARTIES).enumerate() {
        let pending = program.send(with(request(PERMITS), "value", number.to_string()));
        waiters.push_back((number, program, pending));
        case.parties_become(Grant::Permit, number + 1).await?;
    }
    let other_number = programs[0].fails(request(PERMITS + 1)).await?;
    ensure!(!other_number.outcome_unknown, "another number of permits: {other_number}");
    case.parties_become(Grant::Permit, PARTIES).await?;
    let mut held = VecDeque::new();
    loop {
        while held.len() < PERMITS
            && let Some((number, program, pending)) = waiters.pop_front()
        {
            let handle = pending.id;
            let permit = pending.response().await.with_context(|| program.language.to_string())?;
            let holder =
                Holder { slot: permit.slot, token: permit.token, value: number.to_string() };
            held.push_back((program, handle, holder));
        }
        let mut holders: Vec<Holder> = held.iter().map(|(.., holder)| holder.clone()).collect();
        holders.sort();
        for program in programs {
            let state =
                program.ok(json!({"op": "holders", "name": name, "permits": PERMITS})).await?;
            let fits = state.holders == holders && state.waiters == waiters.len();
            ensure!(fits, "{} finds {state:?}, not {holders:?}", program.language);
        }
        ensure!(!waiters.iter().any(|(.., waiter)| waiter.is_done()), "too many permits");
        let Some((program, handle, _)) = held.pop_front() else { return Ok(()) };
        program.release(handle).await?;
    }
}
