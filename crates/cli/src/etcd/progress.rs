//! Shows the progress of a migration from etcd: as one changing line on a terminal, or as a log.
//!
//! The *copy* is the Holdfast keyspace that gets etcd's data. It is loaded from a snapshot, and
//! then *follows* etcd's changes. The *switch* is the step in which etcd is stopped and its
//! addresses are pointed at Holdfast.

use std::cell::Cell;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use holdfast_migrate::{Observer, Step};
use indicatif::{ProgressBar, ProgressStyle};

use super::count;
use crate::args::Output;
use crate::output;

/// The time after which the log repeats a step that is still in progress.
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The display of progress on standard error.
pub struct Progress {
    bar: Option<ProgressBar>,
    is_quiet: bool,
    /// Whether the operator carries out the switch.
    is_manual: bool,
    /// The kind of the step that was last logged, and the time of that line.
    logged: Cell<Option<(Discriminant<Step>, Instant)>>,
}

impl Progress {
    /// Creates the display. Programs that read JSON get only warnings and instructions.
    pub fn new(form: Output, is_manual: bool) -> Self {
        let is_quiet = form == Output::Json;
        let style = ProgressStyle::with_template("{msg}").expect("the template is constant");
        let bar = (output::decorated() && !is_quiet).then(|| ProgressBar::new(0).with_style(style));
        Self { bar, is_quiet, is_manual, logged: Cell::new(None) }
    }

    /// Removes the line, so that something else can be printed.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
            bar.reset();
        }
    }
}

impl Observer for Progress {
    fn step(&self, step: Step) {
        if step == Step::Switch {
            // The switch command shares the terminal.
            self.clear();
            if self.is_manual {
                output::note(
                    "etcd rejects writes now. Stop all its members, and point their addresses at \
                     Holdfast; or press Ctrl-C to roll back.",
                );
            } else if !self.is_quiet {
                output::note(&text(step));
            }
        } else if let Some(bar) = &self.bar {
            bar.set_message(text(step));
        } else if !self.is_quiet {
            let kind = discriminant(&step);
            let is_due = |(last, at): (_, Instant)| last != kind || at.elapsed() >= LOG_PERIOD;
            if self.logged.get().is_none_or(is_due) {
                self.logged.set(Some((kind, Instant::now())));
                output::note(&text(step));
            }
        }
    }

    fn warn(&self, text: &str) {
        self.clear();
        output::note(&format!("warning: {text}"));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn text(step: Step) -> String {
    match step {
        Step::Download => "downloading a snapshot".into(),
        Step::Check => "checking the snapshot".into(),
        Step::Load { done, total } => format!("importing: {done} of {}", count(total, "version")),
        Step::Verify => "verifying the copy".into(),
        Step::Follow { revision, behind } => {
            format!("following at revision {revision}, {} behind", count(behind, "revision"))
        }
        Step::Standby => "waiting while another command maintains the copy".into(),
        Step::Freeze => "blocking etcd's writers, and copying the last changes".into(),
        Step::Switch => "switching, and waiting until no member of etcd responds".into(),
        Step::Drain => "waiting until etcd has exited, because it may still renew leases".into(),
        Step::Read => "reading the keyspace".into(),
        Step::Write => "writing the snapshot".into(),
    }
}
