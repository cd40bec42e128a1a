//! PEM files, which are read completely or not at all.
//!
//! The format allows any text beside its sections, so a parser silently skips a section whose first
//! line is damaged, and whatever else was appended to the file.

use rustls::pki_types::pem::PemObject;

/// Returns the sections of `text` with this `label`, such as `CERTIFICATE`. Comments, descriptions
/// and sections of other kinds may stand beside them, and padding may follow them.
///
/// # Errors
/// The problem, as a sentence without the name of the file. It quotes nothing, because the file may
/// contain a key.
pub fn sections<T: PemObject>(text: &[u8], label: &str) -> Result<Vec<T>, String> {
    let found: Result<Vec<T>, _> = T::pem_slice_iter(text).collect();
    let found = found.map_err(|_| "is not in PEM format, or is truncated")?;
    if found.is_empty() {
        return Ok(found);
    }
    let wanted = ["BEGIN", "END"].map(|word| format!("{word} {label}-----"));
    let mut markers = 0;
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let last = line.iter().rposition(|byte| !is_padding(*byte) && !byte.is_ascii_whitespace());
        let line = last.and_then(|last| line.get(..=last)).unwrap_or_default().trim_ascii();
        let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
        let is_html = line.starts_with(b"<") && line.windows(2).any(|pair| pair == b"</");
        if is_html || line.iter().any(is_binary) {
            return Err(format!(
                "contains HTML or binary data in line {number}, outside its PEM sections"
            ));
        }
        if !line.starts_with(b"#") {
            for marker in wanted.iter().map(String::as_bytes) {
                markers += line.windows(marker.len()).filter(|at| *at == marker).count();
            }
        }
    }
    if markers != 2 * found.len() {
        return Err(format!(
            "has a section that cannot be read: each section must start with \
             `-----BEGIN {label}-----` at the beginning of a line"
        ));
    }
    Ok(found)
}

/// Whether tools append this byte to a complete text: the terminator of a C string, or the
/// end-of-file character of DOS.
pub(super) fn is_padding(byte: u8) -> bool {
    matches!(byte, 0 | 0x1a)
}
