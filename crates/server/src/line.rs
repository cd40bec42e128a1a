//! Reduces text to a single line, for the service manager and for the output of the health probe.

/// Maximum length of a line, in characters. systemd drops notifications above 4096 bytes.
const CHARACTERS_MAX: usize = 1_000;

/// Joins the lines of `text` with semicolons, replaces control characters, and limits the length.
pub(crate) fn one_line(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let printable = |character: char| if character.is_control() { ' ' } else { character };
    lines.join("; ").chars().map(printable).take(CHARACTERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_short_and_has_no_control_characters() {
        assert_eq!(one_line("ok\r\n\nwarning: a\x1bb\n"), "ok; warning: a b");
        assert_eq!(one_line(&"ä".repeat(5_000)).chars().count(), CHARACTERS_MAX);
    }
}
