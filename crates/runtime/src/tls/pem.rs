//! PEM files, which are read completely or not at all.
//!
//! The format allows any text beside its sections, so a parser silently skips a section whose first
//! line is damaged, and whatever else was appended to the file.

use rustls::pki_types::pem::PemObject;

/// Returns the sections of `text` with this `label`, such as `CERTIFICATE`. Comments, descriptions
/// and sections of other kinds may stand beside them.
///
/// # Errors
/// The problem, as a sentence without the name of the file. It quotes nothing, because the file may
/// contain a key.
pub fn sections<T: PemObject>(text: &[u8], label: &str) -> Result<Vec<T>, String> {
    let found: Result<Vec<T>, _> = T::pem_slice_iter(text).collect();
    let found = found.map_err(|_| "is not in PEM format, or cut off")?;
    if found.is_empty() {
        return Ok(found);
    }
    let marker = format!("{label}-----");
    let mut markers = 0;
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
        let is_html = line.starts_with(b"<") && line.windows(2).any(|pair| pair == b"</");
        if is_html || line.iter().any(is_binary) {
            return Err(format!("has HTML or binary data in line {number}, beside PEM sections"));
        }
        if !line.starts_with(b"#") {
            markers += line.windows(marker.len()).filter(|at| *at == marker.as_bytes()).count();
        }
    }
    if markers != 2 * found.len() {
        return Err(format!(
            "has a section that cannot be read: each one begins with the line \
             `-----BEGIN {label}-----`, with nothing before it"
        ));
    }
    Ok(found)
}
