//! `holdfast cert` with certificates that OpenSSL has created.

use std::path::Path;

use crate::cert::{run, shell, solve};

/// Creates the CA of `certs` on a curve, without extensions.
fn ca(folder: &Path, curve: &str) {
    let script = format!(
        "mkdir -p certs; cd certs; umask 077; \
         openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:{curve} -out ca.key && \
         openssl req -new -key ca.key -subj /CN=own | openssl x509 -req -signkey ca.key \
         -days 900 -out ca.crt"
    );
    shell(folder, &script);
}

/// Creates the certificate of `root` with a key on a curve.
fn client(folder: &Path, curve: &str, options: &str) {
    let script = format!(
        "cd certs; umask 077; echo basicConstraints=CA:FALSE >client.ext; \
         openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:{curve} -out client.key && \
         openssl req -new -key client.key -subj /CN=root | openssl x509 -req -CA ca.crt \
         -CAkey ca.key -set_serial 1 -days 300 -extfile client.ext {options} -out client.crt"
    );
    shell(folder, &script);
}

#[test]
#[allow(clippy::print_stderr)]
fn cert_check_names_an_unsupported_kind_and_its_command_solves_it() {
    if std::process::Command::new("openssl").arg("version").output().is_err() {
        return eprintln!("SKIPPED: this test needs OpenSSL");
    }
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    ca(folder, "P-384");
    for (curve, options, words) in
        [("P-521", "", "has an ECDSA P-521 key"), ("P-256", "-sha512", "ECDSA and SHA-512")]
    {
        client(folder, curve, options);
        shell(folder, "cp certs/client.crt certs/server.pem");
        let told = run(folder, "", "cert check", 1);
        let line = told.lines().find(|line| line.contains("server.pem") && line.contains(words));
        assert!(line.is_some() && !told.contains("trust"), "{told}");
        shell(folder, "rm certs/server.pem");
        solve(folder, words);
        run(folder, "", "cert check", 0);
    }
    shell(folder, "cd certs; openssl x509 -in client.crt -outform DER -out x; mv x client.crt");
    solve(folder, "is in DER format");
    ca(folder, "P-521");
    client(folder, "P-256", "");
    let refusal = run(folder, "", "cert client ann", 2);
    assert!(refusal.contains("ca.crt has an ECDSA P-521 key"), "{refusal}");
    assert!(run(folder, "", "cert check", 1).contains("replace that CA"));
    solve(folder, "ca.crt has an ECDSA P-521 key");
    solve(folder, "a CA that is not trusted");
    run(folder, "", "cert check", 0);
}

#[test]
#[allow(clippy::print_stderr)]
fn ca_key_in_pkcs1_or_sec1_signs_certificates() {
    if std::process::Command::new("openssl").arg("version").output().is_err() {
        return eprintln!("SKIPPED: this test needs OpenSSL");
    }
    for (kind, option) in [
        ("RSA", "rsa_keygen_bits:2048"),
        ("EC", "ec_paramgen_curve:P-256"),
        ("EC", "ec_paramgen_curve:P-384"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let script = format!(
            "mkdir certs; cd certs; umask 077; openssl genpkey -algorithm {kind} -pkeyopt {option} \
             | openssl pkey -traditional -out ca.key && grep -q '{kind} PRIVATE KEY' ca.key && \
             openssl req -new -x509 -key ca.key -subj /CN=etcd-ca -days 900 -out ca.crt"
        );
        shell(folder.path(), &script);
        run(folder.path(), "", "cert node n1 10.0.0.1", 0);
        run(folder.path(), "", "cert check", 0);
        shell(folder.path(), "openssl verify -CAfile certs/ca.crt certs/n1/node.crt");
    }
}
