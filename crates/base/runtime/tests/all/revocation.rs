//! Files with revocation lists and certificates: all of their content counts, or they are refused.

use std::sync::Arc;

use holdfast_runtime::tls::{CertificateRequirements, Files, Keyring};
use tempfile::TempDir;

use crate::authority::{Authority, Subject, pem, write};

const ANNA: u8 = 9;
const BEN: u8 = 10;
const PAGE: &str = "<html><body>502 Bad Gateway</body></html>\n";

/// The files of a client, whose certificate is verified as a server with the same files does it.
struct Folder(TempDir);

impl Folder {
    /// Writes the files of the client with this serial number, which `signer` has issued.
    fn of(trusted: &[&Authority], signer: &Authority, serial: u8, lists: &[u8]) -> Self {
        let folder = Self(TempDir::new().unwrap());
        let [own, key] = signer.sign(&Subject { user: "user", serial, ..Subject::default() });
        let roots: String = trusted.iter().map(|one| one.certificate.as_str()).collect();
        folder.write("ca.crt", roots.as_bytes());
        folder.write("node.crt", (own + &signer.certificate).as_bytes());
        folder.write("node.key", key.as_bytes());
        folder.write("revoked", lists);
        folder
    }

    fn write(&self, name: &str, content: &[u8]) {
        write(&self.0.path().join(name), content);
    }

    fn load(&self) -> Result<Arc<Keyring>, String> {
        let revoked = Some(self.0.path().join("revoked"));
        let files = Files { revoked, ..Files::of_node(self.0.path()) };
        Keyring::load(files, CertificateRequirements::default()).map_err(|error| error.to_string())
    }

    /// Returns why the client is refused; empty if it is accepted.
    fn refusal(&self) -> String {
        let verified = self.load().unwrap().verify_as_client();
        verified.err().map(|error| error.to_string()).unwrap_or_default()
    }
}

fn in_pem(lists: &[&[u8]]) -> Vec<u8> {
    lists.iter().flat_map(|list| pem("X509 CRL", list).into_bytes()).collect()
}

#[test]
fn lists_in_der_revoke_certificates() {
    let (ca, other) = (Authority::new("one"), Authority::new("other"));
    let lists = [other.list(1, &[BEN]), ca.list(1, &[ANNA])].concat();
    assert_eq!(Folder::of(&[&ca, &other], &ca, ANNA, &lists).refusal(), "is revoked");
    assert_eq!(Folder::of(&[&ca, &other], &ca, BEN, &lists).refusal(), "");
}

#[test]
fn a_file_with_unreadable_content_is_refused_and_the_previous_lists_stay_in_use() {
    let ca = Authority::new("one");
    let (old, new) = (ca.list(1, &[]), ca.list(2, &[ANNA]));
    let (old_text, new_text) = (in_pem(&[&old]), in_pem(&[&new]));
    let mut forged = new.clone();
    *forged.last_mut().unwrap() ^= 1;
    let cases: [(&str, Vec<u8>); 10] = [
        ("an error page", PAGE.into()),
        ("zeros", vec![0; 512]),
        ("zeros in place of a second list", [old_text.clone(), vec![0; new_text.len()]].concat()),
        ("a certificate", ca.certificate.clone().into()),
        ("truncated DER", new[..new.len() - 1].to_vec()),
        ("DER after PEM", [&old_text[..], &new].concat()),
        ("an error page after PEM", [&old_text[..], PAGE.as_bytes()].concat()),
        ("a byte order mark", [b"\xef\xbb\xbf", &new_text[..], &old_text].concat()),
        ("no line break between lists", [old_text.trim_ascii_end(), &new_text].concat()),
        ("a wrong signature", in_pem(&[&old, &forged])),
    ];
    for (what, content) in cases {
        let folder = Folder::of(&[&ca], &ca, ANNA, &new_text);
        let keyring = folder.load().unwrap();
        folder.write("revoked", &content);
        let problem = folder.load().expect_err(what);
        assert!(problem.contains("revoked "), "{what}: {problem}");
        assert!(keyring.refresh().and_then(|_| keyring.refresh()).is_err(), "{what}");
        assert_eq!(keyring.bad_files(), 1, "{what}");
        assert_eq!(keyring.verify_as_client().unwrap_err().to_string(), "is revoked", "{what}");
    }
}

#[test]
fn blank_files_and_text_beside_lists_are_accepted() {
    let ca = Authority::new("one");
    assert_eq!(Folder::of(&[&ca], &ca, ANNA, b" \r\n").refusal(), "");
    let text = format!("Issuer: one\n# -----BEGIN X509 CRL-----\n{}", ca.revoke(&[ANNA]));
    assert_eq!(Folder::of(&[&ca], &ca, ANNA, text.as_bytes()).refusal(), "is revoked");
}

#[test]
fn the_newest_list_of_a_ca_counts_in_any_order() {
    let ca = Authority::new("one");
    // The second number needs a byte more than the first.
    let (old, new) = (ca.list(127, &[BEN]), ca.list(128, &[ANNA]));
    for lists in [in_pem(&[&old, &new]), in_pem(&[&new, &old])] {
        assert_eq!(Folder::of(&[&ca], &ca, ANNA, &lists).refusal(), "is revoked");
        assert_eq!(Folder::of(&[&ca], &ca, BEN, &lists).refusal(), "");
        assert_eq!(Folder::of(&[&ca], &ca, BEN, &lists).load().unwrap().revoked(), Some(1));
    }
}

#[test]
fn each_of_two_cas_with_one_name_revokes_only_its_own_certificates() {
    let root = Authority::new("root");
    for parent in [None, Some(&root)] {
        let (old, new) = (Authority::below(parent, "one"), Authority::below(parent, "one"));
        let trusted = parent.map_or(vec![&old, &new], |root| vec![root]);
        let (of_old, of_new) = (old.list(7, &[ANNA]), new.list(1, &[BEN]));
        for lists in [in_pem(&[&of_old, &of_new]), in_pem(&[&of_new, &of_old])] {
            let refusal = |signer, serial| Folder::of(&trusted, signer, serial, &lists).refusal();
            assert_eq!([refusal(&old, ANNA), refusal(&old, BEN)], ["is revoked", ""]);
            assert_eq!([refusal(&new, ANNA), refusal(&new, BEN)], ["", "is revoked"]);
        }
        if parent.is_none() {
            assert_eq!(Folder::of(&trusted, &new, ANNA, &in_pem(&[&of_old])).refusal(), "");
        }
    }
}

#[test]
fn a_bundle_with_an_unreadable_certificate_is_refused() {
    let (ca, other) = (Authority::new("one"), Authority::new("other"));
    let indented = other.certificate.replace("-----BEGIN", " -----BEGIN");
    for name in ["ca.crt", "node.crt"] {
        let folder = Folder::of(&[&ca], &ca, ANNA, b"");
        let good = std::fs::read_to_string(folder.0.path().join(name)).unwrap();
        for content in [
            format!("{good}{indented}"),
            format!("{}{}", good.trim_end(), other.certificate),
            format!("{good}{PAGE}"),
            format!("{good}\0{}", other.certificate),
        ] {
            folder.write(name, content.as_bytes());
            assert!(folder.load().expect_err(&content).contains(name));
        }
    }
}

#[test]
fn complete_files_with_padding_or_other_kinds_of_certificates_are_accepted() {
    let (ca, other) = (Authority::new("one"), Authority::new("other"));
    let trusted = other.certificate.replace("CERTIFICATE", "TRUSTED CERTIFICATE");
    for end in ["\0", "\x1a", "\0\0\r\n\x1a", &trusted] {
        let folder = Folder::of(&[&ca], &ca, ANNA, ca.revoke(&[ANNA]).as_bytes());
        for name in ["ca.crt", "node.crt", "revoked"] {
            let good = std::fs::read_to_string(folder.0.path().join(name)).unwrap();
            folder.write(name, (good + end).as_bytes());
            assert_eq!(folder.refusal(), "is revoked", "{end:?} after {name}");
        }
    }
}

#[test]
#[allow(clippy::disallowed_types)] // The keyring reads real files.
fn a_file_beyond_the_size_limit_is_refused_instead_of_truncated() {
    let ca = Authority::new("one");
    let folder = Folder::of(&[&ca], &ca, ANNA, ca.revoke(&[]).as_bytes());
    let file = std::fs::File::options().write(true).open(folder.0.path().join("revoked"));
    file.unwrap().set_len((64 << 20) + 1).unwrap();
    assert!(folder.load().unwrap_err().contains("exceeds the limit of 64 MiB"));
}
