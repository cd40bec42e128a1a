//! Prints the plan of a command that changes a cluster, and asks the user to confirm it.
//!
//! The plan goes to standard error, because standard output has only results. With `--dry-run` the
//! plan is the result.

use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result};
use clap::Args;
use serde_json::Value;

use crate::args::Output;
use crate::exit::refused;
use crate::output;

/// The options of a command that prints its plan and asks.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct Confirmation {
    /// Proceed without asking for confirmation. Required if there is no terminal.
    #[arg(long)]
    pub yes: bool,
    /// Print the plan and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// The changes that a command is about to make.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Lines for people.
    pub text: String,
    /// A JSON object for programs. `--dry-run` prints it with the field `"dry_run": true`.
    pub document: Value,
}

impl Confirmation {
    /// Prints the plan and asks for "yes". Returns whether to carry out the plan, which is false
    /// only for `--dry-run`. The command has then printed its result, and succeeds.
    ///
    /// # Errors
    /// The plan is not confirmed, and must not be carried out.
    pub fn ask(self, form: Output, plan: &Plan) -> Result<bool> {
        self.ask_for("yes", form, plan)
    }

    /// As [`Confirmation::ask`], but the user must type `phrase`.
    ///
    /// # Errors
    /// The plan is not confirmed, and must not be carried out.
    pub fn ask_for(self, phrase: &str, form: Output, plan: &Plan) -> Result<bool> {
        let text = plan.text.trim_end();
        if self.dry_run {
            match form {
                Output::Json => output::line(&dry_run_document(plan).to_string())?,
                Output::Table | Output::Raw => output::line(text)?,
            }
            return Ok(false);
        }
        let is_asked = !self.yes && io::stdin().is_terminal() && output::is_stderr_terminal();
        // Programs that read JSON expect nothing else on standard error.
        if is_asked || form != Output::Json {
            output::note(text);
        }
        if self.yes {
            return Ok(true);
        }
        if !is_asked {
            return Err(refused(
                "nothing was changed, because there is no terminal to ask for confirmation; add \
                 --yes to proceed, or --dry-run to print only the plan",
            ));
        }
        let typed = read_phrase(phrase).context("cannot read the confirmation")?;
        if is_phrase(&typed, phrase) {
            Ok(true)
        } else {
            Err(refused("not confirmed; nothing was changed"))
        }
    }
}

fn dry_run_document(plan: &Plan) -> Value {
    let mut document = plan.document.clone();
    if let Some(fields) = document.as_object_mut() {
        fields.insert("dry_run".into(), true.into());
    }
    document
}

fn read_phrase(phrase: &str) -> io::Result<String> {
    io::stderr().write_all(format!("Type \"{phrase}\" to continue: ").as_bytes())?;
    let mut typed = String::new();
    io::stdin().read_line(&mut typed)?;
    Ok(typed)
}

fn is_phrase(typed: &str, phrase: &str) -> bool {
    typed.trim().eq_ignore_ascii_case(phrase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_phrase_confirms() {
        assert!(is_phrase("yes\n", "yes") && is_phrase(" Lose 2,3\r\n", "lose 2,3"));
        for typed in ["", "\n", "y\n", "yes\n", "lose 2\n", "lose 2,3,4\n"] {
            assert!(!is_phrase(typed, "lose 2,3"), "{typed:?}");
        }
    }
}
