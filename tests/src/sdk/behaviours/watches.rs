//! Watch events that are grouped by transaction.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::case::Case;
use super::program::{Lines, Program, put, watch_prefix, with};

/// Number and size of the values of a transaction that the server sends in several messages.
const LARGE_VALUES: usize = 20;
const LARGE_BYTES: usize = 64 << 10;

/// The events of one line.
#[derive(Debug, PartialEq, Eq)]
struct Group {
    revision: u64,
    /// The kind and the key of each event, sorted.
    changes: Vec<(String, String)>,
}

/// Returns the next group, and the resume token after it.
async fn next_group(watch: &mut Lines) -> Result<(Group, String)> {
    let line = watch.next().await?;
    let revision = line.events.first().map_or(0, |event| event.revision);
    ensure!(line.events.iter().all(|event| event.revision == revision), "revisions are merged");
    let mut changes: Vec<_> = line.events.into_iter().map(|it| (it.kind, it.key)).collect();
    changes.sort();
    Ok((Group { revision, changes }, line.resume_token))
}

/// Runs `steps`, which are in one range, as a transaction. Returns the group that it must cause.
async fn commit(program: &Program, steps: Vec<Value>) -> Result<Group> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut changes: Vec<_> = steps.iter().map(|it| (text(&it["op"]), text(&it["key"]))).collect();
    changes.sort();
    let revision = program.ok(json!({"op": "txn", "then": steps})).await?.revision;
    Ok(Group { revision, changes })
}

pub(super) async fn group_is_one_revision_of_one_range(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let prefix = format!("{}/", case.id);
    let mut watch = program.watch(with(watch_prefix(&prefix), "grouped", true)).await?;
    let near = |number: usize| format!("{prefix}{}", case.key(number));
    let large = "x".repeat(LARGE_BYTES);
    for steps in [
        vec![put(&near(0), "a"), put(&near(1), "a"), put(&near(2), "a")],
        vec![json!({"op": "delete", "key": near(0)}), put(&near(1), "b")],
        (0..LARGE_VALUES).map(|number| put(&near(number), &large)).collect(),
    ] {
        let expected = commit(&program, steps).await?;
        let (group, _) = next_group(&mut watch).await?;
        ensure!(group == expected, "got {group:?}, not {expected:?}");
    }
    let steps = [put(&near(0), "c"), put(&near(1), "c"), put(&case.far_key("far"), "c")];
    program.ok(json!({"op": "txn", "then": steps})).await?;
    let groups = [next_group(&mut watch).await?.0, next_group(&mut watch).await?.0];
    let sizes = groups.each_ref().map(|group| group.changes.len());
    ensure!(matches!(sizes, [1, 2] | [2, 1]), "a transaction in two ranges: {groups:?}");
    program.on(watch.handle, "cancel").await.map(drop)
}

pub(super) async fn resume_token_of_a_group_skips_nothing(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let request = with(watch_prefix(&case.key("")), "grouped", true);
    let mut watch = program.watch(request.clone()).await?;
    let mut groups = Vec::new();
    for size in [1, 3, 2, 1, 2] {
        let steps = (0..size).map(|number| put(&case.key(number), "a")).collect();
        groups.push(commit(&program, steps).await?);
    }
    // A resumed watch gets several revisions in one message, but must stop after the first.
    for expected in &groups {
        let mut next = next_group(&mut watch).await?;
        // A token may repeat groups.
        while next.0.revision < expected.revision {
            next = next_group(&mut watch).await?;
        }
        let (group, token) = next;
        ensure!(group == *expected && !token.is_empty(), "got {group:?}, not {expected:?}");
        program.on(watch.handle, "cancel").await?;
        watch = program.watch(with(request.clone(), "resume_token", token)).await?;
    }
    program.on(watch.handle, "cancel").await.map(drop)
}
