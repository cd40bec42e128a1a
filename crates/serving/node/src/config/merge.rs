//! Merges the configuration file, the environment and the flags key by key.
//!
//! Each value keeps its *origin* (file and line, variable or flag), so that an error can name it.

use std::collections::BTreeMap;

use holdfast_model::setting::unquoted;
use serde::Deserialize;
use toml::{Table, Value};

use super::file::{self, FileEntry};
use super::keys::KnownKeys;
use super::value::{RawValue, ValueKind};
use super::{Config, ConfigError, MachineResources};

/// Prefix of environment variables that are configuration; the section follows, then `__`.
const ENVIRONMENT_PREFIX: &str = "HOLDFAST_";

/// The sources of values; later ones win.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// Name and text of the file, if there is one.
    pub file: Option<(String, String)>,
    /// The process environment; only `HOLDFAST_SECTION__KEY` is read.
    pub environment: Vec<(String, String)>,
    /// Flags that stand for one key, such as `--data-dir`: the flag, and `section.key=value`.
    pub flags: Vec<(&'static str, String)>,
    /// `section.key=value`, as given to `--set`.
    pub sets: Vec<String>,
    /// Sections that belong to crates which depend on this one, each a table of every key with its
    /// default. The values given for them end up in [`Config::others`]; the crates that own them
    /// check them.
    pub others: Table,
    /// The resources to which default sizes are scaled.
    pub machine: MachineResources,
}

impl Sources {
    /// Returns the error for a `problem` that another crate has found with the value of the dotted
    /// `key`. It includes the source of the value and the value as it was written.
    pub fn refuse(&self, key: &str, problem: &str) -> ConfigError {
        match MergedSettings::of(self) {
            Ok(merged) => merged.locate(ConfigError::invalid(key, problem)),
            Err(error) => error,
        }
    }

    /// Returns a sentence for each setting that is valid, but probably not what was meant.
    pub fn warnings(&self) -> Vec<String> {
        let keys = KnownKeys::new(&self.others);
        let ignored = self.environment.iter().filter_map(|(name, _)| {
            let meant = keys.names().map(variable).find(|v| v.replace("__", "_") == *name)?;
            Some(format!("{name} is ignored; write {meant}, with two underscores"))
        });
        let merged = MergedSettings::of(self).unwrap_or_default();
        let quoted = merged.0.iter().filter_map(|(key, setting)| {
            let RawValue::Text(text) = &setting.written else { return None };
            let text = text.trim();
            let is_quoted = text.starts_with('\'') && text.ends_with('\'');
            // A `Literal` setting keeps its single quotes, since the location of data depends on
            // it.
            (setting.kind == ValueKind::Literal && is_quoted).then(|| {
                format!(
                    "{}: the single quotes are part of `{key}`, which is {text:?}",
                    setting.origin
                )
            })
        });
        ignored.chain(quoted).collect()
    }
}

/// The value that a source sets for a key.
#[derive(Debug)]
struct Setting {
    /// The variable, the flag, or the file with the line.
    origin: String,
    kind: ValueKind,
    written: RawValue,
}

impl Setting {
    fn refuse(&self, key: &str, problem: String) -> ConfigError {
        let origin = self.origin.clone();
        ConfigError::Value { origin, key: key.to_owned(), value: self.written.shown(), problem }
    }
}

/// The last value of each key that is given, by dotted key. Values that are overridden are never
/// converted, so they need not be valid.
#[derive(Debug, Default)]
pub(super) struct MergedSettings(BTreeMap<String, Setting>);

impl MergedSettings {
    /// Merges `sources`.
    ///
    /// # Errors
    /// A key is unknown, or a source is malformed.
    pub(super) fn of(sources: &Sources) -> Result<Self, ConfigError> {
        let keys = KnownKeys::new(&sources.others);
        let mut merged = Self::default();
        if let Some((name, text)) = &sources.file {
            for FileEntry { origin, key, written } in file::entries(name, text, &keys)? {
                merged.put(&keys, &origin, key, written)?;
            }
        }
        for (name, text) in &sources.environment {
            let Some(key) = environment_key(name) else { continue };
            // Ignores an empty variable unless its key may be empty, and an unknown one that
            // Kubernetes has set for a service.
            let is_ignored = match keys.default_of(name, &key) {
                Ok(default) => unquoted(text).is_empty() && !can_be_emptied(&key, default),
                Err(_) => is_service_variable(name, text),
            };
            if !is_ignored {
                merged.put(&keys, name, key, RawValue::Text(text.clone()))?;
            }
        }
        let flags = sources.flags.iter().map(|(flag, set)| (*flag, set));
        for (flag, set) in flags.chain(sources.sets.iter().map(|set| ("--set", set))) {
            let (key, text) = unquoted_pair(set).ok_or_else(|| ConfigError::Syntax {
                origin: format!(
                    "{flag} {}",
                    RawValue::Text(set.clone()).shown().unwrap_or_default()
                ),
                problem: "expected section.key=value, such as node.zone=rack-1".to_owned(),
            })?;
            merged.put(&keys, flag, key.trim().to_owned(), RawValue::Text(text.to_owned()))?;
        }
        Ok(merged)
    }

    fn put(
        &mut self,
        keys: &KnownKeys,
        origin: &str,
        key: String,
        written: RawValue,
    ) -> Result<(), ConfigError> {
        let kind = ValueKind::of(&key, keys.default_of(origin, &key)?);
        self.0.insert(key, Setting { origin: origin.to_owned(), kind, written });
        Ok(())
    }

    /// Returns the configuration, and a table of the values that the user set in this crate's
    /// sections. `others` has the defaults of the sections of other crates.
    ///
    /// # Errors
    /// A value does not have the type of its key.
    pub(super) fn parse(&self, others: &Table) -> Result<(Config, Table), ConfigError> {
        let mut others = others.clone();
        let mut own = Table::new();
        for (path, setting) in &self.0 {
            let value =
                setting.kind.convert(&setting.written).map_err(|p| setting.refuse(path, p))?;
            let (section, key) = path.split_once('.').unwrap_or_default();
            let sections = if others.contains_key(section) { &mut others } else { &mut own };
            if let Value::Table(keys) = sections.entry(section).or_insert(Table::new().into()) {
                keys.insert(key.to_owned(), value);
            }
        }
        let config = Config::deserialize(Value::Table(own.clone()));
        let config = config.map_err(|error| self.locate(wrong_type(&error.to_string())))?;
        Ok((Config { others, ..config }, own))
    }

    /// Rejects an `https://` address for a port without TLS: the operator expects encryption, and
    /// would not get it.
    pub(super) fn check_schemes(&self, config: &Config) -> Result<(), ConfigError> {
        for (key, setting) in &self.0 {
            let text = setting.written.shown().unwrap_or_default().to_ascii_lowercase();
            let is_peer_port = key.ends_with(".peer") || setting.kind == ValueKind::Seeds;
            if setting.kind.is_address()
                && text.contains("https://")
                && !config.has_tls(is_peer_port)
            {
                let problem = "https:// requires TLS; set tls.dir, or write host:port";
                return Err(setting.refuse(key, problem.to_owned()));
            }
        }
        Ok(())
    }

    /// Adds the source and the written value to an error about a key that was given.
    pub(super) fn locate(&self, error: ConfigError) -> ConfigError {
        let ConfigError::Invalid { key, problem } = &error else { return error };
        // The parser also names the entry of a table, as in `audit.keyspaces.orders`.
        let dotted = key.split('.').take(2).collect::<Vec<_>>().join(".");
        let Some(setting) = self.0.get(&dotted) else { return error };
        let unit = setting.kind.unit().map(|unit| format!(" ({unit})")).unwrap_or_default();
        setting.refuse(key, format!("{problem}{unit}"))
    }
}

/// Converts an error of the TOML deserializer. The deserializer exposes the key only in the last
/// line of its message: "in `section.key`".
fn wrong_type(text: &str) -> ConfigError {
    let text = text.trim_end();
    let (problem, key) = text.rsplit_once("\nin `").unwrap_or((text, ""));
    let problem = problem.replace('\n', " ").replace("unknown variant", "unknown choice");
    ConfigError::invalid(key.trim_end_matches('`'), problem)
}

/// Splits `key=value`. The whole may be in quotes, if the arguments did not pass through a shell.
fn unquoted_pair(set: &str) -> Option<(&str, &str)> {
    let is_quoted = set.trim_start().starts_with(['"', '\'']);
    let pair = if is_quoted { unquoted(set) } else { set };
    pair.split_once('=')
}

/// `HOLDFAST_RAFT__HEARTBEAT_MS` is `raft.heartbeat_ms`; a name without `__` is not configuration.
fn environment_key(name: &str) -> Option<String> {
    let (section, key) = name.strip_prefix(ENVIRONMENT_PREFIX)?.split_once("__")?;
    Some(format!("{section}.{key}").to_lowercase())
}

/// Returns the variable that sets the dotted `key`.
fn variable(key: &str) -> String {
    format!("{ENVIRONMENT_PREFIX}{}", key.replace('.', "__").to_uppercase())
}

/// Whether an empty variable sets `key` to the empty string; otherwise it counts as unset. An empty
/// data directory is refused, because the default would silently be another directory.
fn can_be_emptied(key: &str, default: &Value) -> bool {
    default.as_str() == Some("") || matches!(key, "listen.http" | "node.data_dir")
}

/// Whether Kubernetes has set this variable for a service. Its name has two underscores in a row if
/// the name of the service has two dashes.
fn is_service_variable(name: &str, text: &str) -> bool {
    let is_port = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT") && text.contains("://")
        || name.split("_PORT_").skip(1).any(is_port)
}
