//! The wrapper that makes a future work for an account, and wait for that account's share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use holdfast_env::lock::Mutex;

use super::queues::{TaskClass, Ticket};
use super::{Account, reactor};
use crate::BoxFuture;

/// The account of a connection or a replica, which may change while its tasks run. Without one,
/// they are neither charged nor delayed. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SharedAccount(Arc<Mutex<Option<Account>>>);

/// A future that is charged to an account, and polled only while that has credit. It may be a whole
/// task, or one of many futures in a task.
#[derive(Debug)]
pub struct Scheduled<F> {
    future: F,
    payer: Payer,
    class: TaskClass,
    /// Set while it waits.
    ticket: Option<Ticket>,
}

#[derive(Debug)]
enum Payer {
    /// A request, which may [enter](Account::enter) another account. Its connection follows it.
    Request {
        account: Option<Account>,
        connection: Option<SharedAccount>,
    },
    Shared(SharedAccount),
}

/// A poll for an account. Dropping it restores the account of the caller, even after a panic.
struct Step {
    outer: Option<Option<Account>>,
}

impl Account {
    /// Makes `future` work for this account, as a client's request.
    pub fn schedule<F>(self, future: F) -> Scheduled<F> {
        let payer = Payer::Request { account: Some(self), connection: None };
        Scheduled { future, payer, class: TaskClass::Client, ticket: None }
    }
}

impl SharedAccount {
    /// Creates one that is `account` at first.
    pub fn new(account: Account) -> Self {
        Self(Arc::new(Mutex::new(Some(account))))
    }

    /// Returns the account.
    pub fn get(&self) -> Option<Account> {
        self.0.lock().clone()
    }

    /// Replaces the account.
    pub fn set(&self, account: Option<Account>) {
        *self.0.lock() = account;
    }

    /// Makes `future` work for the account that this has at each poll.
    pub fn schedule<F>(&self, class: TaskClass, future: F) -> Scheduled<F> {
        Scheduled { future, payer: Payer::Shared(self.clone()), class, ticket: None }
    }

    /// Runs a request of this connection as a task, which works for the connection's account. If
    /// the request enters another account, the connection follows.
    pub fn spawn_request(&self, future: impl Future<Output = ()> + Send + 'static) {
        let payer = Payer::Request { account: self.get(), connection: Some(self.clone()) };
        let future: BoxFuture<'static, ()> = Box::pin(future);
        tokio::spawn(Scheduled { future, payer, class: TaskClass::Client, ticket: None });
    }
}

impl<F: Future + Unpin> Future for Scheduled<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, payer, class, ticket } = self.get_mut();
        let account = match payer {
            Payer::Request { account, .. } => account.clone(),
            Payer::Shared(shared) => shared.get(),
        };
        if let Some(account) = &account
            && !reactor::admit(account, *class, ticket, context.waker())
        {
            return Poll::Pending;
        }
        let step = Step { outer: Some(reactor::switch(account)) };
        let polled = Pin::new(future).poll(context);
        let entered = step.end();
        if let Payer::Request { account, connection } = payer
            && entered != *account
        {
            connection.iter().for_each(|connection| connection.set(entered.clone()));
            *account = entered;
        }
        polled
    }
}

impl Step {
    /// Returns the account that the poll worked for in the end.
    fn end(mut self) -> Option<Account> {
        self.outer.take().and_then(reactor::switch)
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.outer.take().and_then(reactor::switch);
    }
}
