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
    /// Whether each poll takes its account from [`Payer::owner`].
    follows_owner: bool,
    /// Set while it waits.
    ticket: Option<Ticket>,
}

/// The account that a future works for. Tasks that it spawns inherit this.
#[derive(Clone, Debug)]
pub(super) struct Payer {
    pub account: Option<Account>,
    pub class: TaskClass,
    /// The connection or replica. It follows a future that [enters](Account::enter) an account.
    pub owner: Option<SharedAccount>,
}

/// A poll in progress, during which the thread has the payer. Dropping this swaps it back, even
/// after a panic.
struct Polling<'a>(&'a mut Payer);

impl Payer {
    pub const NONE: Self = Self { account: None, class: TaskClass::Client, owner: None };
}

impl Account {
    /// Makes `future` work for this account, as a client's request.
    pub fn schedule<F>(self, future: F) -> Scheduled<F> {
        Scheduled::new(Payer { account: Some(self), ..Payer::NONE }, future)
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
        let payer = Payer { account: None, class, owner: Some(self.clone()) };
        Scheduled { future, payer, follows_owner: true, ticket: None }
    }

    /// Runs a request of this connection as a task, which works for the connection's account. If
    /// the request enters another account, the connection follows.
    pub fn spawn_request(&self, future: impl Future<Output = ()> + Send + 'static) {
        let future: BoxFuture<'static, ()> = crate::box_in_place(|| future);
        let payer = Payer { account: self.get(), owner: Some(self.clone()), ..Payer::NONE };
        tokio::spawn(Scheduled::new(payer, future));
    }
}

impl<F> Scheduled<F> {
    /// Makes `future` work for the account of the calling task, if that has one.
    pub fn inherit(future: F) -> Self {
        Self::new(reactor::payer(), future)
    }

    fn new(payer: Payer, future: F) -> Self {
        Self { future, payer, follows_owner: false, ticket: None }
    }
}

impl<F: Future + Unpin> Future for Scheduled<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, payer, follows_owner, ticket } = self.get_mut();
        if *follows_owner && let Some(owner) = &payer.owner {
            let account = owner.0.lock();
            if *account != payer.account {
                payer.account.clone_from(&account);
            }
        }
        if !reactor::begin_poll(payer, ticket, context.waker()) {
            return Poll::Pending;
        }
        let _polling = Polling(payer);
        Pin::new(future).poll(context)
    }
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        reactor::end_poll(self.0);
    }
}
