//! The signals that shut the process down (SIGTERM, SIGINT) or reload its configuration (SIGHUP).

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals that arrive this soon after the first one count as the same request: some programs send
/// theirs to a process and to its group.
const DEBOUNCE: Duration = Duration::from_millis(300);

/// SIGTERM and SIGINT.
pub(crate) struct StopSignals {
    term: Signal,
    int: Signal,
}

impl StopSignals {
    /// Installs handlers for both signals, so that they no longer kill the process.
    ///
    /// # Errors
    /// Those of the system.
    pub(crate) fn listen() -> io::Result<Self> {
        let term = signal(SignalKind::terminate())?;
        Ok(Self { term, int: signal(SignalKind::interrupt())? })
    }

    /// Waits for one of the signals.
    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.int.recv() => {}
        }
    }

    /// Waits for another signal, after one that was just received.
    pub(crate) async fn received_again(&mut self) {
        holdfast_runtime::sleep(DEBOUNCE).await;
        // Signals of one kind that arrived meanwhile are reported as one.
        let _ = self.term.recv().now_or_never();
        let _ = self.int.recv().now_or_never();
        self.received().await;
    }
}

/// Calls `on_sighup` at every SIGHUP.
///
/// # Errors
/// Those of the system.
pub(crate) async fn handle_sighups(on_sighup: impl Fn()) -> io::Result<Infallible> {
    let mut hang_up = signal(SignalKind::hangup())?;
    while hang_up.recv().await.is_some() {
        on_sighup();
    }
    std::future::pending().await
}
