//! The set workload: appends an element to a list by a compare-and-swap of the whole list, and
//! retries until the element is written or the outcome is unknown.

use super::registers::shown_entry;
use super::{Actor, Workload};
use crate::check::SET_MARK;
use crate::history::{Outcome, Output, Request, When};

/// Maximum number of attempts to add one element.
const ATTEMPTS_MAX: usize = 8;

pub(super) async fn work(workload: &Workload, mut actor: Actor) {
    let plan = &workload.plan;
    for _ in workload.rounds(plan.operations / 2) {
        actor.think().await;
        let key = plan.key(SET_MARK, actor.below(plan.keys.into()));
        let element = actor.element();
        let Some(answer) = actor.answer(Request::get(key.clone())).await else { continue };
        let mut list = shown_entry(&answer).map(|item| item.value.clone());
        for _ in 0..ATTEMPTS_MAX {
            let (when, value) = match list {
                None => (When::Absent, element.clone()),
                Some(list) => (When::Value(list.clone()), format!("{list} {element}")),
            };
            let key = key.clone();
            let when = Some(when);
            let request = Request::Put { key, value, when, ttl_ms: None, lease: None };
            match actor.ask(request).await {
                Outcome::Done(answer) if matches!(answer.output, Output::Refused(_)) => {
                    list = shown_entry(&answer).map(|item| item.value.clone());
                }
                // Written, or unknown: the element must not be added again.
                _ => break,
            }
        }
    }
}
