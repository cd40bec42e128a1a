//! The bank workload: transfers between accounts, which must keep the total constant. The accounts
//! share a hash tag, so they are in one range.

use super::{Actor, Plan, Workload};
use crate::history::{Bank, Compare, Item, Level, Output, Record, Request, Step, StepOutput, When};

/// Number of accounts of a bank.
const ACCOUNTS: u64 = 5;
/// Initial balance of each account.
const BALANCE: i64 = 100;
/// Maximum number of attempts to fill the accounts.
const ATTEMPTS_MAX: usize = 50;

fn prefix(plan: &Plan) -> String {
    format!("{}{{bank}}/", plan.prefix)
}

fn account(plan: &Plan, number: u64) -> String {
    format!("{}{number}", prefix(plan))
}

/// Returns a transaction that reads all accounts.
pub(super) fn view(plan: &Plan) -> Request {
    let then = (0..ACCOUNTS).map(|number| Step::Get(account(plan, number))).collect();
    Request::Txn { compares: Vec::new(), then, otherwise: Vec::new() }
}

/// Returns a transaction that fills the accounts, unless they are filled.
fn fill(plan: &Plan) -> Request {
    let accounts = || (0..ACCOUNTS).map(|number| account(plan, number));
    Request::Txn {
        compares: accounts().map(|key| Compare { key, when: When::Absent }).collect(),
        then: accounts().map(|key| Step::Increment(key, BALANCE)).collect(),
        otherwise: Vec::new(),
    }
}

/// Returns the entries of the accounts from the result of a [`view`].
fn balances(output: &Output) -> Vec<Option<&Item>> {
    let Output::Txn { results, .. } = output else { return Vec::new() };
    let read = results.iter().map(|result| match result {
        StepOutput::Read(item) => item.as_ref(),
        _ => None,
    });
    read.collect()
}

pub(super) async fn work(workload: &Workload, mut actor: Actor, is_first: bool) {
    let plan = &workload.plan;
    if is_first {
        workload.recorder.push(Record::Bank(Bank {
            prefix: prefix(plan),
            accounts: ACCOUNTS as usize,
            total: BALANCE * ACCOUNTS as i64,
        }));
        for _ in 0..ATTEMPTS_MAX {
            // After an unknown outcome it is safe to try again: the transaction fills them only
            // once.
            if actor.answer(fill(plan)).await.is_some() {
                break;
            }
        }
    }
    for _ in workload.rounds(plan.operations / 2) {
        actor.think().await;
        let prefix = prefix(plan);
        let level = Level::Linearizable;
        if actor.random().chance(20) {
            actor.ask(Request::Scan { prefix, level }).await;
            continue;
        }
        let Some(seen) = actor.answer(view(plan)).await else { continue };
        let from = actor.below(ACCOUNTS);
        let to = actor.below(ACCOUNTS);
        let amount = 1 + actor.below(20) as i64;
        let balance = balances(&seen.output).get(from as usize).copied().flatten();
        let Some(balance) = balance.filter(|_| from != to) else { continue };
        if balance.value.parse::<i64>().is_ok_and(|balance| balance >= amount) {
            let from = account(plan, from);
            let to = account(plan, to);
            let compare = Compare { key: from.clone(), when: When::Value(balance.value.clone()) };
            let then = vec![Step::Increment(from, -amount), Step::Increment(to, amount)];
            let otherwise = Vec::new();
            actor.ask(Request::Txn { compares: vec![compare], then, otherwise }).await;
        }
    }
}
