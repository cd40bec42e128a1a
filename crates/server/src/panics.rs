//! The panic hook of the process.
//!
//! After a panic, the state of the process is unknown, whereas crash recovery is well tested. So a
//! panic aborts the process. The exception is a panic in a request that holds nothing others depend
//! on: then only that request fails ([`holdfast_runtime::request`]).

use std::backtrace::Backtrace;

use holdfast_runtime::request::survivable;

use crate::log::Log;

/// Handles every panic of the process from now on.
pub(crate) fn handle(log: Log) {
    std::panic::set_hook(Box::new(move |panic| {
        let backtrace = Backtrace::force_capture();
        // `survivable` returns the ID of the running request, if its panic may be contained.
        if let Some(request) = survivable() {
            tracing::error!(%request, "request failed because of a bug: {panic}\n{backtrace}");
            return;
        }
        log.write_and_finish(&format!("holdfastd: {panic}\n{backtrace}"));
        std::process::abort();
    }));
}
