//! Kinds of certificates that other programs accept: each is served, or rejected with the reason.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use holdfast_runtime::net::{Net, RealNet};
use holdfast_runtime::timeout;
use holdfast_runtime::tls::{
    CertificateRequirements, ClientAuth, ClientNet, ClientTls, Files, Keyring, PortRules, Protocol,
    ServerNet, ServerTls,
};
use tokio::io::AsyncReadExt;

use crate::openssl::Openssl;

const PATIENCE: Duration = Duration::from_secs(60);
const VERSION_1: &str = "is an X.509 version 1 certificate";

/// Scripts that create the node `x` below the CA `ca`, which they may replace.
const SUPPORTED: [&str; 6] = [
    "key x $P384; node x ca -sha384",
    "key ca -algorithm ED25519; ca ca -extfile ca.ext; key x -algorithm ED25519; node x ca",
    // The version and the signature of a trusted CA do not matter.
    "key ca $P384; ca ca -sha512; key x $P256; node x ca",
    "key ca $RSA:2048; ca ca -sha1; key x $RSA:2048; node x ca -sha512",
    "node x ca -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
    "openssl ecparam -name prime256v1 -genkey -out x.key; node x ca",
];

/// Such scripts, each with the words that name its problem.
const UNSUPPORTED: [(&str, &str); 11] = [
    ("key x $P256; sign x ca", VERSION_1),
    ("node x ca -sha512", "is signed with ECDSA and SHA-512"),
    ("node x ca -sha1", "is signed with SHA-1"),
    (
        "(cat node.ext; echo 1.2.3.4=critical,ASN1:NULL) >odd.ext; sign x ca -extfile odd.ext",
        "has the critical extension 1.2.3.4",
    ),
    ("cat node.ext ca.ext >odd.ext; sign x ca -extfile odd.ext", "is a CA certificate"),
    ("key x $RSA:1024; node x ca", "has an RSA key with 1024 bits"),
    (
        "key x $P256; key mid $P256; sign mid ca -sha512 -extfile ca.ext; node x mid; \
         cat mid.crt >>x.crt",
        "the CA \"mid\", and that CA is signed with ECDSA and SHA-512",
    ),
    ("key ca $P384; ca ca; node x ca -sha512", "is signed with ECDSA and SHA-512"),
    ("key ca $P521; ca ca; node x ca", "that CA has an ECDSA P-521 key"),
    ("key ca $RSA:1024; ca ca; node x ca", "that CA has an RSA key with 1024 bits"),
    (
        "key ca $RSA:2048; ca ca; \
         node x ca -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:20",
        "is signed with RSA-PSS",
    ),
];

/// Scripts for keys that a handshake does not offer, so that programs withhold their certificates.
const UNOFFERED: [(&str, &str); 3] = [
    ("key x $P521; node x ca", "P-521"),
    ("key x -algorithm ED448; node x ca", "Ed448"),
    ("key x -algorithm RSA-PSS; node x ca", "RSA-PSS"),
];

/// Creates the directory. The node `node` has its own CA, and `both.crt` has that one too.
fn openssl() -> Option<Openssl> {
    let openssl = Openssl::new()?;
    openssl.run("key good $P256; ca good -extfile ca.ext; node node good");
    Some(openssl)
}

/// Runs the script of a case; returns false if this OpenSSL cannot create it.
fn create(openssl: &Openssl, script: &str, words: &str) -> bool {
    openssl.run(&format!("{script}; cat good.crt ca.crt >both.crt"));
    words != VERSION_1 || openssl.writes_version_1()
}

fn files(openssl: &Openssl, name: &str) -> Files {
    let file = |name: &str| Some(openssl.path(name));
    let certificate = file(&format!("{name}.crt"));
    Files { ca: file("both.crt"), certificate, key: file(&format!("{name}.key")), revoked: None }
}

fn load_node(files: Files) -> Result<Arc<Keyring>, String> {
    let demands = CertificateRequirements { hosts: vec!["127.0.0.1".to_owned()], is_node: true };
    Keyring::load(files, demands).map_err(|error| error.to_string())
}

/// A process that is stopped when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Opens a port of the node `server`, and lets `client` connect to its address. Returns the user or
/// the reason that the node logs, and the result of `client`.
async fn accept<T>(
    openssl: &Openssl,
    server: &str,
    client: impl AsyncFnOnce(String) -> T,
) -> (Result<String, String>, T) {
    let client_auth = ClientAuth::Required;
    let rules = PortRules { client_auth, protocols: &[Protocol::Http2], accepts_plain: false };
    let keyring = load_node(files(openssl, server)).unwrap();
    let net = ServerNet::new(Arc::new(RealNet), ServerTls::new(&keyring, rules));
    let listener = net.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let served = async {
        let stream = listener.accept().await.unwrap().established().await;
        let stream = stream.map_err(|error| error.to_string())?;
        Ok(stream.ends().proven.unwrap().user.clone())
    };
    let both = async { tokio::join!(served, client(listener.local_address().to_string())) };
    timeout(PATIENCE, both).await.unwrap()
}

/// Connects as the SDK does, and waits for the server to close the connection.
async fn connect(files: &Files, address: &str) -> Result<(), String> {
    let tls = ClientTls::load(files).map_err(|error| error.to_string())?;
    let net = ClientNet::new(Arc::new(RealNet), tls);
    let read = async { net.connect(address).await?.read(&mut [0]).await };
    timeout(PATIENCE, read).await.unwrap().map(drop).map_err(|error| error.to_string())
}

/// Returns what a node logs about OpenSSL as the client `x`.
async fn logged(openssl: &Openssl) -> String {
    let client = async |address: String| {
        let script = format!(
            "exec openssl s_client -connect {address} -cert x.crt -cert_chain x.crt -key x.key \
             -cipher DEFAULT@SECLEVEL=0 -ign_eof >/dev/null 2>&1"
        );
        Running(openssl.command(&script).spawn().unwrap())
    };
    accept(openssl, "node", client).await.0.unwrap_err()
}

/// Returns the error of a client that connects to OpenSSL as the server `x`.
async fn told_of_server(openssl: &Openssl) -> String {
    let script = "exec openssl s_server -accept 127.0.0.1:0 -naccept 1 -www -cert x.crt \
                  -cert_chain x.crt -key x.key -cipher DEFAULT@SECLEVEL=0 2>/dev/null";
    let mut server = Running(openssl.command(script).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
    let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned()));
    let files = Files { ca: Some(openssl.path("both.crt")), ..Files::default() };
    connect(&files, &address.unwrap()).await.unwrap_err()
}

#[tokio::test]
async fn supported_kinds_serve_as_node_and_as_client() {
    let Some(openssl) = openssl() else { return };
    for script in SUPPORTED {
        create(&openssl, script, "");
        let files = files(&openssl, "x");
        assert_eq!(load_node(files.clone()).unwrap().warnings(), [""; 0], "{script}");
        let ends =
            accept(&openssl, "x", async |address: String| connect(&files, &address).await).await;
        assert_eq!(ends, (Ok("x".to_owned()), Ok(())), "{script}");
    }
}

#[tokio::test]
async fn an_unsupported_kind_is_named_at_startup_in_the_log_and_to_clients() {
    let Some(openssl) = openssl() else { return };
    for (script, words) in UNOFFERED.into_iter().chain(UNSUPPORTED) {
        if !create(&openssl, script, words) {
            continue;
        }
        let files = files(&openssl, "x");
        let at_startup = load_node(files.clone()).unwrap_err();
        assert!(at_startup.contains("x.crt ") && at_startup.contains("`holdfast cert "));
        let is_of_ca = words.contains("that CA");
        assert_eq!(at_startup.contains("`holdfast cert ca`"), is_of_ca, "{at_startup}");
        let mut told = vec![at_startup, logged(&openssl).await, told_of_server(&openssl).await];
        match ClientTls::load(&files) {
            Err(error) => told.push(error.to_string()),
            Ok(_) => {
                let client = async |address: String| connect(&files, &address).await;
                told.push(accept(&openssl, "node", client).await.1.unwrap_err());
            }
        }
        for text in told {
            assert!(text.contains(words) && !text.contains("trust"), "{script}: {text}");
        }
    }
}

#[test]
fn keys_and_names_that_only_a_node_cannot_use_are_named() {
    let Some(openssl) = openssl() else { return };
    for (script, words) in [
        ("key x $RSA:2304; node x ca", "has an RSA key with 2304 bits"),
        ("key x $P256 -pkeyopt ec_param_enc:explicit; node x ca", "explicit curve parameters"),
        (
            "key x $P256; echo subjectAltName=URI:holdfast://node >odd.ext; \
             sign x ca -extfile odd.ext",
            "the common name does not count",
        ),
    ] {
        create(&openssl, script, words);
        let problem = load_node(files(&openssl, "x")).unwrap_err();
        assert!(problem.contains(words), "{problem}");
    }
}

#[test]
fn an_unsupported_ca_in_a_bundle_is_a_warning() {
    let Some(openssl) = openssl() else { return };
    create(&openssl, "key ca $P521; ca ca", "");
    let warnings = load_node(files(&openssl, "node")).unwrap().warnings();
    assert!(warnings.concat().contains("both.crt has an ECDSA P-521 key"), "{warnings:?}");
}

#[test]
fn a_file_in_another_format_is_converted_by_the_command_in_its_error() {
    let Some(openssl) = openssl() else { return };
    let pkcs12 = "openssl pkcs12 -export -in node.crt -inkey node.key -passout pass:word";
    let password = " -passin pass:word";
    for (script, end, options) in [
        ("openssl x509 -in node.crt -outform DER", "crt", ""),
        ("openssl x509 -in node.crt -trustout", "crt", ""),
        ("openssl crl2pkcs7 -nocrl -certfile node.crt", "crt", ""),
        ("openssl crl2pkcs7 -nocrl -certfile node.crt -outform DER", "crt", ""),
        (pkcs12, "crt", password),
        (pkcs12, "key", password),
        ("openssl pkey -in node.key -outform DER", "key", ""),
        ("openssl pkey -in node.key -aes256 -passout pass:word", "key", password),
        ("openssl ec -in node.key -aes256 -passout pass:word", "key", password),
    ] {
        let copy = "cp node.crt \"it's.crt\"; cp node.key \"it's.key\"";
        create(&openssl, &format!("{copy}; {script} -out \"it's.{end}\""), "");
        let problem = load_node(files(&openssl, "it's")).unwrap_err();
        let command = problem.split('`').nth(1).unwrap();
        assert!(command.starts_with("openssl "), "{problem}");
        openssl.run(&format!("{command}{options}; mv new.{end} \"it's.{end}\""));
        load_node(files(&openssl, "it's")).unwrap();
    }
}

#[test]
fn an_unsupported_revocation_list_is_named_with_its_remedy() {
    let Some(openssl) = openssl() else { return };
    let list = |settings: &str, options: &str| {
        let script = format!(
            "printf '[ca]\\ndefault_ca=own\\n[own]\\ndatabase=index\\n{settings}\\n' >list.conf; \
             touch index; echo 01 >number; openssl ca -config list.conf -cert ca.crt -keyfile \
             ca.key -gencrl -crldays 9 -out list.pem {options}"
        );
        create(&openssl, &script, "");
        let revoked = Some(openssl.path("list.pem"));
        load_node(Files { revoked, ..files(&openssl, "node") }).err().unwrap_or_default()
    };
    let numbered = "crlnumber=number";
    assert_eq!(list(numbered, "-md sha256"), "");
    let without_number = "[more]\\nauthorityKeyIdentifier=issuer:always";
    assert_eq!(list(without_number, "-md sha256 -crlexts more"), "");
    let delta = "crlnumber=number\\n[more]\\n2.5.29.27=critical,ASN1:INTEGER:1";
    for (settings, options, words) in [
        ("", "-md sha256", "set crlnumber"),
        (numbered, "-md sha512", "is signed with ECDSA and SHA-512"),
        (delta, "-md sha256 -crlexts more", "a delta CRL"),
    ] {
        let problem = list(settings, options);
        assert!(problem.contains(words) && problem.contains("-gencrl"), "{problem}");
    }
}
