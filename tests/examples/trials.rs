//! Runs large and long trials of real processes from the command line; the last line is a summary.
//!
//! ```text
//! trials [--only drops,removal,memory,stall,restore,space,links,turnover,logins,limits,strangers,
//!        backups,recovery,splits,rewrite,presplit,spread] [--scale PERCENT] [--json FILE]
//! ```

use std::process::ExitCode;

use holdfast_tests::runner::{self, Flags};
use holdfast_tests::trials::{self, Trial};

fn main() -> ExitCode {
    runner::main(async |arguments| {
        let flags = Flags::parse(arguments, &["only", "scale"])?;
        let (only, scale) = (flags.only(&Trial::SCALED)?, flags.number("scale", 100)?);
        trials::run("trials", only, scale).await?.finish(flags.path("json"))
    })
}
