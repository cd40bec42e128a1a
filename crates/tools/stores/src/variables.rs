//! The settings of an object storage provider, from environment variables or from a credentials
//! file with `NAME=VALUE` lines.

use std::collections::BTreeMap;
use std::path::Path;

use holdfast_terminal::files;

use crate::Error;

/// Environment variables. It has no `Debug`, because they contain secrets.
#[derive(Clone, Default)]
pub struct Variables(BTreeMap<String, String>);

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Variables {
    /// Empty values count as unset, and white space around a value is dropped.
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let pairs = pairs.into_iter().map(|(name, value)| (name.into(), value.into()));
        let trimmed = pairs.map(|(name, value): (String, String)| (name, value.trim().to_owned()));
        Self(trimmed.filter(|(_, value)| !value.is_empty()).collect())
    }
}

impl Variables {
    pub(crate) fn of_environment() -> Self {
        let all = std::env::vars_os().chain(files::home().map(|home| ("HOME".into(), home.into())));
        all.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .collect()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the variables that begin with `prefix` and that the provider knows as settings.
    pub(crate) fn settings<K: std::str::FromStr>(&self, prefix: &str) -> Vec<(K, &str)> {
        let own = self.0.iter().filter(|(name, _)| name.starts_with(prefix));
        own.filter_map(|(name, value)| Some((name.to_lowercase().parse().ok()?, value.as_str())))
            .collect()
    }

    /// Reads `NAME=VALUE` lines. Of a file with sections, it reads the section `profile`. Names
    /// that lack `prefix` get it, as `region` in the files of AWS does.
    pub(crate) fn parse(text: &str, profile: &str, prefix: &str) -> Result<Self, String> {
        let mut pairs = Vec::new();
        let mut is_wanted = true;
        let mut has_profile = None;
        for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
            let line = line.trim();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                is_wanted = section.trim().trim_start_matches("profile ") == profile;
                has_profile = Some(is_wanted || has_profile == Some(true));
                continue;
            }
            let line = line.strip_prefix("export ").unwrap_or(line);
            // The line is not quoted, because it may contain a secret.
            let (name, value) =
                line.split_once('=').ok_or_else(|| format!("line {number} is not NAME=VALUE"))?;
            let name = name.trim().to_uppercase();
            let name = if name.starts_with(prefix) { name } else { format!("{prefix}{name}") };
            pairs.extend(is_wanted.then(|| (name, unquoted(value.trim()).to_owned())));
        }
        if has_profile == Some(false) {
            return Err(format!("it has no profile {profile:?}; choose one with AWS_PROFILE"));
        }
        Ok(pairs.into_iter().collect())
    }
}

/// Returns a value without its quotes, or without the comment that follows it.
fn unquoted(value: &str) -> &str {
    let quoted = |quote| value.strip_prefix(quote)?.split_once(quote).map(|(inside, _)| inside);
    let plain = || value.split_once(" #").map_or(value, |(before, _)| before);
    quoted('"').or_else(|| quoted('\'')).unwrap_or_else(plain)
}

/// Reads a small text file in UTF-8 or UTF-16. `option` is its flag, for error messages.
pub(crate) fn read_text(option: &str, path: &Path) -> Result<String, Error> {
    let bytes = files::read_settings(path, &format!("holdfast … {option} -"))
        .map_err(|error| Error(format!("{option} {path:?}: {error}")))?;
    let wide = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16_lossy(&units)
    };
    Ok(match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        // Comments may be in any encoding.
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_load_as_people_save_them() {
        for text in [
            "AWS_ACCESS_KEY_ID=i=d\nAWS_REGION=r",
            "# keys\r\nexport AWS_ACCESS_KEY_ID=\"i=d\"\r\n\r\nAWS_REGION='r' # here\r\n",
            "[a]\nregion = x\n[default]\naws_access_key_id = i=d \nregion = r\n[b]\nregion = y",
            "[profile default]\raws_access_key_id=i=d # old\rregion=r\r",
        ] {
            let read = Variables::parse(text, "default", "AWS_").unwrap();
            assert_eq!(read.get("AWS_ACCESS_KEY_ID"), Some("i=d"), "{text}");
            assert_eq!(read.get("AWS_REGION"), Some("r"), "{text}");
        }
    }

    #[test]
    fn an_error_names_the_line_but_not_its_content() {
        let error = |text| Variables::parse(text, "default", "AWS_").err().unwrap();
        assert_eq!(error("A=b\r\n\r\nsecret"), "line 3 is not NAME=VALUE");
        assert!(error("[other]\nA=b").contains("no profile \"default\""));
    }

    #[test]
    fn a_byte_order_mark_tells_the_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [&b"\xef\xbb\xbfA="[..], b"\xff\xfeA\0=\0", b"\xfe\xff\0A\0="] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read_text("--file", file.path()).unwrap(), "A=");
        }
    }
}
