//! The man pages `holdfastd(8)` and `holdfast.toml(5)`.
//!
//! The second is a rendering of `config/reference.toml`, in which a comment describes the keys that
//! follow it directly. Any other comment is a paragraph of its own.

use std::path::Path;

use clap::CommandFactory;
use holdfast_terminal::man::{self, Page, escaped};

use crate::Arguments;

const REFERENCE: &str = include_str!("../../../config/reference.toml");

/// The sections of `holdfastd(8)` that the grammar does not contain.
const OPERATION: &str = r#".SH SIGNALS
.TP
.BR SIGTERM ", " SIGINT
Shut down gracefully. A second signal makes the process exit immediately.
.TP
.B SIGHUP
Reload the log level and reopen the audit log.
.SH ENVIRONMENT
.TP
.BI HOLDFAST_ SECTION __ KEY
Sets a configuration key. It overrides the file, and options override it.
.TP
.B NOTIFY_SOCKET
The socket on which systemd is notified of startup, readiness and shutdown.
.SH "EXIT STATUS"
.TP
.B 0
The node shut down gracefully, or the requested action succeeded.
.TP
.B 1
The node could not start or run, or the requested action failed.
.TP
.B 2
The options or the configuration are invalid. A probe exits with 1 instead.
.TP
.B 3
A second signal or the shutdown deadline interrupted the shutdown.
"#;

/// The start of `holdfast.toml(5)`.
const INTRODUCTION: &str = r".SH NAME
holdfast.toml \- configuration file of holdfastd
.SH SYNOPSIS
.B holdfastd \-\-config
.I /etc/holdfast/holdfast.toml
.SH DESCRIPTION
The file is in TOML format, and every key is optional. The environment variable
.BI HOLDFAST_ SECTION __ KEY
overrides the file, and the option
.BI \-\-set \ section . key = value
overrides both.
";

/// Writes both pages into `dir`.
///
/// # Errors
/// Those of [`man::write`].
pub(crate) fn write(dir: &Path) -> anyhow::Result<()> {
    let mut pages = man::pages(Arguments::command(), 8, &[("holdfast", 1), ("holdfast.toml", 5)])?;
    for page in &mut pages {
        page.body = page.body.replacen(".SH VERSION\n", &format!("{OPERATION}.SH VERSION\n"), 1);
    }
    let body = format!("{INTRODUCTION}{}", keys(REFERENCE));
    let file = Page { name: "holdfast.toml".into(), section: 5, body };
    pages.push(file.see_also(&[("holdfast", 1), ("holdfastd", 8)]));
    man::write(dir, &pages)
}

/// Renders the comments, sections and keys of `reference` as roff.
fn keys(reference: &str) -> String {
    let mut roff = String::new();
    let mut lines = reference.lines().peekable();
    while lines.peek().is_some() {
        let mut comment = String::new();
        while let Some(line) = lines.next_if(|line| line.starts_with('#')) {
            comment += &comment_line(line);
        }
        let mut request = ".TP";
        while let Some(line) = lines.next_if(|line| line.starts_with(char::is_alphabetic)) {
            let (key, default) = line.split_once(" = ").unwrap_or((line, ""));
            roff += &format!("{request}\n\\fB{}\\fR = {}\n", escaped(key), escaped(default));
            request = ".TQ";
        }
        // A paragraph starts by itself after a heading.
        let follows_heading = roff.lines().last().is_some_and(|line| line.starts_with(".SH "));
        if request == ".TP" && !comment.is_empty() && !follows_heading {
            roff += ".PP\n";
        }
        roff += &comment.replace(".fi\n.nf\n", "");
        let is_other = |line: &&str| !line.starts_with(|c: char| c == '#' || c.is_alphabetic());
        if let Some(section) = lines.next_if(is_other).filter(|line| line.starts_with('[')) {
            roff += &format!(".SH {}\n", escaped(section));
        }
    }
    roff
}

/// Renders one line of a comment. Indented lines keep their layout.
fn comment_line(line: &str) -> String {
    let text = line.trim_start_matches('#');
    match text.strip_prefix(' ').unwrap_or(text) {
        "" => ".sp\n".to_owned(),
        text if text.starts_with(' ') => format!(".nf\n{}\n.fi\n", escaped(text)),
        text => format!("{}\n", escaped(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_describes_the_keys_that_follow_it() {
        let reference = "[a]\n# All.\n\n# .Both\n#  x\n#  y\nb = \"\"\nc = -1\n# Last.\nd = 2\n";
        let expected = ".SH [a]\nAll.\n.TP\n\\fBb\\fR = \\(dq\\(dq\n.TQ\n\\fBc\\fR = \\-1\n\
                        \\&.Both\n.nf\n x\n y\n.fi\n.TP\n\\fBd\\fR = 2\nLast.\n";
        assert_eq!(keys(reference), expected);
    }

    #[test]
    fn page_contains_every_line_of_the_reference() {
        let page = keys(REFERENCE).replace("\\fB", "").replace("\\fR", "");
        for line in REFERENCE.lines() {
            assert!(page.contains(&escaped(line.trim_start_matches(['#', ' ']))), "{line}");
        }
    }
}
