//! Renders `docs/reference/cli.md` from the grammar (the clap definition of all commands), and
//! tests that the committed page is current.
//!
//! The page is built from the parts of the grammar, not from clap's rendered help, which depends on
//! the width of the terminal and shows the current values of environment variables.

use clap::builder::StyledStr;
use clap::{Arg, Command};

use crate::args::grammar;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
const REGENERATE: &str = "BLESS=1 cargo test -p holdfast-cli --bin holdfast reference";
/// Maximum length of a line of prose, in characters.
const COLUMNS: usize = 120;
const PURPOSE: &str = "This page lists every command of `holdfast`, the command-line client, with \
    its arguments and options. `holdfast help COMMAND` prints the same text in a terminal. For an \
    introduction with examples, see [Use the command line](../how-to/use-the-cli.md). \
    [JSON output](json.md) describes the output for scripts, and [Errors](errors.md) explains the \
    exit codes.";

/// Returns the whole page.
fn page() -> String {
    let mut root = grammar();
    root.build();
    let mut page = "# Command-line reference\n\n".to_owned();
    page += &format!("<!-- Generated from the help text by {REGENERATE} -->\n\n");
    page += &wrapped(PURPOSE, "", "");
    page += "\n## Contents\n\n* [Global options](#global-options)\n";
    page += &contents(&root, "holdfast");
    page += "\n## Global options\n\nEvery command accepts these options, before or after its name.";
    page += "\n\n";
    page.extend(root.get_arguments().filter(|arg| arg.is_global_set() && is_shown(arg)).map(item));
    page.extend(subcommands(&root).map(|command| section(command, "holdfast", "##")));
    page
}

/// Returns the visible subcommands of `command`, without the `help` that clap adds.
fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
}

fn is_shown(arg: &Arg) -> bool {
    !arg.is_hide_set() && arg.get_id().as_str() != "help"
}

/// Returns a list of links to the subcommands of `command`, whose full name is `path`.
fn contents(command: &Command, path: &str) -> String {
    let link = |sub: &Command| {
        let name = sub.get_name();
        let anchor = format!("{path} {name}").replace(' ', "-");
        wrapped(&format!("[`{name}`](#{anchor}): {}", prose(sub.get_about())), "* ", "  ")
    };
    subcommands(command).map(link).collect()
}

/// Returns the section on `command`, followed by those on its subcommands.
fn section(command: &Command, parent: &str, heading: &str) -> String {
    let path = format!("{parent} {}", command.get_name());
    let mut text = format!("\n{heading} {path}\n\n");
    for paragraph in prose(command.get_long_about().or(command.get_about())).split("\n\n") {
        text += &wrapped(paragraph, "", "");
        text.push('\n');
    }
    let usage = command.clone().render_usage().to_string();
    text += &format!("```text\n{}\n```\n", usage.trim_start_matches("Usage: ").trim_end());
    for alias in command.get_visible_aliases() {
        text += &format!("\nAlias: `{parent} {alias}`\n");
    }
    let own = || command.get_arguments().filter(|arg| !arg.is_global_set() && is_shown(arg));
    let arguments: String = own().filter(|arg| arg.is_positional()).map(item).collect();
    let options: String = own().filter(|arg| !arg.is_positional()).map(item).collect();
    let commands = contents(command, &path);
    for (title, list) in [("Arguments", arguments), ("Options", options), ("Commands", commands)] {
        if !list.is_empty() {
            text += &format!("\n{title}:\n\n{list}");
        }
    }
    text.extend(subcommands(command).map(|sub| section(sub, &path, "###")));
    text
}

/// Returns the list item for an argument or option, with a nested list of its possible values.
fn item(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let mut text = format!("{short}`{arg}`: {}", prose(arg.get_long_help().or(arg.get_help())));
    if arg.is_required_set() && !arg.is_positional() {
        text += " Required.";
    }
    let defaults: Vec<_> = arg.get_default_values().iter().map(|v| v.to_string_lossy()).collect();
    let default = defaults.join(",");
    if arg.get_action().takes_values() && !default.is_empty() {
        text += &format!(" Default: `{default}`.");
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Environment variable: `{}`.", variable.to_string_lossy());
    }
    let mut text = wrapped(&text, "* ", "  ");
    for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
        let help = value.get_help().map(|help| format!(": {}", prose(Some(help))));
        let line = format!("`{}`{}", value.get_name(), help.unwrap_or_default());
        text += &wrapped(&line, "  * ", "    ");
    }
    text
}

/// Converts help text to Markdown, and restores the final period that clap removes.
fn prose(help: Option<&StyledStr>) -> String {
    let help = help.map(ToString::to_string).unwrap_or_default();
    let (mut text, mut is_code) = (String::new(), false);
    for character in help.trim_end().chars() {
        is_code ^= character == '`';
        if !is_code && matches!(character, '\\' | '*' | '<') {
            text.push('\\');
        }
        text.push(character);
    }
    if !text.is_empty() && !text.ends_with('.') {
        text.push('.');
    }
    text
}

/// Wraps `text` at [`COLUMNS`]. The first line starts with `first`, the others with `rest`.
fn wrapped(text: &str, first: &str, rest: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        // At the start of a line, these words would begin a list, a quotation or a heading.
        let is_marker = matches!(word, "+" | "-" | "1." | "1)" | ">" | "#");
        match words.last_mut() {
            Some(last) if is_marker => *last += &format!(" {word}"),
            _ => words.push(word.to_owned()),
        }
    }
    let mut words = words.into_iter();
    let mut line = format!("{first}{}", words.next().unwrap_or_default());
    let mut lines = String::new();
    for word in words {
        if line.chars().count() + 1 + word.chars().count() > COLUMNS {
            lines += &format!("{line}\n");
            line = format!("{rest}{word}");
        } else {
            line += &format!(" {word}");
        }
    }
    format!("{lines}{line}\n")
}

#[test]
fn committed_page_matches_the_grammar() {
    let page = page();
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(PAGE, &page).expect("the page is writable");
    }
    let committed = std::fs::read_to_string(PAGE).expect("the page exists");
    assert!(committed == page, "docs/reference/cli.md is out of date; run `{REGENERATE}`");
}

#[test]
fn page_shows_nested_commands_and_hides_internal_options() {
    let page = page();
    assert!(page.contains("\n### holdfast auth role grant\n"), "{page}");
    assert!(page.contains("\nAlias: `holdfast ls`\n"), "{page}");
    assert_eq!(page.matches("* `--endpoints <ENDPOINTS>`").count(), 1, "{page}");
    assert!(!page.contains("--serve-echo") && !page.contains("# holdfast help"), "{page}");
}

#[test]
fn wrapped_line_never_starts_with_a_list_marker() {
    let long = "x".repeat(COLUMNS - 7);
    assert_eq!(wrapped(&format!("{long} base + i"), "* ", "  "), format!("* {long}\n  base + i\n"));
}
