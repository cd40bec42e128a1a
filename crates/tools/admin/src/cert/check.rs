//! `holdfast cert check`: validates each certificate, key and revocation list in a directory, and
//! reports each problem with the command that fixes it.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use holdfast_runtime::tls::{
    Certificate, CertificateRequirements, Files, Keyring, Unsupported, check_lists, date,
};
use holdfast_terminal::exit::{Exit, refused};
use holdfast_terminal::output::{self, Output, Table, word};
use rustls_pki_types::CertificateDer;
use serde_json::json;

use crate::cert::authority::{Authority, CA, CA_KEY, DAY_S, LOCAL_NAMES, now_s};
use crate::cert::files::{self, ParsedCertificate, cause};

/// A certificate should be replaced when less than this, or less than a third of its lifetime, is
/// left.
const LEFT_S_MIN: u64 = 30 * DAY_S;

/// The result of checking a file, or one of the CA certificates in it.
struct Finding {
    path: PathBuf,
    kind: &'static str,
    /// The user and the host names of the certificate.
    names: String,
    until: String,
    /// The problem and its remedy.
    problem: Option<String>,
}

impl Finding {
    fn new(path: &Path, kind: &'static str, problem: Option<String>) -> Self {
        let none = || "-".to_owned();
        Self { path: path.to_owned(), kind, names: none(), until: none(), problem }
    }

    fn of(path: &Path, kind: &'static str, own: &Certificate, problem: Option<String>) -> Self {
        let names = [&own.user].into_iter().chain(&own.names).map(String::as_str);
        let names = names.collect::<Vec<_>>().join(" ");
        Self { names, until: date(own.not_after_s), ..Self::new(path, kind, problem) }
    }
}

/// Runs `holdfast cert check`. It exits with code 1 if a file has a problem.
///
/// # Errors
/// `dir` cannot be read, or contains no certificates or keys.
pub fn run(form: Output, dir: &Path) -> Result<Exit> {
    if dir.is_file() {
        return Err(refused(format!(
            "{} is a file; pass the directory that contains it",
            dir.display()
        )));
    }
    let remedy = format!("run `holdfast cert ca --dir {}` to create a CA", word(dir.display()));
    let paths = paths(dir).map_err(|problem| refused(format!("{problem}; {remedy}")))?;
    let folder = Checker { dir, now_s: now_s() };
    let found: Vec<Finding> = paths.iter().flat_map(|path| folder.check(path)).collect();
    if found.is_empty() {
        return Err(refused(format!("{} contains no certificates; {remedy}", dir.display())));
    }
    if form == Output::Json {
        let document = |one: &Finding| {
            json!({
                "file": one.path.display().to_string(), "kind": one.kind, "names": one.names,
                "until": one.until, "problem": one.problem,
            })
        };
        output::line(&found.iter().map(document).collect::<serde_json::Value>().to_string())?;
    } else {
        let mut table = Table::new(["file", "kind", "names", "valid until", "state"]);
        for one in &found {
            let state = if one.problem.is_none() { "ok" } else { "see below" };
            let cells = [one.kind, &one.names, &one.until, state].map(str::to_owned);
            table.row([one.path.display().to_string()].into_iter().chain(cells).collect());
        }
        output::emit(table.render().as_bytes())?;
        for one in &found {
            if let Some(problem) = &one.problem {
                output::note(&format!("{} {problem}", one.path.display()));
            }
        }
    }
    Ok(if found.iter().all(|one| one.problem.is_none()) { Exit::Done } else { Exit::No })
}

/// Returns the certificates and keys in `dir` and in the directories of nodes and users there.
fn paths(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = |folder: &Path| {
        let entries: io::Result<Vec<PathBuf>> = fs::read_dir(folder)
            .and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect());
        let problem = |error| format!("{} cannot be read: {}", folder.display(), cause(&error));
        let mut entries = entries.map_err(problem)?;
        entries.sort();
        Ok::<_, String>(entries)
    };
    let mut paths = Vec::new();
    for path in entries(dir)? {
        if path.is_dir() { paths.extend(entries(&path)?) } else { paths.push(path) }
    }
    let is_kind = |path: &Path| has_extension(path, &["crt", "key", "pem", "crl"]);
    paths.retain(|path| path.is_file() && is_kind(path));
    Ok(paths)
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|end| extensions.iter().any(|one| end == *one))
}

fn encoded(certificates: &[ParsedCertificate]) -> Vec<CertificateDer<'static>> {
    certificates.iter().map(|(_, der)| der.clone()).collect()
}

/// Checks the files of the directory `dir` as of the time `now_s`.
struct Checker<'a> {
    dir: &'a Path,
    now_s: u64,
}

impl Checker<'_> {
    fn check(&self, path: &Path) -> Vec<Finding> {
        if has_extension(path, &["pem", "crl"]) {
            return self.check_foreign_file(path).into_iter().collect();
        }
        if has_extension(path, &["key"]) {
            return vec![Finding::new(path, "key", self.key_problem(path))];
        }
        let is_trust = path.file_name().is_some_and(|name| name == CA);
        match files::read(path) {
            Ok(certificates) if is_trust => self.check_trust_bundle(path, &certificates),
            Ok(certificates) => {
                let own = certificates.first().map(|(own, _)| {
                    let kind = if own.is_node() { "node" } else { "client" };
                    Finding::of(path, kind, own, self.problem(path, own, &certificates))
                });
                own.into_iter().collect()
            }
            Err(problem) => {
                let problem = files::with_remedy(&problem, &self.remedy_by_name(path));
                vec![Finding::new(path, "certificate", Some(problem))]
            }
        }
    }

    /// Checks a file that another tool has named, such as `server.pem`. Its key and its CA are not
    /// known, so only its type and its validity period are checked.
    fn check_foreign_file(&self, path: &Path) -> Option<Finding> {
        let Ok(certificates) = files::read(path) else {
            let text = files::text(path).ok()?;
            let is_list =
                has_extension(path, &["crl"]) || text.windows(8).any(|at| at == b"X509 CRL");
            return is_list
                .then(|| Finding::new(path, "revocation list", check_lists(&text).err()));
        };
        let (own, der) = certificates.first()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let (kind, unsupported) = if parsed.subject().as_raw() == parsed.issuer().as_raw() {
            ("authority", Unsupported::of_ca(der))
        } else {
            ("certificate", Unsupported::of(&encoded(&certificates), &[]))
        };
        let remedy = "reissue it with the tool that created it, or with `holdfast cert`";
        let problem = unsupported.map(|unsupported| format!("{unsupported}; {remedy}"));
        Some(Finding::of(path, kind, own, problem.or_else(|| self.validity_problem(own, remedy))))
    }

    /// Checks the trusted CAs in a `ca.crt`: the top-level one, or the copy of a node or user.
    fn check_trust_bundle(&self, path: &Path, trusted: &[ParsedCertificate]) -> Vec<Finding> {
        let here = self.dir.join(CA);
        let remedy = if path == here {
            self.remedy(["ca", "--keep-old"])
        } else {
            self.remedy_by_name(path)
        };
        let is_replaced = trusted.iter().any(|(_, der)| Unsupported::of_ca(der).is_none());
        let unsupported_remedy = match is_replaced {
            true => "remove this CA from the file".to_owned(),
            false if path == here => self.remedy(["ca"]),
            false => format!("replace the top-level {CA} if it has the same CA, then {remedy}"),
        };
        let here = files::read(&here).unwrap_or_default();
        let is_lacking = here.iter().any(|(_, der)| trusted.iter().all(|(_, one)| one != der));
        let mut lack = is_lacking.then(|| {
            format!("is missing a CA certificate that the top-level {CA} contains; {remedy}")
        });
        let check = |(one, der): &ParsedCertificate| {
            let is_old = trusted.iter().any(|(other, _)| other.not_after_s > one.not_after_s);
            let remedy = if is_old {
                "remove this CA from the file, which also has a newer one"
            } else {
                &remedy
            };
            let unsupported = Unsupported::of_ca(der)
                .map(|unsupported| format!("{unsupported}; {unsupported_remedy}"));
            let problem =
                unsupported.or_else(|| self.validity_problem(one, remedy)).or_else(|| lack.take());
            Finding::of(path, "authority", one, problem)
        };
        trusted.iter().map(check).collect()
    }

    /// Returns the problem of the certificate of a node or a user.
    fn problem(
        &self,
        path: &Path,
        own: &Certificate,
        chain: &[ParsedCertificate],
    ) -> Option<String> {
        let names = own.names.iter().map(String::as_str);
        let mut given: Vec<&str> = names.filter(|name| !LOCAL_NAMES.contains(name)).collect();
        if given.is_empty() {
            given.push("localhost");
        }
        let remedy = match own.is_node() {
            true => self.remedy(["node", &own.user].into_iter().chain(given)),
            // An X.509 version 1 certificate has no names, so the file name shows its purpose.
            false if own.names.is_empty() && path.ends_with("node.crt") => {
                self.remedy_by_name(path)
            }
            false => self.remedy(["client", &own.user]),
        };
        if let Some(problem) = self.validity_problem(own, &remedy) {
            return Some(problem);
        }
        let authorities = [self.dir.join(CA), path.with_file_name(CA)];
        let ca = authorities.into_iter().find(|ca| ca.is_file());
        let trusted = ca.as_deref().and_then(|ca| files::read(ca).ok()).unwrap_or_default();
        let certificate = Some(path.to_owned());
        let key = Some(path.with_extension("key"));
        let files = Files { ca, certificate, key, revoked: None };
        // Load the files exactly as a node or client does.
        let problem = match Keyring::load(files, CertificateRequirements::default()) {
            Err(problem) => format!("cannot be used: {problem}"),
            Ok(keyring) => keyring.verify_as_client().err()?.to_string(),
        };
        Some(match Unsupported::of(&encoded(chain), &encoded(&trusted)) {
            Some(unsupported) if unsupported.is_of_ca => {
                format!("{unsupported}; replace that CA, then {remedy}")
            }
            Some(unsupported) => format!("{unsupported}; {remedy}"),
            None => files::with_remedy(&problem, &remedy),
        })
    }

    fn validity_problem(&self, own: &Certificate, remedy: &str) -> Option<String> {
        let begin_s = own.not_before_s;
        let end_s = own.not_after_s;
        if self.now_s < begin_s {
            return Some(format!("is not valid before {}; check the system clocks", date(begin_s)));
        }
        let tense = match end_s.saturating_sub(self.now_s) {
            0 => "expired",
            left_s if left_s < LEFT_S_MIN.min((end_s - begin_s) / 3) => "expires",
            _ => return None,
        };
        Some(format!("{tense} at {}; {remedy}", date(end_s)))
    }

    fn key_problem(&self, path: &Path) -> Option<String> {
        if path == self.dir.join(CA_KEY) {
            if let Err(error) = Authority::open(self.dir) {
                return Some(format!("cannot sign certificates: {error:#}"));
            }
        } else if !path.with_extension("crt").is_file() {
            return Some(
                "has no matching certificate file; delete the key, or create both again".to_owned(),
            );
        }
        let mode = fs::metadata(path).ok()?.permissions().mode();
        let path = word(path.display());
        (mode & 0o077 != 0).then(|| format!("is readable by other users; run `chmod 600 {path}`"))
    }

    /// Returns the advice to run `holdfast cert` with the arguments `what`, to replace a file.
    fn remedy<'a>(&self, what: impl IntoIterator<Item = &'a str>) -> String {
        let what = what.into_iter().map(word).collect::<Vec<_>>().join(" ");
        if self.dir.join(CA_KEY).exists() {
            format!("run `holdfast cert {what} --dir {} --force`", word(self.dir.display()))
        } else {
            format!("run `holdfast cert {what} --force` where {CA_KEY} is kept")
        }
    }

    /// Returns the advice for recreating the file `path`, based only on its name.
    fn remedy_by_name(&self, path: &Path) -> String {
        let here = self.dir.join(CA);
        let other = self.dir.join("NAME").join(CA);
        match path.file_name().and_then(OsStr::to_str) {
            Some(CA) if path == here => {
                format!(
                    "run `cp {} {}` to restore it from the directory of a node or user",
                    word(other.display()),
                    word(here.display())
                )
            }
            Some(CA) => format!("run `cp {} {}`", word(here.display()), word(path.display())),
            Some("node.crt") => {
                "run `holdfast cert node NAME ADDRESS… --force` to replace it".to_owned()
            }
            _ => "run `holdfast cert client USER --force` to replace it".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::authority::create_ca;

    #[test]
    fn an_authority_that_ends_is_replaced_unless_another_one_lasts_longer() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CA);
        let folder = Checker { dir: dir.path(), now_s: now_s() + 9 * DAY_S };
        let [old, new] = [10, 1_000].map(|days| create_ca(days).unwrap().certificate);
        for (content, problems) in
            [(old.clone(), vec!["cert ca --keep-old"]), (new + &old, vec!["", "remove this CA"])]
        {
            fs::write(&path, content).unwrap();
            let found = folder.check(&path);
            assert_eq!(found.len(), problems.len());
            for (found, words) in found.into_iter().zip(problems) {
                assert_eq!(found.problem.is_none(), words.is_empty());
                assert!(found.problem.unwrap_or_default().contains(words), "{words}");
            }
        }
    }

    #[test]
    fn a_certificate_is_to_be_replaced_in_its_last_month_or_third() {
        let folder = |now_s| Checker { dir: Path::new("certs"), now_s };
        let of_days = |days: u64| Certificate {
            not_before_s: DAY_S,
            not_after_s: (1 + days) * DAY_S,
            ..Certificate::default()
        };
        let told =
            |days, after: u64| folder((1 + after) * DAY_S).validity_problem(&of_days(days), "do");
        assert_eq!((told(365, 0), told(365, 335), told(9, 6)), (None, None, None));
        for (days, after, words) in
            [(365, 336, "expires at"), (9, 7, "expires at"), (365, 365, "expired at")]
        {
            let problem = told(days, after).unwrap();
            assert!(problem.starts_with(words) && problem.ends_with("; do"), "{problem}");
        }
        let early = folder(0).validity_problem(&of_days(365), "do").unwrap();
        assert!(early.contains("check the system clocks"), "{early}");
    }
}
