//! Runs one workload on a user's cluster, under an unused key prefix that is deleted afterwards.
//! A [`Plan`] has the client, the keys and the values of the workload.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::time::Duration;

use anyhow::Result;
use holdfast_client::{Client, Error};
use holdfast_terminal::exit::{Exit, refused, unfinished};
use holdfast_terminal::output::{self, Output, word};

use crate::Target;
use crate::args::{BenchArgs, Workload};
use crate::driver::{Outcome, Random};
use crate::workload::{KEY_PREFIX, Plan};

/// The characters of the ID of a run.
const ID_CHARACTERS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
/// Length of the ID if the keys are long enough: 41 random bits.
const ID_BYTES_MAX: usize = 8;
/// Maximum number of IDs that are tried. In practice, only the shortest IDs collide.
const ID_ATTEMPTS_MAX: usize = 32;
/// Time within which further signals count as the first: some supervisors send one to both a
/// process and its process group.
const SAME_SIGNAL: Duration = Duration::from_millis(300);

/// The result of a measurement, after the cleanup of its keys.
pub enum Finished {
    /// It ran to its end. The error is that of deleting its keys.
    Measured(Box<Outcome>, Result<()>),
    /// A signal stopped it; the process exits with this code.
    Interrupted(Exit),
}

/// Runs the workload of `arguments` on `target`, and deletes its keys, also if it fails or
/// `interrupt` returns. A second interrupt abandons the keys. Keys that may remain are reported,
/// with the command that deletes them.
///
/// # Errors
/// Those of the cluster.
pub async fn measure(
    target: &Target<'_>,
    form: Output,
    arguments: &BenchArgs,
    mut interrupt: impl AsyncFnMut() -> Exit,
) -> Result<Finished> {
    let (plan, prefix) = tokio::select! {
        prepared = prepare(target, arguments) => prepared?,
        exit = interrupt() => return Ok(Finished::Interrupted(exit)),
    };
    let keyspace = word(target.keyspace);
    let remedy = format!(
        "to delete them, run `holdfast --keyspace {keyspace} del --prefix {prefix}` with the same \
         endpoints and credentials"
    );
    let left = format!("keys with the prefix {prefix} may remain in keyspace {keyspace}; {remedy}");
    // Programs that ask for JSON get no progress on standard error.
    let progress = |text: String| {
        if form != Output::Json {
            output::note(&text);
        }
    };
    // The prefix is printed first, so that it is known even after SIGKILL.
    if arguments.keep_keys {
        output::note(&format!("using keys with the prefix {prefix}, which are kept; {remedy}"));
    } else {
        progress(format!("using keys with the prefix {prefix}, which are deleted afterwards"));
    }
    let mut work = pin!(async {
        let outcome = load(&plan, arguments, progress).await;
        if arguments.keep_keys {
            return (outcome, Ok(()));
        }
        // No write is in flight now, so none can arrive after the delete.
        let deleted = plan.client().delete_prefix(prefix.clone()).send().await;
        let deleted =
            deleted.map(|count| progress(format!("deleted the benchmark's {count} keys")));
        let failed = |error| unfinished(format!("cannot clean up: {error}; {left}"));
        (outcome, deleted.map_err(failed))
    });
    let exit = tokio::select! {
        (outcome, deleted) = &mut work => return match outcome {
            Ok(outcome) => Ok(Finished::Measured(Box::new(outcome), deleted)),
            Err(error) => {
                note_failure(deleted);
                Err(error)
            }
        },
        exit = interrupt() => exit,
    };
    plan.stop();
    output::note("stopping; interrupt again to exit without cleaning up");
    tokio::select! {
        (_, deleted) = work => note_failure(deleted),
        () = interrupted_again(interrupt) => output::note(&left),
    }
    Ok(Finished::Interrupted(exit))
}

fn note_failure(deleted: Result<()>) {
    if let Err(error) = deleted {
        output::note(&error.to_string());
    }
}

async fn interrupted_again(mut interrupt: impl AsyncFnMut() -> Exit) {
    let first = tokio::time::Instant::now();
    while first.elapsed() < SAME_SIGNAL {
        interrupt().await;
    }
}

/// Connects, and chooses the prefix. Nothing is written.
async fn prepare(target: &Target<'_>, arguments: &BenchArgs) -> Result<(Plan, String)> {
    let plan = Plan::connect(target, arguments).await?;
    let prefix =
        unused_prefix(plan.client(), id_bytes(arguments.key_bytes, arguments.keys)).await?;
    Ok((plan.with_prefix(&prefix), prefix))
}

/// Returns the length of the ID that fits into a key beside the prefix, a slash and the number.
fn id_bytes(key_bytes: u32, keys: u64) -> usize {
    let digits = keys.saturating_sub(1).to_string().len();
    (key_bytes as usize).saturating_sub(KEY_PREFIX.len() + 1 + digits).clamp(1, ID_BYTES_MAX)
}

/// Returns a random prefix such as `bench-k3x9w2ab/` that no key has.
async fn unused_prefix(client: &Client, id_bytes: usize) -> Result<String> {
    let mut random = Random::new(RandomState::new().hash_one(std::process::id()));
    for _ in 0..ID_ATTEMPTS_MAX {
        let character = |_| char::from(ID_CHARACTERS[random.below(36) as usize]);
        let prefix = format!("{KEY_PREFIX}{}/", (0..id_bytes).map(character).collect::<String>());
        match client.scan(prefix.clone()).keys_only().limit(1).collect().await {
            Ok(found) if found.is_empty() => return Ok(prefix),
            Ok(_) => {}
            // A write-only user cannot scan, but an ID of this length does not collide in practice.
            Err(Error::PermissionDenied(_)) if id_bytes == ID_BYTES_MAX => return Ok(prefix),
            Err(error) => return Err(error.into()),
        }
    }
    Err(refused(format!(
        "cannot find an unused key prefix that begins with {KEY_PREFIX}; increase --key-bytes"
    )))
}

/// Writes the keys that the workload reads, and runs it.
async fn load(plan: &Plan, arguments: &BenchArgs, progress: impl Fn(String)) -> Result<Outcome> {
    let only_write = [Workload::Put, Workload::Cas, Workload::Txn, Workload::TxnAcross];
    if arguments.workload == Workload::TxnAcross {
        plan.require_several_ranges()?;
    }
    if !only_write.contains(&arguments.workload) {
        progress(format!("writing {} keys first", arguments.keys));
        plan.fill().await?;
    }
    plan.run(arguments.workload, Duration::from_secs(arguments.seconds)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_leaves_a_key_at_the_length_that_was_asked_for() {
        assert_eq!(id_bytes(20, 100_000), 8);
        assert_eq!(id_bytes(20, 100_001), 7);
        assert_eq!(id_bytes(16, 100_000_000), 1);
        assert_eq!(id_bytes(4096, 1), ID_BYTES_MAX);
    }
}
