//! The entry point of `holdfastd`, which runs the server with the machine's real clocks.

use std::process::ExitCode;
use std::sync::Arc;

use holdfast_env::real::RealClock;

fn main() -> ExitCode {
    holdfast_server::run(Arc::new(RealClock))
}
