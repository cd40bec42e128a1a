//! The layout of the help: examples first, commands in groups, and the global options in full only
//! at the top level.

use clap::{Arg, Command};

/// The headings of the top-level commands. clap itself can list them only under one.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Key commands",
        &["put", "get", "del", "cas", "incr", "decr", "mget", "mset", "scan", "watch", "txn"],
    ),
    ("Coordination commands", &["lock", "elect"]),
    ("Backup and migration commands", &["load", "dump", "backup", "restore", "undelete", "etcd"]),
    ("Cluster commands", &["local", "cluster", "keyspace", "tenant", "auth", "cert"]),
    ("Diagnostic commands", &["check", "inspect", "bench"]),
    ("Other commands", &["completion", "man", "version", "help"]),
];

/// Returns `root` with this layout.
pub fn arranged(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    template += &format!("\n{}\n", root.get_after_help().cloned().unwrap_or_default());
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            template += &format!("  {literal}{name:10}{literal:#}  {}\n", summary(&root, name));
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}");
    root.help_template(template).mut_args(|option: Arg| {
        if option.is_global_set() { option.help_heading("Global options") } else { option }
    })
}

/// Returns `root` for printing help, in which subcommands list the global options only by name.
/// Manual pages and completions need their descriptions, and so use `root` itself.
pub fn abridged(mut root: Command) -> Command {
    fn abridge(command: Command, list: &str) -> Command {
        let hide = |option: Arg| if option.is_global_set() { option.hide(true) } else { option };
        command.mut_args(hide).after_help(list.to_owned()).mut_subcommands(|sub| abridge(sub, list))
    }
    // This copies the global options into the subcommands.
    root.build();
    let header = root.get_styles().get_header();
    let global = root.get_arguments().filter(|option| option.is_global_set());
    let names: Vec<_> = global.filter_map(Arg::get_long).map(|name| format!("--{name}")).collect();
    let list = format!(
        "{header}Global options{header:#} (see `holdfast --help`):\n  {}",
        names.join(", ")
    );
    root.mut_subcommands(|sub| abridge(sub, &list))
}

fn summary(root: &Command, name: &str) -> String {
    // clap adds the command `help` only when it parses.
    let Some(command) = root.find_subcommand(name) else {
        return "Print the help of a command".to_owned();
    };
    let mut text = command.get_about().map(ToString::to_string).unwrap_or_default();
    text.extend(command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::grammar;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut root = grammar();
        root.build();
        let mut commands: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
        let help = root.render_help().to_string();
        assert!(help.contains("Key commands:\n  put         Write a key [alias: set]\n"), "{help}");
    }

    fn help(line: &str) -> String {
        abridged(grammar()).try_get_matches_from(line.split(' ')).unwrap_err().to_string()
    }

    #[test]
    fn top_level_help_begins_with_examples_and_describes_the_global_options() {
        let help = help("holdfast --help");
        let places = ["Examples:", "Key commands:", "--keyspace <"].map(|text| help.find(text));
        assert!(places[0].is_some() && places.is_sorted(), "{help}");
    }

    #[test]
    fn subcommands_list_the_global_options_only_by_name() {
        for line in ["put --help", "help put", "auth", "--ca x auth user add --keyspace y -h"] {
            let help = help(&format!("holdfast {line}"));
            assert!(help.contains("--endpoints, --keyspace, "), "{help}");
            assert!(!help.contains("--keyspace <"), "{help}");
        }
    }
}
