//! Conversion of private keys to PKCS #8, the only format with which `rcgen` signs.
//!
//! kubeadm and cfssl write RSA keys in PKCS #1, and ECDSA keys in SEC 1. PKCS #8 wraps either:
//!
//! ```text
//! PKCS #8  { version  { algorithm  parameters }  key as an octet string }
//! SEC 1    { version  secret  [0] curve  [1] public key }
//! ```

use holdfast_runtime::tls::der::{SEQUENCE, Values};
use rustls_pki_types::PrivateKeyDer;
use x509_parser::asn1_rs::OctetString;

use crate::cert::issuer::{encoded, sequence};

/// The integer 0.
const VERSION: &[u8] = b"\x02\x01\x00";
/// The object identifier `rsaEncryption`, 1.2.840.113549.1.1.1.
const RSA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
/// The parameters of RSA.
const NULL: &[u8] = b"\x05\x00";
/// The object identifier `id-ecPublicKey`, 1.2.840.10045.2.1.
const ELLIPTIC_CURVE: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01";
/// The tag of the curve in SEC 1.
const CURVE_TAG: u8 = 0xa0;

/// Returns `key` in PKCS #8; `None` if it is an ECDSA key that does not state its curve.
pub fn of(key: &PrivateKeyDer<'_>) -> Option<Vec<u8>> {
    let der = key.secret_der();
    let algorithm = match key {
        PrivateKeyDer::Pkcs1(_) => sequence(&[RSA, NULL]),
        PrivateKeyDer::Sec1(_) => {
            let curve = Values(der).within(SEQUENCE)?.find(|field| field.tag == CURVE_TAG)?;
            sequence(&[ELLIPTIC_CURVE, curve.content])
        }
        _ => return Some(der.to_vec()),
    };
    Some(sequence(&[VERSION, &algorithm, &encoded(&OctetString::new(der))]))
}
