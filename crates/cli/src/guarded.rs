//! The `--guarded` flag, which applies a write only while the enclosing `holdfast lock` holds its
//! lock.
//!
//! `holdfast lock` passes a *guard*, which identifies its grant of the lock, in an environment
//! variable. The cluster checks the guard atomically with the write.

use std::env;

use anyhow::Result;
use holdfast_client::{Client, Error, Guard};
use holdfast_model::setting::unquoted;

use crate::args::Cli;
use crate::exit::{Exit, failure, refused};
use crate::output;

/// The variable in which `holdfast lock` passes its guard on.
pub const GUARD: &str = "HOLDFAST_GUARD";
/// The variable with the keyspace of that guard, which only improves error messages.
pub const KEYSPACE: &str = "HOLDFAST_GUARD_KEYSPACE";

/// Returns the guard that the command requires, if it has `--guarded`.
///
/// # Errors
/// The variable is missing or malformed.
pub fn required(cli: &Cli) -> Result<Option<Guard>> {
    if !cli.command.is_guarded() {
        return Ok(None);
    }
    let text = env::var_os(GUARD).unwrap_or_default();
    match unquoted(&text.to_string_lossy()) {
        "" => Err(refused(format!(
            "--guarded requires {GUARD}, which is not set; run the command under \
             `holdfast lock NAME -- COMMAND`"
        ))),
        text => match text.parse() {
            Ok(guard) => Ok(Some(guard)),
            Err(error) => Err(refused(format!("{GUARD} is {text:?}: {error}"))),
        },
    }
}

/// Rewords the error of a write if `guard` does not hold. A lost lock has the same exit code as in
/// `holdfast lock`.
pub fn explain(client: &Client, guard: Option<&Guard>, error: anyhow::Error) -> anyhow::Error {
    let (Some(guard), Some(Error::LockNotHeld(_))) = (guard, error.downcast_ref()) else {
        return error;
    };
    let name = output::readable(guard.name());
    let written = client.keyspace_name();
    match env::var(KEYSPACE) {
        Ok(locked) if locked != written => refused(format!(
            "the lock {name} is in the keyspace {locked}, and cannot guard a write in {written}; \
             pass the same --keyspace to both commands"
        )),
        _ => {
            let token = guard.fencing_token();
            let text = format!("the lock {name} with token {token} was lost; nothing was written");
            failure("LockNotHeld", Exit::Failed, text)
        }
    }
}
