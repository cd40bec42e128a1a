//! The layout of the help: commands in groups, and global options after those of a command.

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
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            template += &format!("  {literal}{name:10}{literal:#}  {}\n", summary(&root, name));
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template).mut_args(|option: Arg| match option.is_global_set() {
        true => option.help_heading("Global options"),
        false => option,
    })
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

    #[test]
    fn every_command_lists_its_own_options_first() {
        let mut root = grammar();
        root.build();
        let global = root.get_arguments().filter(|option| option.is_global_set());
        let global: Vec<&str> = global.filter_map(Arg::get_long).collect();
        let mut open: Vec<&Command> = root.get_subcommands().collect();
        while let Some(command) = open.pop() {
            if command.get_name() == "help" {
                continue;
            }
            open.extend(command.get_subcommands());
            for help in [command.clone().render_help(), command.clone().render_long_help()] {
                let help = help.to_string();
                let names = help.lines().filter_map(|line| {
                    let is_option = line.starts_with("  -") || line.starts_with("      --");
                    line.split("--").nth(1)?.split(' ').next().filter(|_| is_option)
                });
                assert!(names.collect::<Vec<_>>().ends_with(&global), "{help}");
            }
        }
    }
}
