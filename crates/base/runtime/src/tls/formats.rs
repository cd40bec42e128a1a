//! Files with certificates or keys in other formats than PEM, and the commands that convert them.

use std::path::Path;

use super::der::{SEQUENCE, Values};

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
/// The version with which the content of a PKCS #12 file begins.
const PKCS12_VERSION: &[u8] = &[INTEGER, 1, 3];
/// The beginning of a sequence without a length, as some programs write PKCS #12.
const OPEN_SEQUENCE: &[u8] = &[SEQUENCE, 0x80];

/// Describes what the file `path` contains in place of certificates in PEM format, and how to
/// convert it; `None` if the format is unknown. The sentence lacks the name of the file.
pub fn of_certificates(path: &Path, content: &[u8]) -> Option<String> {
    let (format, command) = match tags(content).as_slice() {
        _ if is_pkcs12(content) => ("PKCS #12", "pkcs12 -nokeys"),
        [SEQUENCE, SEQUENCE, _] => ("DER", "x509 -inform DER"),
        [OBJECT_ID, ..] => ("PKCS #7", "pkcs7 -inform DER -print_certs"),
        _ if has(content, "BEGIN PKCS7") => ("PKCS #7", "pkcs7 -print_certs"),
        _ if has(content, "BEGIN TRUSTED CERTIFICATE") => ("TRUSTED CERTIFICATE", "x509"),
        _ => return None,
    };
    Some(unsupported(format, command, path, "new.crt"))
}

/// Does the same as [`of_certificates`] for a private key, which may also be encrypted.
pub fn of_key(path: &Path, content: &[u8]) -> Option<String> {
    let (format, command) = match tags(content).as_slice() {
        _ if is_pkcs12(content) => ("PKCS #12", "pkcs12 -nocerts -nodes"),
        [INTEGER, _, ..] | [SEQUENCE, OCTET_STRING] => ("DER", "pkey -inform DER"),
        _ if has(content, "ENCRYPTED") => {
            return Some(format!(
                "is encrypted, but password-protected keys are not supported; run `openssl pkey \
                 -in {} -out new.key` to create an unencrypted copy",
                quoted(path)
            ));
        }
        _ => return None,
    };
    Some(unsupported(format, command, path, "new.key"))
}

fn unsupported(format: &str, command: &str, path: &Path, new: &str) -> String {
    format!(
        "is in {format} format, which is not supported; run `openssl {command} -in {} -out {new}` \
         to convert it to PEM",
        quoted(path)
    )
}

/// Returns the tags of the first values in a file in DER format.
fn tags(content: &[u8]) -> Vec<u8> {
    Values(content).within(SEQUENCE).into_iter().flatten().take(4).map(|value| value.tag).collect()
}

fn is_pkcs12(content: &[u8]) -> bool {
    let inner = Values(content).within(SEQUENCE).map(|values| values.0);
    let inner = content.strip_prefix(OPEN_SEQUENCE).or(inner);
    inner.is_some_and(|inner| inner.starts_with(PKCS12_VERSION))
}

fn has(content: &[u8], words: &str) -> bool {
    content.windows(words.len()).any(|at| at == words.as_bytes())
}

/// Returns a path as one word of a shell command.
fn quoted(path: &Path) -> String {
    let path = path.display().to_string();
    if path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        path
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}
