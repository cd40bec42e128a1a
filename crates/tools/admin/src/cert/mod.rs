//! `holdfast cert`: the certificates of a cluster, made and checked.
//!
//! ```text
//! certs/                    the folder for --dir
//!   ca.crt                  the authority, which all nodes and clients trust
//!   ca.key                  its key, which signs the others: it is needed on no node
//!   client.crt  client.key  the administrator, root
//!   NAME/                   a folder for the machine of a node: node.crt, node.key, ca.crt
//!   USER/                   a folder for another user: client.crt, client.key, ca.crt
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

/// Days for which an authority is valid.
pub const CA_DAYS: u32 = 3_650;
/// Days for which the certificates of nodes and users are valid.
const DAYS: u32 = 365;
/// The administrator, whose certificate is beside that of the authority.
pub const ROOT: &str = "root";
/// Largest name in a certificate.
const NAME_BYTES_MAX: usize = 64;

/// Runs `holdfast cert …`.
///
/// # Errors
/// Something exists already, is missing or cannot be used. The text names the file and the remedy.
pub fn run(form: Output, command: &Cert) -> Result<Exit> {
    let (made, end_s) = match command {
        Cert::Ca { keep_old, made } => {
            let is_replaced = !keep_old && made.dir.join(CA).exists();
            let end_s = found(made, *keep_old)?;
            if is_replaced {
                output::note(
                    "nodes and clients with this ca.crt no longer trust certificates signed by \
                     the previous CA; run `holdfast cert check` to list them",
                );
            }
            (vec![made.dir.join(CA), made.dir.join(CA_KEY)], end_s)
        }
        Cert::Node { name, addresses, made } => {
            (vec![made.dir.join(name)], node(made, name, addresses)?)
        }
        Cert::Client { user, made } => {
            let end_s = client(made, user)?;
            let root = ["client.crt", "client.key"].map(|name| made.dir.join(name)).to_vec();
            (if user == ROOT { root } else { vec![made.dir.join(user)] }, end_s)
        }
        Cert::Check { dir } => return check::run(form, dir),
    };
    let names: Vec<String> = made.iter().map(|path| path.display().to_string()).collect();
    let until = date(end_s);
    output::line(&match form {
        Output::Json => json!({ "made": names, "until": until }).to_string(),
        _ => format!("created {}, valid until {until}", names.join(" and ")),
    })?;
    Ok(Exit::Done)
}

/// Makes an authority; returns the last second of its validity, counted from 1970. With `keep_old`
/// the current ones are still trusted.
///
/// # Errors
/// One exists and is not to be replaced, or the folder cannot be written.
pub fn found(made: &CertArgs, keep_old: bool) -> Result<u64> {
    let path = made.dir.join(CA);
    if path.exists() && !made.force {
        let folder = word(made.dir.display());
        return Err(refused(format!(
            "{} already exists; run `holdfast cert ca --dir {folder} --force --keep-old` to \
             create a new CA and keep trusting the current one until all certificates are \
             replaced",
            path.display()
        )));
    }
    let mut new = authority::found(made.days.unwrap_or(CA_DAYS))?;
    if keep_old {
        let old = files::read(&path);
        let old = old.map_err(|problem| refused(format!("{} {problem}", path.display())))?;
        let valid = old.iter().filter(|(old, _)| old.not_after_s > authority::now_s());
        new.certificate.extend(valid.map(|(_, der)| files::pem("CERTIFICATE", der)));
    }
    let texts = [(CA_KEY, new.key), (CA, new.certificate)];
    files::write(&made.dir, &texts, made.force)?;
    Ok(new.end_s)
}

/// Makes the folder of a node; returns the last second of its validity.
///
/// # Errors
/// It exists and is not to be replaced, or there is no authority.
pub fn node(made: &CertArgs, name: &str, addresses: &[String]) -> Result<u64> {
    let folder = folder(&made.dir, name, "client.key")?;
    let authority = Authority::open(&made.dir)?;
    let new = authority.node(name, addresses, made.days.unwrap_or(DAYS))?;
    let texts = [("node.key", new.key), ("node.crt", new.certificate), (CA, authority.trusted)];
    files::write(&folder, &texts, made.force)?;
    Ok(new.end_s)
}

/// Makes the certificate of a user; returns the last second of its validity.
///
/// # Errors
/// It exists and is not to be replaced, or there is no authority.
pub fn client(made: &CertArgs, user: &str) -> Result<u64> {
    let folder = folder(&made.dir, user, "node.key")?;
    let authority = Authority::open(&made.dir)?;
    let new = authority.client(user, made.days.unwrap_or(DAYS))?;
    let texts = [("client.key", new.key), ("client.crt", new.certificate), (CA, authority.trusted)];
    match user {
        ROOT => files::write(&made.dir, &texts[..2], made.force)?,
        _ => files::write(&folder, &texts, made.force)?,
    }
    Ok(new.end_s)
}

/// Returns the folder for the files of `name`. It must not hold the key `other`: folders are given
/// away, and a user who has the key of a node can do everything.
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
