//! Man pages, generated from a binary's clap definition so that they cannot differ from `--help`.
//!
//! The output depends only on that definition and on `SOURCE_DATE_EPOCH`, and is ASCII.
#![allow(clippy::disallowed_methods)] // The pages are not data of a node.

use std::ffi::OsStr;
use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use clap::Command;
use clap_mangen::Man;

use crate::exit::refused;

/// The variable with which reproducible builds set the date, in seconds since 1970.
const DATE_VARIABLE: &str = "SOURCE_DATE_EPOCH";

/// One man page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The name, such as `holdfast-put`.
    pub name: String,
    /// The section of the manual: 1 for commands, 5 for file formats, 8 for servers.
    pub section: u8,
    /// The roff source, without the title line.
    pub body: String,
}

impl Page {
    /// Appends a section that refers to other pages, each a name and a section.
    #[must_use]
    pub fn see_also(mut self, pages: &[(&str, u8)]) -> Self {
        let link = |(name, section): &(&str, u8)| format!(".BR {} ({section})", escaped(name));
        let links: Vec<String> = pages.iter().map(link).collect();
        let _ = writeln!(self.body, ".SH \"SEE ALSO\"\n{}", links.join(",\n"));
        self
    }

    /// Returns the contents of the file.
    fn source(&self, date: &str) -> String {
        let (title, section) = (self.name.to_uppercase(), self.section);
        let version = env!("CARGO_PKG_VERSION");
        let mut source = format!(
            ".TH {title} {section} \"{date}\" \"Holdfast {version}\" \"Holdfast Manual\"\n"
        );
        // Options and paths must not be hyphenated, and long ones cannot be justified.
        source += ".nh\n.ad l\n";
        for character in self.body.chars() {
            let _ = match character.is_ascii() {
                true => source.write_char(character),
                false => write!(source, "\\[u{:04X}]", u32::from(character)),
            };
        }
        source
    }
}

/// Returns the page of `command`, followed by one for each visible subcommand at any depth. Global
/// options are described only on the first. Every page refers to the commands above it, and the
/// first one to `related`.
///
/// # Errors
/// A page cannot be rendered.
pub fn pages(command: Command, section: u8, related: &[(&str, u8)]) -> Result<Vec<Page>> {
    let mut root = command.disable_help_subcommand(true);
    root.build();
    let mut pages = vec![page(root.clone(), section)?.see_also(related)];
    add_subcommands(&root, section, &[], &mut pages)?;
    Ok(pages)
}

/// Writes `pages` into `dir`, which is created if needed. Existing pages are replaced.
///
/// # Errors
/// `SOURCE_DATE_EPOCH` is not a number, or the directory or a file cannot be written.
pub fn write(dir: &Path, pages: &[Page]) -> Result<()> {
    let date = date(std::env::var_os(DATE_VARIABLE).as_deref())?;
    if dir.as_os_str().is_empty() {
        return Err(refused("the directory for man pages must not be empty"));
    }
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {dir:?}"))?;
    for page in pages {
        let path = dir.join(format!("{}.{}", page.name, page.section));
        let written = std::fs::write(&path, page.source(&date));
        written.with_context(|| format!("cannot write {path:?}"))?;
    }
    Ok(())
}

/// Returns one line of text as roff that prints exactly this text.
pub fn escaped(line: &str) -> String {
    // At the start of a line, a period would begin a roff command.
    let mut roff = String::from(if line.starts_with('.') { "\\&" } else { "" });
    for character in line.chars() {
        match character {
            '\\' => roff += "\\e",
            '-' => roff += "\\-",
            '\'' => roff += "\\(aq",
            '"' => roff += "\\(dq",
            '`' => roff += "\\(ga",
            other => roff.push(other),
        }
    }
    roff
}

fn add_subcommands(
    parent: &Command,
    section: u8,
    above: &[(&str, u8)],
    pages: &mut Vec<Page>,
) -> Result<()> {
    let above = [above, &[(name(parent), section)]].concat();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let own = command.clone().mut_args(|argument| {
            let is_hidden = argument.is_hide_set() || argument.is_global_set();
            argument.hide(is_hidden)
        });
        let mut page = page(own, section)?;
        let root = above.first().map(|(root, _)| escaped(root)).unwrap_or_default();
        let _ = writeln!(page.body, ".SH \"GLOBAL OPTIONS\"\nSee\n.BR {root} ({section}).");
        pages.push(page.see_also(&above));
        add_subcommands(command, section, &above, pages)?;
    }
    Ok(())
}

/// Returns the name of a command's page, such as `holdfast-cluster-status`.
fn name(command: &Command) -> &str {
    command.get_display_name().unwrap_or(command.get_name())
}

fn page(command: Command, section: u8) -> Result<Page> {
    let name = name(&command).to_owned();
    let after = command.get_after_long_help().or(command.get_after_help());
    let examples = after.map(|text| examples(&text.to_string())).unwrap_or_default();
    let command = command.after_help(None).after_long_help(None);
    let mut rendered = Vec::new();
    Man::new(command).section(section.to_string()).render(&mut rendered)?;
    // The generator writes blank lines between breaks, which formatters warn of.
    let rendered = String::from_utf8(rendered)?.replace("\n.br\n\n.br\n", "\n.sp\n");
    let lines = rendered.lines().map(str::trim_end).filter(|line| !line.starts_with(".TH "));
    let lines = lines.map(|line| if line.is_empty() { ".sp" } else { line });
    let body = lines.flat_map(|line| [line, "\n"]).collect::<String>() + &examples;
    Ok(Page { name, section, body })
}

/// Returns the text that follows the help as a section that keeps its lines and columns.
fn examples(text: &str) -> String {
    let (heading, text) = match text.strip_prefix("Examples:\n") {
        Some(examples) => ("EXAMPLES", examples),
        None => ("NOTES", text),
    };
    let lines: String = text.lines().map(|line| escaped(line.trim_end()) + "\n").collect();
    format!(".SH {heading}\n.nf\n{lines}.fi\n")
}

/// Returns the date for the value of [`DATE_VARIABLE`]. Without it the pages have no date, because
/// today's would make two builds differ.
fn date(epoch: Option<&OsStr>) -> Result<String> {
    let Some(epoch) = epoch.filter(|epoch| !epoch.is_empty()) else { return Ok(String::new()) };
    let seconds = epoch.to_str().and_then(|text| text.parse().ok()).ok_or_else(|| {
        refused(format!("{DATE_VARIABLE} must be a number of seconds since 1970, got {epoch:?}"))
    })?;
    Ok(holdfast_runtime::tls::date(seconds).split(' ').next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    #[test]
    fn text_cannot_become_a_request_or_an_escape() {
        assert_eq!(escaped(r".so a\fB-b"), r"\&.so a\efB\-b");
        assert_eq!(escaped("'br \"x\""), r"\(aqbr \(dqx\(dq");
        let page = Page { name: "a".into(), section: 1, body: "1 → 2\n".into() };
        assert!(page.source("").ends_with("1 \\[u2192] 2\n"));
    }

    #[test]
    fn visible_subcommands_get_pages_without_the_global_options() {
        let inner = Command::new("b").subcommand(Command::new("c").arg(Arg::new("o").long("own")));
        let root = Command::new("a")
            .arg(Arg::new("all").long("all").global(true))
            .subcommands([inner, Command::new("hidden").hide(true)]);
        let pages = pages(root, 1, &[("d", 8)]).unwrap();
        let has = |page: &Page, option| page.body.contains(&format!("\\-\\-{option}"));
        let found = pages.iter().map(|page| (&*page.name, has(page, "all"), has(page, "own")));
        let expected = [("a", true, false), ("a-b", false, false), ("a-b-c", false, true)];
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert!(pages[2].body.ends_with(".BR a (1),\n.BR a\\-b (1)\n"), "{}", pages[2].body);
    }

    #[test]
    fn date_comes_only_from_the_variable() {
        assert_eq!(date(None).unwrap(), "");
        assert_eq!(date(Some("86400".as_ref())).unwrap(), "1970-01-02");
        assert!(date(Some("today".as_ref())).unwrap_err().to_string().contains("\"today\""));
    }
}
