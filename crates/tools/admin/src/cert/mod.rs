//! `holdfast cert`: creates and checks the TLS certificates of a cluster.
//!
//! ```text
//! certs/                    the directory of --dir
//!   ca.crt                  the CA, which all nodes and clients trust
//!   ca.key                  its key, which signs the other certificates; no node needs it
//!   client.crt  client.key  the administrator, root
//!   NAME/                   the files for one node: node.crt, node.key, ca.crt
//!   USER/                   the files for another user: client.crt, client.key, ca.crt
//! ```

pub mod args;
mod authority;
mod check;
mod files;
mod issuer;
mod pkcs8;
pub mod tenant;

use std::path::{Path, PathBuf};

use anyhow::Result;
use holdfast_runtime::tls::date;
use holdfast_terminal::exit::{Exit, refused};
use holdfast_terminal::output::{self, Output, word};
use serde_json::json;

use crate::cert::args::{Cert, CertArgs};
use crate::cert::authority::{Authority, CA, CA_KEY};

/// Default validity of a CA, in days.
pub const CA_DAYS: u32 = 3_650;
/// Default validity of node and user certificates, in days.
const DAYS: u32 = 365;
/// The administrator, whose certificate is stored next to that of the CA.
pub const ROOT: &str = "root";
/// Maximum length of a node or user name in a certificate.
const NAME_BYTES_MAX: usize = 64;

/// Runs `holdfast cert …`.
///
/// # Errors
/// A file already exists, is missing or cannot be used. The message gives the file and the remedy.
pub fn run(form: Output, command: &Cert) -> Result<Exit> {
    let (paths, end_s) = match command {
        Cert::Ca { keep_old, made: options } => {
            let is_replaced = !keep_old && options.dir.join(CA).exists();
            let end_s = create_ca(options, *keep_old)?;
            if is_replaced {
                output::note(
                    "nodes and clients with this ca.crt no longer trust certificates signed by \
                     the previous CA; run `holdfast cert check` to list them",
                );
            }
            (vec![options.dir.join(CA), options.dir.join(CA_KEY)], end_s)
        }
        Cert::Node { name, addresses, made: options } => {
            (vec![options.dir.join(name)], node(options, name, addresses)?)
        }
        Cert::Client { user, made: options } => {
            let end_s = client(options, user)?;
            let root = ["client.crt", "client.key"].map(|name| options.dir.join(name)).to_vec();
            (if user == ROOT { root } else { vec![options.dir.join(user)] }, end_s)
        }
        Cert::Check { dir } => return check::run(form, dir),
    };
    let names: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    let until = date(end_s);
    output::line(&match form {
        Output::Json => json!({ "made": names, "until": until }).to_string(),
        _ => format!("created {}, valid until {until}", names.join(" and ")),
    })?;
    Ok(Exit::Done)
}

/// Creates a CA, and returns its expiry time in seconds since the Unix epoch. With `keep_old`, the
/// current CAs remain trusted.
///
/// # Errors
/// A CA exists and `--force` is not set, or the directory cannot be written.
pub fn create_ca(options: &CertArgs, keep_old: bool) -> Result<u64> {
    let path = options.dir.join(CA);
    if path.exists() && !options.force {
        let folder = word(options.dir.display());
        return Err(refused(format!(
            "{} already exists; run `holdfast cert ca --dir {folder} --force --keep-old` to \
             create a new CA and keep trusting the current one until all certificates are \
             replaced",
            path.display()
        )));
    }
    let mut new = authority::create_ca(options.days.unwrap_or(CA_DAYS))?;
    if keep_old {
        let old = files::read(&path);
        let old = old.map_err(|problem| refused(format!("{} {problem}", path.display())))?;
        let valid = old.iter().filter(|(old, _)| old.not_after_s > authority::now_s());
        new.certificate.extend(valid.map(|(_, der)| files::pem("CERTIFICATE", der)));
    }
    let texts = [(CA_KEY, new.key), (CA, new.certificate)];
    files::write(&options.dir, &texts, options.force)?;
    Ok(new.end_s)
}

/// Creates the directory with a node's certificate, and returns the expiry time.
///
/// # Errors
/// The files exist and `--force` is not set, or there is no CA.
pub fn node(options: &CertArgs, name: &str, addresses: &[String]) -> Result<u64> {
    let folder = folder(&options.dir, name, "client.key")?;
    let authority = Authority::open(&options.dir)?;
    let new = authority.node(name, addresses, options.days.unwrap_or(DAYS))?;
    let texts = [("node.key", new.key), ("node.crt", new.certificate), (CA, authority.trusted)];
    files::write(&folder, &texts, options.force)?;
    Ok(new.end_s)
}

/// Creates the certificate of a user, and returns its expiry time.
///
/// # Errors
/// The files exist and `--force` is not set, or there is no CA.
pub fn client(options: &CertArgs, user: &str) -> Result<u64> {
    let folder = folder(&options.dir, user, "node.key")?;
    let authority = Authority::open(&options.dir)?;
    let new = authority.client(user, options.days.unwrap_or(DAYS))?;
    let texts = [("client.key", new.key), ("client.crt", new.certificate), (CA, authority.trusted)];
    match user {
        ROOT => files::write(&options.dir, &texts[..2], options.force)?,
        _ => files::write(&folder, &texts, options.force)?,
    }
    Ok(new.end_s)
}

/// Returns the directory for the files of `name`. It must not contain the key file `other`: each
/// directory is distributed as a whole, and a user who gets the key of a node has full access.
fn folder(dir: &Path, name: &str, other: &str) -> Result<PathBuf> {
    let is_file_name = !name.starts_with(['.', '-']) && !name.contains('/');
    let is_printable = !name.is_empty() && !name.chars().any(char::is_control);
    if !is_file_name || !is_printable || name.len() > NAME_BYTES_MAX {
        return Err(refused(format!(
            "{name:?} is not a valid name: it must have 1 to {NAME_BYTES_MAX} bytes, contain no \
             slash or control character, and not start with a dot or dash"
        )));
    }
    let folder = dir.join(name);
    if folder.join(other).exists() {
        let folder = folder.display();
        return Err(refused(format!(
            "{folder} already contains {other}, and a node and a user must not share a \
             directory; choose another name"
        )));
    }
    Ok(folder)
}
