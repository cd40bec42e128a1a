//! Determines the endpoints, certificates and token of a command. Options take precedence, then the
//! profile, and then the local cluster in the working directory.
//!
//! The profile is the file `holdfast/config.toml` in `$XDG_CONFIG_HOME`, or in `~/.config`. Files
//! that it names are looked for beside it.
//!
//! ```toml
//! endpoints = ["10.0.0.1:7401", "10.0.0.2:7401"]
//! ca = "ca.crt"
//! cert = "client.crt"
//! key = "client.key"
//! token = "…"
//! ```
//!
//! The certificates and token of a profile are presented only to its own cluster, so that they
//! never reach another one. The token of a cluster with TLS is never sent without TLS.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use holdfast_client::{parse_endpoint, wants_encryption};
use holdfast_model::setting::{decode, unquoted};
use holdfast_runtime::tls::Files;
use holdfast_terminal::files::{check_named, config_directory};
use serde::{Deserialize, Deserializer};

use crate::args::{Cli, Output, settings};
use crate::exit::refused;
use crate::output::{self, word};

/// The content of a profile.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Profile {
    #[serde(deserialize_with = "endpoints")]
    endpoints: Vec<String>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    /// A string. It is parsed as any value, because a type error of the parser would print it.
    token: Option<toml::Value>,
}

/// Reads endpoints from an array, or from one string as `--endpoints` takes it.
fn endpoints<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "`endpoints` must be a list such as [\"a:7401\", \"b:7401\"]")]
    enum Written {
        Text(String),
        List(Vec<String>),
    }
    let (list, is_empty) = match Written::deserialize(deserializer)? {
        Written::Text(text) => (text, false),
        Written::List(items) => (items.join(","), items.is_empty()),
    };
    let endpoints = settings::endpoints(&list);
    if endpoints.is_empty() && !is_empty {
        // Commands would silently run against another cluster.
        return Err(serde::de::Error::custom("an endpoint is empty; use host:port"));
    }
    Ok(endpoints)
}

impl Profile {
    /// Reads the profile at `path`; one that is missing is empty.
    fn read(path: &Path) -> Result<Self> {
        let wrong = |problem: String| refused(format!("{}: {problem}", path.display()));
        let text = match fs::read(path) {
            Ok(bytes) => decode(&bytes).map_err(|error| wrong(error.to_string()))?,
            // It is missing, or in the directory of another user, as after `sudo`.
            Err(_) if !path.exists() => return Ok(Self::default()),
            Err(error) => return Err(wrong(error.to_string())),
        };
        let mut profile: Self = match toml::from_str(&text) {
            Ok(profile) => profile,
            // It is there for `holdfastd --config`.
            Err(_) if is_node_config(&text) => return Ok(Self::default()),
            Err(error) => return Err(wrong(syntax_error(&text, &error))),
        };
        if let Some(mistake) = profile.mistake() {
            return Err(wrong(mistake));
        }
        let mode = fs::metadata(path).map_or(0, |file| file.permissions().mode());
        if profile.token.is_some() && mode & 0o077 != 0 {
            let place = path.display();
            let name = word(path.display());
            output::note(&format!(
                "other users can read the token in {place}; run `chmod 600 {name}`"
            ));
        }
        for file in [&mut profile.ca, &mut profile.cert, &mut profile.key].into_iter().flatten() {
            *file = path.with_file_name(&*file);
        }
        Ok(profile)
    }

    /// Returns the mistake in its values, if there is one.
    fn mistake(&self) -> Option<String> {
        let has_certificate = self.cert.is_some() || self.key.is_some();
        let is_plain = |endpoint: &String| wants_encryption(endpoint) == Some(false);
        let of_endpoints = self.endpoints.iter().find_map(|one| settings::endpoint_problem(one));
        let of_token = self.token().and_then(settings::token_problem).map(str::to_owned);
        if let Some(problem) = of_endpoints.or(of_token) {
            return Some(problem);
        }
        let mistake = match &self.token {
            Some(token) if !token.is_str() => "`token` must be a string in quotes",
            _ if self.ca.is_none() && has_certificate => "`cert` and `key` require `ca`",
            _ if self.ca.is_some() && self.endpoints.iter().any(is_plain) => {
                "cannot combine `ca` with an http:// endpoint, which does not use TLS"
            }
            token if self.endpoints.is_empty() && (self.ca.is_some() || token.is_some()) => {
                "`endpoints` is missing; the certificates and token are used only for those \
                 endpoints"
            }
            _ => return None,
        };
        Some(mistake.to_owned())
    }

    /// Returns the token, without the line end that a template may have copied from its file.
    fn token(&self) -> Option<&str> {
        self.token.as_ref()?.as_str().map(unquoted)
    }

    /// Whether all `addresses` are among its endpoints.
    fn covers(&self, addresses: &[String]) -> bool {
        let own: Vec<String> =
            self.endpoints.iter().filter_map(|own| parse_endpoint(own).ok()).collect();
        addresses.iter().all(|address| own.contains(address))
    }

    fn files(&self) -> Option<Files> {
        let ca = Some(self.ca.clone()?);
        Some(Files { ca, certificate: self.cert.clone(), key: self.key.clone(), revoked: None })
    }
}

/// Whether a text is the configuration of a node, which has one of these sections.
fn is_node_config(text: &str) -> bool {
    text.parse::<toml::Table>().is_ok_and(|table| {
        ["node", "listen"].iter().any(|name| table.get(*name).is_some_and(toml::Value::is_table))
    })
}

/// Formats a syntax error of a profile. The parser's own text would quote the line, which may
/// contain the token.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start));
    let line = before.map(|before| format!("line {}: ", before.matches('\n').count() + 1));
    line.unwrap_or_default() + error.message()
}

/// Returns the profile; one that is missing is empty.
fn own() -> Result<Profile> {
    let path = config_directory().map(|directory| directory.join("config.toml"));
    Ok(path.as_deref().map(Profile::read).transpose()?.unwrap_or_default())
}

/// Whether commands without endpoints use those of a profile.
pub fn names_endpoints() -> bool {
    own().is_ok_and(|profile| !profile.endpoints.is_empty())
}

/// Fills in the endpoints, certificates and token that `cli` lacks, and normalizes the endpoints to
/// `host:port`.
///
/// # Errors
/// An endpoint can never be reached, the profile is damaged, or two options contradict each other.
pub fn complete(cli: &mut Cli, names_endpoints: bool) -> Result<()> {
    if !names_endpoints && cli.output != Output::Json && config_directory().is_none() {
        output::note(
            "warning: no profile is read, because the home directory is unknown; set HOME, or give \
             --endpoints",
        );
    }
    let here = holdfast_local::endpoints_here;
    complete_with(
        cli,
        names_endpoints,
        own()?,
        here,
        holdfast_local::certificates::certificates_here,
    )
}

fn complete_with(
    cli: &mut Cli,
    names_endpoints: bool,
    profile: Profile,
    here: impl FnOnce() -> Vec<String>,
    local: impl FnOnce(&[String]) -> Option<Files>,
) -> Result<()> {
    if !names_endpoints {
        let is_named = !profile.endpoints.is_empty();
        let others = if is_named { profile.endpoints.clone() } else { here() };
        // Otherwise those of a local cluster elsewhere, with the usual ports, remain.
        if !others.is_empty() {
            cli.endpoints = others;
        }
    }
    let wants_tls = wants_tls(&cli.endpoints)?;
    for endpoint in &mut cli.endpoints {
        *endpoint = parse_endpoint(endpoint)?;
    }
    let mut given = given(cli);
    let is_encrypted = profile.ca.is_some();
    let local = local(&cli.endpoints);
    let is_stripped = is_encrypted && wants_tls == Some(false);
    let is_own = profile.covers(&cli.endpoints) && !is_stripped;
    // An unlisted node proves its membership with a certificate from the profile's CA.
    let is_proven =
        is_encrypted && wants_tls == Some(true) && given.ca.is_none() && local.is_none();
    let uses_profile = is_own || is_proven;
    let others = profile.files().filter(|_| uses_profile).or(local);
    if given.ca.is_none() && others.is_none() && !cli.has_certificate_flag {
        // Variables of these names may be there for another purpose.
        (given.certificate, given.key) = (None, None);
    }
    cli.tls = choose(given, wants_tls, others)?;
    for path in cli.tls.iter().flat_map(|tls| [&tls.ca, &tls.certificate, &tls.key]).flatten() {
        check_named(path).map_err(|reason| refused(format!("--ca, --cert or --key: {reason}")))?;
    }
    if uses_profile && cli.token.as_deref().unwrap_or_default().is_empty() {
        cli.token = profile.token().map(str::to_owned);
    }
    Ok(())
}

/// Returns whether `endpoints` ask for encryption; `None` if they do not say.
fn wants_tls(endpoints: &[String]) -> Result<Option<bool>> {
    let mut wanted = endpoints.iter().filter_map(|endpoint| wants_encryption(endpoint));
    let first = wanted.next();
    if wanted.any(|one| Some(one) != first) {
        return Err(refused("cannot mix https:// and http:// endpoints"));
    }
    Ok(first)
}

/// Returns the files that options and variables name. An empty name is none, so that a variable can
/// be switched off.
fn given(cli: &Cli) -> Files {
    let file =
        |name: &Option<OsString>| name.as_ref().filter(|name| !name.is_empty()).map(PathBuf::from);
    Files {
        ca: file(&cli.ca_file),
        certificate: file(&cli.certificate_file),
        key: file(&cli.key_file),
        revoked: None,
    }
}

/// Returns the files to use if connections are to be encrypted. `others` are used if none were
/// given; a certificate and its key come from one place.
fn choose(given: Files, wants_tls: Option<bool>, others: Option<Files>) -> Result<Option<Files>> {
    if wants_tls == Some(false) {
        return match given.ca {
            None => Ok(None),
            Some(_) => Err(refused(
                "cannot combine --ca or HOLDFAST_CA with an http:// endpoint, \
                 which does not use TLS",
            )),
        };
    }
    if given.ca.is_some() {
        return Ok(Some(given));
    }
    let has_own = given.certificate.is_some() || given.key.is_some();
    match others {
        Some(files) if has_own => {
            Ok(Some(Files { certificate: given.certificate, key: given.key, ..files }))
        }
        None if has_own || wants_tls.is_some() => Err(refused(
            "TLS requires --ca FILE or HOLDFAST_CA: the certificate (ca.crt) of the CA that \
             signed the node certificates",
        )),
        others => Ok(others),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    const ENDPOINTS: [&str; 2] = ["10.0.0.1:7401", "https://10.0.0.2:7401"];

    fn profile() -> Profile {
        Profile {
            endpoints: ENDPOINTS.map(str::to_owned).to_vec(),
            ca: Some("/p/ca.crt".into()),
            cert: Some("/p/client.crt".into()),
            key: Some("/p/client.key".into()),
            token: Some("secret".into()),
        }
    }

    /// Returns the command line, completed with a profile and an encrypted local cluster.
    fn completed(line: &str, profile: Profile) -> Result<Cli> {
        completed_beside(&[], line, profile)
    }

    /// Does the same in a folder with a local cluster at the addresses `here`.
    fn completed_beside(here: &[&str], line: &str, profile: Profile) -> Result<Cli> {
        let mut cli = Cli::try_parse_from(format!("holdfast get k {line}").trim().split(' '))?;
        let local = |endpoints: &[String]| {
            let is_there = endpoints.contains(&"127.0.0.1:7401".to_owned());
            is_there.then(|| Files { ca: Some("local".into()), ..Files::default() })
        };
        cli.has_certificate_flag = line.contains("--cert");
        let here = || here.iter().map(|&address| address.to_owned()).collect();
        complete_with(&mut cli, line.contains("--endpoints"), profile, here, local)?;
        Ok(cli)
    }

    fn ca(cli: &Cli) -> Option<&str> {
        cli.tls.as_ref()?.ca.as_ref()?.to_str()
    }

    #[test]
    fn a_profile_saves_all_options() {
        let cli = completed("", profile()).unwrap();
        assert_eq!(cli.endpoints, ["10.0.0.1:7401", "10.0.0.2:7401"]);
        assert_eq!((ca(&cli), cli.token.as_deref()), (Some("/p/ca.crt"), Some("secret")));
        let key = cli.tls.and_then(|files| files.key);
        assert_eq!(key, Some("/p/client.key".into()));
        let empty = completed("--token= --ca= --cert= --key=", profile()).unwrap();
        assert_eq!((ca(&empty), empty.token.as_deref()), (Some("/p/ca.crt"), Some("secret")));
        let other = completed("--token mine --cert a --key b", profile()).unwrap();
        assert_eq!((ca(&other), other.token.as_deref()), (Some("/p/ca.crt"), Some("mine")));
        assert_eq!(other.tls.unwrap().certificate, Some("a".into()));
    }

    #[test]
    fn the_cluster_of_the_folder_is_used_if_neither_an_option_nor_the_profile_names_one() {
        let here = ["127.0.0.1:7501"];
        let endpoints = |line, profile| completed_beside(&here, line, profile).unwrap().endpoints;
        assert_eq!(endpoints("", Profile::default()), ["127.0.0.1:7501"]);
        let named = endpoints("--endpoints 127.0.0.1:7401", Profile::default());
        assert_eq!(named, ["127.0.0.1:7401"]);
        assert_eq!(endpoints("", profile()), ["10.0.0.1:7401", "10.0.0.2:7401"]);
        assert_eq!(completed("", Profile::default()).unwrap().endpoints.len(), 3);
    }

    #[test]
    fn the_secrets_of_a_profile_reach_no_other_cluster() {
        for endpoint in ["10.0.0.3:7401", "http://10.0.0.3:7401"] {
            let cli = completed(&format!("--endpoints {endpoint}"), profile()).unwrap();
            assert_eq!((cli.tls, cli.token), (None, None), "{endpoint}");
        }
        let cli = completed("--endpoints https://10.0.0.3:7401 --ca other", profile()).unwrap();
        assert_eq!((ca(&cli), cli.token.as_deref()), (Some("other"), None));
        assert_eq!(cli.tls.unwrap().certificate, None);
        // Another node of the same cluster has a certificate of the same authority.
        let cli = completed("--endpoints https://10.0.0.3:7401", profile()).unwrap();
        assert_eq!((ca(&cli), cli.token.as_deref()), (Some("/p/ca.crt"), Some("secret")));
        // Its own node would get the token in the clear.
        let cli = completed("--endpoints http://10.0.0.1:7401", profile()).unwrap();
        assert_eq!((cli.tls, cli.token), (None, None));
        let plain = Profile { ca: None, cert: None, key: None, ..profile() };
        for profile in [profile(), plain] {
            let cli = completed("--endpoints https://127.0.0.1:7401", profile).unwrap();
            assert_eq!((ca(&cli), cli.token.as_deref()), (Some("local"), None));
        }
    }

    #[test]
    fn an_encrypted_local_cluster_needs_no_options_and_a_plain_one_has_none() {
        assert_eq!(ca(&completed("", Profile::default()).unwrap()), Some("local"));
        let at = |endpoint| completed(&format!("--endpoints {endpoint}"), Profile::default());
        assert_eq!(at("127.0.0.1:7501").unwrap().tls, None);
        assert_eq!(at("http://127.0.0.1:7401").unwrap().tls, None);
        assert_eq!(ca(&at("127.0.0.1:7401").unwrap()), Some("local"));
    }

    #[test]
    fn contradictions_are_refused_with_their_remedy() {
        for (line, words) in [
            ("--endpoints http://a:1 --ca f", "http://"),
            ("--endpoints http://a:1,https://b:1", "https://"),
            ("--endpoints https://a:1", "--ca FILE"),
            ("--endpoints a:1 --cert f --key g", "--ca FILE"),
        ] {
            let refusal = completed(line, Profile::default()).unwrap_err().to_string();
            assert!(refusal.contains(words), "{line}: {refusal}");
        }
    }

    #[test]
    fn a_profile_names_files_beside_it_and_its_mistakes_are_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("holdfast/config.toml");
        assert!(Profile::read(&path).unwrap().endpoints.is_empty(), "it is missing");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            Profile::read(&path)
        };
        let good = read("endpoints = [\"a:1\"]\nca = \"ca.crt\"\nkey = \"/k\"").unwrap();
        assert_eq!(good.ca, Some(path.with_file_name("ca.crt")));
        assert_eq!(good.key, Some("/k".into()));
        for (text, words) in [
            ("\ncas = 1", "line 2: unknown field `cas`"),
            ("token = \"secret\"", "`endpoints` is missing"),
            ("token = \"secret", "line 1: "),
            ("token = secret", "line 1: "),
            ("token = 5ec7e7", "line 1: "),
            ("endpoints = [\"a:1\"]\ntoken = 123454321", "quotes"),
            ("endpoints = [\"a\"]", "has no port"),
            ("endpoints = [\"\"]", "is empty"),
            ("endpoints = 7401", "must be a list such as"),
            ("endpoints = \"http://anna:secret@a:1\"", "credentials"),
            ("endpoints = \"a:1\"\ntoken = \"secret\\nsecret\"", "one line"),
            ("endpoints = [\"a:1\"]\ncert = \"c\"\nkey = \"k\"", "require `ca`"),
            ("endpoints = [\"http://a:1\"]\nca = \"ca.crt\"", "http://"),
        ] {
            let problem = read(text).err().unwrap().to_string();
            assert!(problem.contains(words) && problem.contains("config.toml"), "{problem}");
            let secrets = ["secret", "5ec7e7", "123454321"];
            assert!(!secrets.iter().any(|secret| problem.contains(secret)), "{problem}");
        }
    }

    #[test]
    fn a_profile_is_the_same_however_it_was_written_and_saved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        let text = "\u{feff}endpoints = \"a:1, b:1\"\r\ntoken = \"\"\"\r\nsecret\r\n\"\"\"\r\n";
        for bytes in
            [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()]
        {
            fs::write(&path, bytes).unwrap();
            let cli = completed("", Profile::read(&path).unwrap()).unwrap();
            assert_eq!(cli.endpoints, ["a:1", "b:1"]);
            assert_eq!(cli.token.as_deref(), Some("secret"));
        }
    }

    #[test]
    fn the_configuration_of_a_node_is_no_profile() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        for text in ["[node]\ndata_dir = \"/data\"\n", "[log]\n\n[listen]\ninsecure = true\n"] {
            fs::write(&path, text).unwrap();
            assert!(Profile::read(&path).unwrap().endpoints.is_empty(), "{text}");
        }
        fs::write(&path, "[node]\nendpoints = [").unwrap();
        assert!(Profile::read(&path).is_err());
    }

    #[test]
    fn a_home_that_is_no_folder_has_no_profile() {
        let home = tempfile::NamedTempFile::new().unwrap();
        // Users of services have such a home.
        let path = home.path().join(".config/holdfast/config.toml");
        assert!(Profile::read(&path).unwrap().endpoints.is_empty());
    }
}
