//! Handles termination signals, so that a command can clean up or forward them to its child.
//!
//! It also records whether a signal came from the terminal, since the child has then received it
//! too.

#![allow(unsafe_code)]

use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// Signals that would kill this process by default; a command may use them as requests.
const HANDLED: [Signal; 7] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::TERM,
];

/// By signal number: whether the kernel sent the latest one, as it does for keys of the terminal.
/// The whole process group has received it then.
static SENT_BY_KERNEL: [AtomicBool; 32] = [const { AtomicBool::new(false) }; 32];

/// The signals that this process handles instead of exiting.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Starts to handle the signals. Those that were ignored when this process
    /// started (`nohup`) stay ignored.
    ///
    /// # Errors
    /// The system refuses to install a handler.
    pub fn listen() -> io::Result<Self> {
        let ignored = ignored();
        let mut streams = Vec::new();
        for signal in HANDLED {
            let number = signal.as_raw();
            if ignored & (1 << (number - 1)) != 0 {
                continue;
            }
            let slot = usize::try_from(number).ok().and_then(|number| SENT_BY_KERNEL.get(number));
            let slot = slot.ok_or(io::ErrorKind::InvalidInput)?;
            // SAFETY: the action runs in a signal handler. It reads a number and stores to an
            // atomic: it neither allocates nor locks, and it cannot panic.
            unsafe {
                signal_hook_registry::register_sigaction(number, |info| {
                    slot.store(info.si_code > 0, Ordering::Relaxed);
                })?;
            }
            streams.push((signal, unix::signal(SignalKind::from_raw(number))?));
        }
        Ok(Self(streams))
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Whether the whole process group got the latest `signal` from the terminal.
pub fn is_of_terminal(signal: Signal) -> bool {
    let slot = usize::try_from(signal.as_raw()).ok().and_then(|number| SENT_BY_KERNEL.get(number));
    slot.is_some_and(|slot| slot.load(Ordering::Relaxed))
}

/// Returns the set of signals that this process ignores, one bit each.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}
