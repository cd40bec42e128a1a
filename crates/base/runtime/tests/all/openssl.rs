//! Certificates and keys as OpenSSL creates them, in a temporary directory.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// Shell functions. `key NAME OPTIONS…` creates NAME.key. `ca NAME OPTIONS…` makes that a root CA.
/// `sign NAME CA OPTIONS…` creates NAME.crt, which has version 1 without `-extfile`, and `node`
/// does the same with the extensions of a node.
const FUNCTIONS: &str = r#"
set -e
printf '[req]\ndistinguished_name=none\n[none]\n' >openssl.conf
export OPENSSL_CONF=openssl.conf
echo 'subjectAltName=IP:127.0.0.1,URI:holdfast://node' >node.ext
echo 'basicConstraints=critical,CA:TRUE' >ca.ext
P256='-algorithm EC -pkeyopt ec_paramgen_curve:P-256'
P384='-algorithm EC -pkeyopt ec_paramgen_curve:P-384'
P521='-algorithm EC -pkeyopt ec_paramgen_curve:P-521'
RSA='-algorithm RSA -pkeyopt rsa_keygen_bits'
key() { name=$1; shift; openssl genpkey "$@" -out $name.key; }
request() { openssl req -new -key $1.key -subj /CN=$1 -out $1.csr; }
ca() { name=$1; shift; request $name
    openssl x509 -req -in $name.csr -signkey $name.key -out $name.crt "$@"; }
sign() { name=$1 by=$2; shift 2; request $name
    openssl x509 -req -in $name.csr -CA $by.crt -CAkey $by.key -set_serial 7 -out $name.crt "$@"; }
node() { sign "$@" -extfile node.ext; }
"#;

/// A directory with the CA `ca` and the node `node`, both with ECDSA P-256.
pub struct Openssl(TempDir);

impl Openssl {
    /// Creates the directory; `None` if OpenSSL 3 is not installed.
    pub fn new() -> Option<Self> {
        let version = Command::new("openssl").arg("version").output();
        if !version.is_ok_and(|version| version.stdout.starts_with(b"OpenSSL 3")) {
            #[allow(clippy::print_stderr)]
            {
                eprintln!("SKIPPED: this test needs OpenSSL 3");
            }
            return None;
        }
        let this = Self(TempDir::new().unwrap());
        this.run("key ca $P256; ca ca -extfile ca.ext; key node $P256; node node ca");
        Some(this)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the command that runs a shell script in the directory.
    pub fn command(&self, script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg([FUNCTIONS, script].concat());
        shell.current_dir(self.0.path()).stdin(Stdio::null());
        shell
    }

    pub fn run(&self, script: &str) {
        let output = self.command(script).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Whether OpenSSL still writes version 1, which it stopped doing in 3.2.
    pub fn writes_version_1(&self) -> bool {
        let script =
            "key old $P256; sign old ca; openssl x509 -in old.crt -text | grep 'Version: 1'";
        self.command(script).output().unwrap().status.success()
    }
}
