//! Cleans and checks the global options. Values from env files, mounted secrets and templates often
//! come with quotes or white space, or are empty.
//!
//! The environment variables themselves are never changed, because `holdfast lock` passes them on
//! to its command.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use anyhow::Result;
use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ContextKind;
use clap::{Arg, ArgMatches};
use holdfast_client::parse_endpoint;
use holdfast_model::setting::{self, unquoted};

use crate::args::{Cli, Cluster, Command, grammar, is_given, is_typed};
use crate::exit::refused;

/// A parser that first removes the white space and the quotes around a value.
#[derive(Clone, Debug)]
pub struct Unquoted<P>(pub P);

impl<P: TypedValueParser> TypedValueParser for Unquoted<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let value = value.to_str().map_or(value, |text| OsStr::new(unquoted(text)));
        self.0.parse_ref(command, argument, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// Returns the environment variable of `argument`, without quotes or white space around it.
fn variable_of(argument: &Arg) -> Option<String> {
    let value = std::env::var(argument.get_env()?).ok()?;
    Some(unquoted(&value).to_owned())
}

/// Makes `argument` ignore its variable if that is empty. Empty endpoints are refused instead,
/// because the command would silently run against another cluster.
pub fn without_empty_variable(argument: Arg) -> Arg {
    let is_empty = variable_of(&argument).is_some_and(|value| value.is_empty());
    if is_empty && argument.get_id() != "endpoints" { argument.env(None) } else { argument }
}

/// Returns `error` with the name of the variable in place of the option, if the value that it
/// refuses comes from there.
pub fn of_variable(error: &clap::Error) -> Option<clap::Error> {
    let option = error.get(ContextKind::InvalidArg)?.to_string();
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let long = option.strip_prefix("--")?.split(' ').next();
    let grammar = grammar();
    let argument = grammar.get_arguments().find(|argument| argument.get_long() == long)?;
    variable_of(argument).filter(|set| *set == value)?;
    let variable = argument.get_env()?.to_string_lossy();
    let text = error.to_string().replacen(&format!("'{option}'"), &variable, 1);
    Some(clap::Error::raw(error.kind(), text.trim_start_matches("error: ")).with_cmd(&grammar))
}

/// Removes quotes and white space around the options, and records where the keyspace came from.
pub fn clean(cli: &mut Cli, matches: &ArgMatches) {
    cli.endpoints = endpoints(&cli.endpoints.join(","));
    cli.token = cli.token.as_deref().map(|token| unquoted(token).to_owned());
    // An option is *given* by the command line or the environment, and *typed* only by the command
    // line.
    cli.is_keyspace_given = is_given(matches, "keyspace");
    cli.has_keyspace_flag = is_typed(matches, "keyspace");
    if !cli.has_keyspace_flag {
        cli.keyspace = unquoted(&cli.keyspace).to_owned();
    }
    for file in [&mut cli.ca_file, &mut cli.certificate_file, &mut cli.key_file] {
        *file = file.take().map(path);
    }
    if let Command::Cluster(Cluster::Init { peers, .. }) = &mut cli.command {
        let list = peers.join(",");
        let addresses: Vec<_> = setting::items(&list).map(setting::address).collect();
        // An empty list stays an error: without peers, the cluster would have one node.
        if !addresses.is_empty() {
            *peers = addresses.into_iter().map(str::to_owned).collect();
        }
    }
}

/// Returns the endpoints of a list. `http://` and `https://` remain, because they choose TLS.
pub fn endpoints(list: &str) -> Vec<String> {
    let endpoint = |item: &str| item.strip_prefix("tcp://").unwrap_or(item).to_owned();
    setting::items(list).map(endpoint).collect()
}

/// Returns the path without quotes or white space around it, unless a file has exactly this name.
fn path(given: OsString) -> OsString {
    match given.to_str() {
        Some(text) if !Path::new(text).exists() => unquoted(text).into(),
        _ => given,
    }
}

/// Checks the options of a command that connects to a cluster, while their sources are known.
///
/// # Errors
/// Names the option or variable and a valid form, and the value unless it is a secret.
pub fn check(cli: &Cli, matches: &ArgMatches) -> Result<()> {
    let refuse = |id: &str, problem: &str| {
        let source = if is_typed(matches, id) {
            format!("--{id}")
        } else {
            format!("HOLDFAST_{}", id.to_uppercase())
        };
        refused(format!("{source}: {problem}"))
    };
    if cli.endpoints.is_empty() {
        let problem = "the list is empty; give host:port, or unset it to use the default endpoints";
        return Err(refuse("endpoints", problem));
    }
    if let Some(problem) = cli.endpoints.iter().find_map(|one| endpoint_problem(one)) {
        return Err(refuse("endpoints", &problem));
    }
    match cli.token.as_deref().and_then(token_problem) {
        Some(problem) => Err(refuse("token", problem)),
        None => Ok(()),
    }
}

/// Returns the reason why `endpoint` can never be reached, if there is one.
pub fn endpoint_problem(endpoint: &str) -> Option<String> {
    if setting::has_credentials(endpoint) {
        return Some("an endpoint contains credentials; use host:port and a token".to_owned());
    }
    parse_endpoint(endpoint).err().map(|error| error.to_string())
}

/// Returns the reason why `token` cannot be sent, if there is one. It does not repeat the token.
pub fn token_problem(token: &str) -> Option<&'static str> {
    unquoted(token).contains(char::is_control).then_some(
        "the token contains a line break or another control character; it must be one line, as \
         printed by `holdfast auth login` or `holdfast auth key add`",
    )
}
