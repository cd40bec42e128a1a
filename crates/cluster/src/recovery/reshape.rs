//! Gives a forced range the span and the epoch that the coordinator has decided on.
//!
//! The coordinator asks for that with the step that creates a range, and names the survivor as its
//! replica. The step then carries neither a term nor a revision, and never creates anything.

use std::time::Duration;

use holdfast_kv::Command;
use holdfast_kv::command::Configure;
use holdfast_model::{RangeEpoch, Span};
use holdfast_replica::Hosted;
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1::{EmptyRange, EntryId};

use super::splits::span_of;
use crate::system_range::POLL;

/// Longest wait until a forced replica has elected itself and committed the change.
const RESHAPE_MAX: Duration = Duration::from_secs(30);

/// Changes the configuration of the survivor that `step` names, and returns the entry of its
/// membership. Nothing changes if it has that epoch already, or lacks a part of the span because
/// forcing it has applied a split. The coordinator sees that in its next survey.
pub(super) async fn reshape(hosted: Option<&Hosted>, step: &EmptyRange) -> Result<EntryId, String> {
    let descriptor = step.descriptor.as_ref().ok_or("the step names no replica")?;
    let wanted = descriptor.range.as_ref().ok_or("the step names no range")?;
    let hosted = hosted.filter(|hosted| hosted.group.replica.0 == descriptor.replica_id);
    let hosted = hosted.ok_or("its survivor is not running")?;
    let membership = hosted.replica.membership();
    let is_alone = membership.members.keys().eq([&hosted.group.replica]);
    let position = membership.position.filter(|_| is_alone).ok_or("it is not forced yet")?;
    let deadline = Deadline::after(RESHAPE_MAX);
    let mut problem = String::new();
    while let Some(command) = command(hosted, span_of(wanted), RangeEpoch(wanted.epoch)) {
        if deadline.has_passed() {
            return Err(format!("cannot change its span: {problem}"));
        }
        problem = match hosted.replica.propose(&command, deadline).await {
            Ok(_) => "the range has refused the change".to_owned(),
            Err(error) => error.to_string(),
        };
        sleep(POLL).await;
    }
    Ok(EntryId { term: position.term.0, leader: position.leader.0, index: position.index.0 })
}

fn command(hosted: &Hosted, span: Span, epoch: RangeEpoch) -> Option<Command> {
    let config = hosted.range_config().filter(|now| now.epoch < epoch && now.span.covers(span))?;
    let configure = Configure::new(config.range, config.keyspace, span, epoch, config.history)
        .with_apply_version(config.apply_version)
        .with_may_split(config.may_split);
    Some(Command::single(configure))
}
