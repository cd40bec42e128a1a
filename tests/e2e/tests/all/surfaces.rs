//! Every feature of the releases still exists; see `tests/released/README.md`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Cluster, Options, Running, binary, http_get_as, http_status, scenario};
use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::support::server;
use crate::support::surface::{Surface, entries, is_whole, missing, released};

/// Global options are listed for this command only, not for the others.
const WITH_GLOBAL_OPTIONS: &str = "holdfast get";

/// Returns every method, message, field and enum value in the protobuf files, including those for
/// internal messages and stored data.
fn api() -> Result<Surface> {
    let pool = DescriptorPool::decode(holdfast_wire::descriptors().as_slice())?;
    let call = |method: MethodDescriptor| {
        let stream = |is_one| if is_one { "stream " } else { "" };
        let (asked, answer) = (method.input(), method.output());
        let asked = format!("{}{}", stream(method.is_client_streaming()), asked.full_name());
        let answer = format!("{}{}", stream(method.is_server_streaming()), answer.full_name());
        format!("call {} ({asked}) → {answer}", method.full_name())
    };
    let services: Vec<_> = pool.services().collect();
    let mut found: Surface = services.iter().flat_map(|one| one.methods()).map(call).collect();
    for message in pool.all_messages() {
        let name = message.full_name();
        found.insert(format!("message {name}"));
        found.extend(message.fields().map(|field| {
            let (number, kind) = (field.number(), field.kind());
            let many = if field.is_list() { "repeated " } else { "" };
            let choice = field.containing_oneof().map(|oneof| format!(" of {}", oneof.name()));
            let choice = choice.unwrap_or_default();
            format!("field {name}.{} = {number}: {many}{kind:?}{choice}", field.name())
        }));
    }
    for one in pool.all_enums() {
        let value = |value: prost_reflect::EnumValueDescriptor| {
            format!("value {}.{} = {}", one.full_name(), value.name(), value.number())
        };
        found.extend(one.values().map(value));
    }
    Ok(found)
}

/// Returns the words after `name: ` in brackets, which is how the help lists aliases and values.
fn listed<'a>(entry: &'a str, name: &str) -> Vec<&'a str> {
    let list = entry.split_once(&format!("[{name}: ")).and_then(|(_, rest)| rest.split_once(']'));
    let words = list.iter().flat_map(|(list, _)| list.split(','));
    words.map(str::trim).collect()
}

/// Returns the spellings of an option, and the values it accepts.
fn option(entry: &str) -> Surface {
    let spec = entry.split("  ").next().unwrap_or(entry);
    let (names, value) = match spec.find(['<', '[']) {
        Some(at) => spec.split_at(at),
        None => (spec, ""),
    };
    let mut found = Surface::new();
    for name in names.split(',').map(|name| name.trim().trim_end_matches("...")) {
        if !value.starts_with('<') {
            found.insert(name.to_owned());
        }
        if !value.is_empty() {
            found.insert(format!("{name} …"));
        }
        let values = listed(entry, "possible values");
        found.extend(values.into_iter().map(|value| format!("{name} {value}")));
        // The help also shows the current value of the variable.
        let variables = listed(entry, "env").into_iter().map(|text| text.split('=').next());
        found.extend(variables.flatten().map(|variable| format!("{name} by {variable}")));
    }
    found
}

/// Returns the numbers of arguments that a command accepts.
fn arguments(entries: &[String]) -> Surface {
    let needed = entries.iter().filter(|entry| entry.starts_with('<')).count();
    let mut found: Surface = (needed..=entries.len()).map(|n| format!("with {n}")).collect();
    let spec = |entry: &String| entry.split("  ").next().unwrap_or_default().ends_with("...");
    if entries.iter().any(spec) {
        found.insert("with many".to_owned());
    }
    for (at, entry) in (1..).zip(entries) {
        let values = listed(entry, "possible values");
        found.extend(values.into_iter().map(|value| format!("with {value} as argument {at}")));
    }
    found
}

/// Returns every command of `program` with its options and arguments, according to its help.
fn commands(program: &str) -> Result<Surface> {
    let (mut found, mut global) = (Surface::new(), Vec::new());
    let mut open = vec![program.to_owned()];
    while let Some(name) = open.pop() {
        let mut command = Command::new(binary(program));
        command.args(name.split(' ').skip(1)).arg("-h");
        let help = Running::start(command, b"")?.finish()?.expect_code(0)?.text();
        let own: Vec<Surface> = entries(&help, "Options:").iter().map(|it| option(it)).collect();
        let mut options: Surface = own.iter().flatten().cloned().collect();
        if name == program {
            global = own;
        } else if name == WITH_GLOBAL_OPTIONS {
            // Its help has only their names.
            let (_, names) = help.split_once("Global options").context("no global options")?;
            let names: Vec<&str> = names.split([' ', ',', '\n']).collect();
            let is_named =
                |form: &String| form.split(' ').next().is_some_and(|name| names.contains(&name));
            options.extend(global.iter().filter(|it| it.iter().any(is_named)).flatten().cloned());
        } else {
            options.retain(|option| !global.iter().any(|forms| forms.contains(option)));
        }
        let with = arguments(&entries(&help, "Arguments:"));
        found.extend(options.into_iter().chain(with).map(|taken| format!("{name} {taken}")));
        for entry in entries(&help, "Commands:") {
            let inner = entry.split(' ').next().unwrap_or_default();
            if inner != "help" {
                open.push(format!("{name} {inner}"));
            }
            let aliases = [listed(&entry, "alias"), listed(&entry, "aliases")].concat();
            found.extend(aliases.into_iter().map(|alias| format!("{name} {alias} = {inner}")));
        }
    }
    Ok(found)
}

/// Returns every configuration key with its type.
fn configuration() -> Result<Surface> {
    let printed = server(&["--print-config"])?.expect_code(0)?.text();
    let (mut found, mut section) = (Surface::new(), "");
    for line in printed.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            section = name;
        } else if let Some((key, value)) = line.split_once(" = ") {
            let kind = match value.chars().next() {
                Some('"') => "text",
                Some('[') => "list",
                Some('t' | 'f') => "true or false",
                _ => "number",
            };
            found.insert(format!("{section}.{key}: {kind}"));
        }
    }
    Ok(found)
}

/// Returns those of `pages` (`METHOD PATH`) that a node serves. The request body is invalid for all
/// of them.
fn pages(cluster: &Cluster, pages: &Surface) -> Result<Surface> {
    let mut found = Surface::new();
    for page in pages {
        let (method, path) = page.split_once(' ').context("a method and a path")?;
        let status = http_status(&cluster.node(1).http, method, path, "?")?;
        if ![404, 405].contains(&status) {
            found.insert(page.clone());
        }
    }
    Ok(found)
}

/// Returns every metric with its type and the names of its labels.
fn metrics(cluster: &Cluster) -> Result<Surface> {
    let mut found = Surface::new();
    for i in 1..=cluster.size() {
        let page = http_get_as(&cluster.node(i).http, "/metrics", "application/openmetrics-text")?;
        for line in page.body.lines() {
            if let Some(metric) = line.strip_prefix("# TYPE ") {
                found.insert(metric.replace(' ', ": "));
            } else if let Some((name, rest)) = line.split_once('{') {
                let (labels, _) = rest.split_once('}').context("labels end")?;
                let labels = labels.split("\",").filter_map(|label| label.split('=').next());
                found.extend(labels.map(|label| format!("{name} by {label}")));
            }
        }
    }
    Ok(found)
}

#[test]
fn every_released_call_message_and_field_is_there() -> Result<()> {
    is_whole("api.txt", &api()?)
}

#[test]
fn every_released_command_and_option_is_there() -> Result<()> {
    let both = [commands("holdfast")?, commands("holdfastd")?];
    is_whole("commands.txt", &both.into_iter().flatten().collect())
}

#[test]
fn every_released_key_of_the_configuration_is_there() -> Result<()> {
    is_whole("configuration.txt", &configuration()?)
}

#[test]
fn the_released_configuration_files_are_accepted() -> Result<()> {
    for release in ["5b9a5c7", "fcd813d4", "7ea52f5a", "426d5f07"] {
        let file = format!("{}/tests/released/reference-{release}.toml", holdfast_e2e::ROOT);
        server(&["--config", &file, "--check-config"])?.expect_code(0).context(release)?;
    }
    Ok(())
}

#[test]
fn every_released_page_and_metric_is_there() {
    scenario(Options::nodes(3), async |cluster| {
        is_whole("pages.txt", &pages(cluster, &released("pages.txt")?)?)?;
        is_whole("metrics.txt", &metrics(cluster)?)
    });
}

#[test]
fn what_is_gone_or_has_another_type_is_named() -> Result<()> {
    let lists = ["api", "commands", "configuration", "json", "metrics", "pages"];
    for name in lists.map(|list| format!("{list}.txt")) {
        let name = name.as_str();
        let mut present = released(name)?;
        ensure!(missing(name, &present)?.is_empty(), "{name} lacks what it has");
        let gone = present.pop_last().context("a line")?;
        present.insert(format!("{gone}, but otherwise"));
        ensure!(missing(name, &present)? == [gone.as_str()], "{name}: {gone} is not missed");
    }
    Ok(())
}
