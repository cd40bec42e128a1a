//! Reads the TOML configuration file. Each key keeps its line number and its value as written, so
//! that an error can quote both.

use holdfast_model::setting::items;
use toml::de::DeTable;
use toml::{Table, Value};

use super::ConfigError;
use super::keys::KnownKeys;
use super::value::{RawValue, is_secret};

/// A key that the file sets.
pub(super) struct FileEntry {
    /// The file name and line number, for error messages.
    pub(super) origin: String,
    /// The key as `section.key`. It may be unknown.
    pub(super) key: String,
    pub(super) written: RawValue,
}

/// Returns the entries of the file `name`, whose content is `text`.
///
/// # Errors
/// The text is not TOML, or has something other than the sections of `keys` at its top level.
pub(super) fn entries(
    name: &str,
    text: &str,
    keys: &KnownKeys,
) -> Result<Vec<FileEntry>, ConfigError> {
    let to_error = |error: toml::de::Error| syntax(name, text, &error, keys);
    let values: Table = text.parse().map_err(to_error)?;
    let spans = DeTable::parse(text).map_err(to_error)?;
    let mut entries = Vec::new();
    for (section, content) in spans.get_ref() {
        let header = origin(name, text, section.span().start);
        let section: &str = section.get_ref();
        let is_known = keys.names().any(|key| key.split('.').next() == Some(section));
        let table = content.get_ref().as_table().filter(|table| is_known || !table.is_empty());
        for (key, spanned) in table.ok_or_else(|| keys.unknown(&header, section))? {
            let origin = origin(name, text, key.span().start);
            let key: &str = key.get_ref();
            let written = match values.get(section).and_then(|values| values.get(key)) {
                Some(value @ (Value::String(_) | Value::Array(_) | Value::Table(_))) => {
                    RawValue::Toml(value.clone())
                }
                // As a number, the zone `1.10` would become `1.1`.
                _ => RawValue::Text(text.get(spanned.span()).unwrap_or_default().to_owned()),
            };
            entries.push(FileEntry { origin, key: format!("{section}.{key}"), written });
        }
    }
    Ok(entries)
}

/// Returns the number of the line of `text` that contains the byte at `offset`, counted from 0.
fn line_index(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

fn origin(name: &str, text: &str, offset: usize) -> String {
    format!("{name}, line {}", line_index(text, offset) + 1)
}

/// Describes a syntax error. Its line is repeated only if it is a section header or sets a known
/// key, because the wrong file may have been given, with a token or a private key in it.
fn syntax(name: &str, text: &str, error: &toml::de::Error, keys: &KnownKeys) -> ConfigError {
    let message = error.message().trim_end();
    let Some(offset) = error.span().map(|span| span.start) else {
        return ConfigError::Syntax { origin: name.to_owned(), problem: message.to_owned() };
    };
    let whole_line = text.lines().nth(line_index(text, offset)).unwrap_or_default();
    let line = whole_line.trim();
    let (key, value) = line.split_once(['=', ':']).unwrap_or((line, ""));
    let key = key.trim();
    let is_known = keys.names().any(|known| known == key || known.rsplit('.').next() == Some(key));
    let is_shown = (is_known || line.starts_with('[')) && !is_secret(line);
    let example = corrected(value).map(|value| format!("{key} = {value}"));
    let problem = match example.filter(|_| is_known && !is_toml(line)) {
        // Both come from copying an example out of a web page.
        _ if line.starts_with("```") => "this line is a Markdown code fence; delete it".to_owned(),
        _ if whole_line.contains('\u{a0}') => {
            format!("invalid TOML: {message}; replace the no-break spaces (U+00A0) with spaces")
        }
        _ if !is_shown || line.contains(|c: char| c.is_control() && c != '\t') => {
            format!("invalid TOML: {message}")
        }
        Some(example) => format!("`{line}` is not valid TOML; write `{example}`"),
        None => format!("invalid TOML in `{line}`: {message}"),
    };
    ConfigError::Syntax { origin: origin(name, text, offset), problem }
}

/// Returns the TOML for a value that lacks its quotes or has the wrong ones.
fn corrected(value: &str) -> Option<Value> {
    let value = value.split(" #").next()?.replace(['“', '”', '‘', '’'], "\"");
    let value = value.trim().trim_matches(['"', '\'']);
    match (value.starts_with('['), value.ends_with(']')) {
        _ if value.is_empty() || value.contains('{') => None,
        (true, true) => Some(items(value).collect::<Vec<_>>().into()),
        (true, false) => None,
        (false, _) => Some(value.into()),
    }
}

fn is_toml(line: &str) -> bool {
    line.parse::<Table>().is_ok()
}
