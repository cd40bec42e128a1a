//! Reads and writes the PEM files of certificates and keys. Each file is written under a temporary
//! name and then renamed, so that a running node never reads a partial file.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_runtime::tls::pem::sections;
use holdfast_runtime::tls::{Certificate, formats};
use holdfast_terminal::exit::refused;
use holdfast_terminal::output::word;
use rcgen::KeyPair;
use rustix::fs::{Access, CWD, RenameFlags, access, renameat_with};
use rustix::io::Errno;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::cert::pkcs8;

/// Largest file that is read.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
/// Bytes that encode to one Base64 line of 64 characters.
const LINE_BYTES: usize = 48;
/// Permissions of keys: only their owner reads them.
const SECRET_MODE: u32 = 0o600;
/// Permissions of certificates, which hold no secret.
const PUBLIC_MODE: u32 = 0o644;
/// Byte order marks of UTF-8 and UTF-16. PEM parsers miss a certificate that follows one.
const BYTE_ORDER_MARKS: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
/// A word that occurs in every password-protected PEM key, and in no other.
const ENCRYPTED_MARKER: &[u8] = b"ENCRYPTED";
/// Advice for users who lack the CA key.
pub const ELSEWHERE: &str =
    "the CA key is needed to sign certificates, so copy it from where it is kept";

/// A parsed certificate with its DER encoding.
pub type ParsedCertificate = (Certificate, CertificateDer<'static>);

/// Reads the certificates in `path`. In a chain, the first is the leaf, and the others lead to the
/// CA.
///
/// # Errors
/// A message to follow the file name: why the file cannot be read, or what is corrupt.
pub fn read(path: &Path) -> Result<Vec<ParsedCertificate>, String> {
    certificates_in(path, &text(path)?)
}

/// Does the same as [`read`] with the content of the file.
pub fn certificates_in(path: &Path, text: &[u8]) -> Result<Vec<ParsedCertificate>, String> {
    let mut certificates = Vec::new();
    for der in sections::<CertificateDer<'static>>(text, "CERTIFICATE")? {
        let facts = Certificate::read(&der).ok_or("contains a corrupt certificate")?;
        certificates.push((facts, der));
    }
    if certificates.is_empty() {
        let other = formats::of_certificates(path, text);
        return Err(other.unwrap_or_else(|| "contains no certificate in PEM format".to_owned()));
    }
    Ok(certificates)
}

/// Reads the private key of a CA.
///
/// # Errors
/// The same as for [`read`], with the remedy.
pub fn key(path: &Path) -> Result<KeyPair, String> {
    key_in(path, &text(path).map_err(|problem| format!("{problem}; {ELSEWHERE}"))?)
}

/// Does the same as [`key`] with the content of the file.
pub fn key_in(path: &Path, text: &[u8]) -> Result<KeyPair, String> {
    let command = format!("`openssl pkey -in {} -out new.key`", word(path.display()));
    if text.windows(ENCRYPTED_MARKER.len()).any(|word| word == ENCRYPTED_MARKER) {
        return Err(format!(
            "is protected by a password; run {command} to create an unencrypted copy"
        ));
    }
    // Discard the parser's error, because it would quote lines of the key file.
    let Ok(key) = PrivateKeyDer::from_pem_slice(text) else {
        let other = formats::of_key(path, text);
        return Err(other.unwrap_or_else(|| format!("contains no key in PEM format; {ELSEWHERE}")));
    };
    pkcs8::of(&key).and_then(|der| KeyPair::try_from(der).ok()).ok_or_else(|| {
        let kinds = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits";
        format!("is not a supported key ({kinds}); sign with OpenSSL, or create a new CA")
    })
}

/// Reads a file with certificates or keys.
///
/// # Errors
/// The same as for [`read`].
pub fn text(path: &Path) -> Result<Vec<u8>, String> {
    let unreadable = |error| format!("cannot be read: {}", cause(&error));
    let length = fs::metadata(path).map_err(unreadable)?.len();
    if length > FILE_BYTES_MAX {
        return Err(format!("is too large for a certificate or key file ({length} bytes)"));
    }
    let text = fs::read(path).map_err(unreadable)?;
    if BYTE_ORDER_MARKS.iter().any(|mark| text.starts_with(mark)) {
        return Err("begins with a byte order mark; save it as plain text without one".to_owned());
    }
    Ok(text)
}

/// Adds `remedy` to a problem of a file, unless converting the file solves that problem.
pub fn with_remedy(problem: &str, remedy: &str) -> String {
    if problem.contains("`openssl ") { problem.to_owned() } else { format!("{problem}; {remedy}") }
}

/// Returns the text of a system error without its number.
pub fn cause(error: &io::Error) -> String {
    error.to_string().split(" (os error").next().unwrap_or_default().to_owned()
}

/// Encodes `der` as a PEM block with the label `kind`.
pub fn pem(kind: &str, der: &[u8]) -> String {
    let lines = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n");
    format!("-----BEGIN {kind}-----\n{}-----END {kind}-----\n", lines.collect::<String>())
}

/// Encodes certificates as one PEM bundle.
pub fn bundle(certificates: &[ParsedCertificate]) -> String {
    certificates.iter().map(|(_, der)| pem("CERTIFICATE", der)).collect()
}

/// Writes `files`, pairs of name and content, into `folder`, which is created if it is missing.
/// Files that end in `.key` are readable only by their owner.
///
/// # Errors
/// A file exists and `force` is not set, or the directory cannot be written. Nothing has changed.
pub fn write(folder: &Path, files: &[(&str, String)], force: bool) -> Result<()> {
    let path = |name: &str| folder.join(name);
    let exists = |(name, _): &&(&str, String)| path(name).symlink_metadata().is_ok();
    if !force && let Some((name, _)) = files.iter().find(exists) {
        return Err(already_exists(&path(name)));
    }
    fs::create_dir_all(folder).map_err(|error| unwritable(folder, &error))?;
    // Write temporary files first: the disk may be full, and nodes may be reading the old files.
    let temporary = |name: &str| folder.join(format!(".{name}.{}", std::process::id()));
    let written = files.iter().try_for_each(|(name, text)| {
        let mode = if name.ends_with(".key") { SECRET_MODE } else { PUBLIC_MODE };
        write_new(&temporary(name), text, mode).map_err(|error| unwritable(&path(name), &error))
    });
    let done = written.and_then(|()| {
        files.iter().try_for_each(|(name, _)| {
            publish(&temporary(name), &path(name), force).map_err(|error| match error.kind() {
                io::ErrorKind::AlreadyExists => already_exists(&path(name)),
                _ => unwritable(&path(name), &error),
            })
        })
    });
    if done.is_err() {
        // Temporary files that were already renamed are gone, so errors are ignored.
        files.iter().for_each(|(name, _)| drop(fs::remove_file(temporary(name))));
    }
    done
}

/// Checks that files can be created in `folder`, which need not exist, without creating anything.
///
/// # Errors
/// The cause and the remedy.
pub fn check_writable(folder: &Path) -> Result<()> {
    let nearest = folder.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    access(nearest.join("."), Access::WRITE_OK).map_err(|error| unwritable(folder, &error.into()))
}

fn already_exists(path: &Path) -> anyhow::Error {
    refused(format!("{} already exists; use --force to replace it", path.display()))
}

fn unwritable(path: &Path, error: &io::Error) -> anyhow::Error {
    let path = path.display();
    let cause = cause(error);
    anyhow!("{path} cannot be written: {cause}; use --dir to choose another directory")
}

fn write_new(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    // A crash can leave a file of this name behind, because a container reuses process ids.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Renames the temporary file `temporary` to `path`. Without `force`, it does not replace a file.
fn publish(temporary: &Path, path: &Path, force: bool) -> io::Result<()> {
    if !force {
        // Another process may have created the file since it was checked.
        match renameat_with(CWD, temporary, CWD, path, RenameFlags::NOREPLACE) {
            // Some file systems do not support `NOREPLACE`.
            Err(Errno::INVAL | Errno::NOSYS) => {}
            done => return Ok(done?),
        }
    }
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn files_are_replaced_only_if_that_is_asked_for_and_keys_are_secret() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("certs/a");
        let texts = |names: [&'static str; 2]| names.map(|name| (name, format!("{name} here")));
        let write = |names, force| write(&folder, &texts(names), force);
        write(["a.key", "a.crt"], false).unwrap();
        let mode = |name: &str| folder.join(name).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("a.key"), mode("a.crt") & 0o600), (0o600, 0o600));
        fs::write(folder.join("a.key"), "precious").unwrap();
        let refusal = write(["b.key", "a.crt"], false).unwrap_err();
        assert!(
            refusal.to_string().ends_with("a.crt already exists; use --force to replace it"),
            "{refusal}"
        );
        assert!(!folder.join("b.key").exists(), "all or none");
        write(["a.key", "a.crt"], true).unwrap();
        assert_eq!(fs::read_to_string(folder.join("a.key")).unwrap(), "a.key here");
        assert_eq!((mode("a.key"), fs::read_dir(&folder).unwrap().count()), (0o600, 2));
    }

    #[test]
    fn a_file_that_appears_meanwhile_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (temporary, path) = (dir.path().join(".a"), dir.path().join("a"));
        fs::write(&temporary, "late").unwrap();
        fs::write(&path, "first").unwrap();
        assert_eq!(
            publish(&temporary, &path, false).unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        publish(&temporary, &path, true).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "late");
    }

    #[test]
    fn a_folder_that_cannot_be_written_is_named_with_the_way_out() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("file/certs");
        fs::write(dir.path().join("file"), "").unwrap();
        let refusal = write(&folder, &[("a.crt", String::new())], false).unwrap_err().to_string();
        assert!(refusal.contains("file/certs cannot be written: Not a directory"), "{refusal}");
        assert!(refusal.ends_with("use --dir to choose another directory"), "{refusal}");
    }

    /// Returns the path of a file with this content.
    fn file(dir: &tempfile::TempDir, content: impl AsRef<[u8]>) -> PathBuf {
        let path = dir.path().join("a file");
        fs::write(&path, content).unwrap();
        path
    }

    #[test]
    fn what_is_written_is_read() {
        let dir = tempfile::tempdir().unwrap();
        for length in [1, 47, 48, 49, 200] {
            let der = vec![7; length];
            let text = pem("PRIVATE KEY", &der);
            assert_eq!(PrivateKeyDer::from_pem_slice(text.as_bytes()).unwrap().secret_der(), der);
        }
        let pair = KeyPair::generate().unwrap();
        let text = pem("PRIVATE KEY", pair.serialized_der());
        for text in [text.clone(), text.replace('\n', "\r\n"), format!("as text: 7\n{text}")] {
            let read = key(&file(&dir, &text)).unwrap();
            assert_eq!(read.public_key_raw(), pair.public_key_raw(), "{text}");
        }
    }

    #[test]
    fn files_that_cannot_be_used_are_refused_with_the_reason_and_without_their_content() {
        let dir = tempfile::tempdir().unwrap();
        // As text, and as the list of bytes that errors of the parser show.
        let (secret, bytes) = ("c2VjcmV0", "99, 50, 86, 106");
        let of = |kind: &str| format!("-----BEGIN {kind}-----\n{secret}\n-----END {kind}-----\n");
        let on_one_line = |kind| of(kind).replace('\n', "\\n");
        let old = of("RSA PRIVATE KEY").replace("-----\nc", "-----\nProc-Type: 4,ENCRYPTED\nc");
        let command = "`openssl pkey -in '";
        for (content, words) in [
            (of("ENCRYPTED PRIVATE KEY"), "password"),
            (old, command),
            (of("EC PRIVATE KEY"), "is not a supported key"),
            (on_one_line("PRIVATE KEY"), "contains no key"),
            (of("CERTIFICATE"), "contains no key"),
        ] {
            let refusal = key(&file(&dir, content)).unwrap_err();
            assert!(refusal.contains(words) && !refusal.contains(secret), "{refusal}");
            assert!(!refusal.contains(bytes), "{refusal}");
        }
        for (content, words) in [
            (of("CERTIFICATE"), "corrupt certificate"),
            (of("CERTIFICATE").replace("-----END", ""), "truncated"),
            (on_one_line("PRIVATE KEY"), "truncated"),
            (of("PRIVATE KEY"), "no certificate"),
            (format!("\u{feff}{}", of("CERTIFICATE")), "byte order mark"),
        ] {
            let refusal = read(&file(&dir, content)).unwrap_err();
            assert!(refusal.contains(words) && !refusal.contains(bytes), "{refusal}");
        }
        assert!(read(&dir.path().join("none")).unwrap_err().ends_with("No such file or directory"));
    }
}
