//! Paraphrases of standard terms, and how to find them in prose.
//!
//! Only phrases that are almost never the right choice in this project are listed. Words that are
//! often legitimate, such as "end", "call" or "name", are left to the author.

/// Each standard term, with the paraphrases that are rejected in its place.
const TERMS: [(&str, &[&str]); 22] = [
    ("response", &["an answer", "the answer to", "its answer", "their answers", "no answer"]),
    ("CPU time", &["processor time"]),
    ("p99", &["99 % below", "99% below", "50 % below", "50% below"]),
    ("throughput", &["rate of calls", "calls a second", "calls per second"]),
    ("exit", &["ends with exit code", "end with exit code", "ended with exit code"]),
    ("continue", &["go on", "goes on", "going on", "went on", "gone on"]),
    ("bootstrap", &["found a cluster", "found the cluster", "founds", "founded", "founding"]),
    ("in flight, in progress", &["under way"]),
    ("disk space", &["no room", "has room", "have room", "is room", "with room", "of room"]),
    ("permanently", &["for good"]),
    ("gracefully", &["stop in order", "stops in order", "stopped in order", "node in order"]),
    ("previous", &["former"]),
    ("CA", &["the authority", "an authority", "its authority", "another authority"]),
    ("TLS", &["encrypted connections"]),
    ("authenticate", &["prove who you are", "show a token", "show a certificate"]),
    ("make target, command", &["verb", "verbs"]),
    ("unreachable", &["is silent", "are silent", "silent node", "silent nodes"]),
    ("writes that add data", &["growth is refused", "refuses growth", "accepts growth"]),
    ("available, healthy", &["everything is served"]),
    ("directory", &["folder", "folders"]),
    ("transfer", &["hand over", "hands over", "handed over", "handing over", "hands its"]),
    ("target", &["aim", "aims"]),
];

/// A paraphrase in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Paraphrase {
    /// The line on which it starts, counted from 1.
    pub line: usize,
    /// The phrase, in lower case.
    pub phrase: &'static str,
    /// The standard term to write instead.
    pub term: &'static str,
}

/// Returns the paraphrases in `text`, in the order of their lines. A phrase may span lines. Code
/// spans, parts of identifiers and paths, and quoted names such as JSON fields are not prose.
pub fn paraphrases(text: &str) -> Vec<Paraphrase> {
    let prose = without_code_spans(text).to_lowercase();
    let mut found = Vec::new();
    for (term, phrases) in TERMS {
        for &phrase in phrases {
            let first_word = phrase.split(' ').next().unwrap_or(phrase);
            for (start, _) in prose.match_indices(first_word) {
                let (before, rest) = prose.split_at(start);
                let after = strip_phrase(rest, phrase);
                if after.is_some_and(|after| !is_part_of_a_name(before, phrase, after)) {
                    let line = before.matches('\n').count() + 1;
                    found.push(Paraphrase { line, phrase, term });
                }
            }
        }
    }
    found.sort_by_key(|paraphrase| paraphrase.line);
    found
}

/// Replaces what stands between backticks with underscores. Fenced blocks are kept: their comments
/// and sample output are read as prose.
fn without_code_spans(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut is_code = false;
    for line in text.lines() {
        is_code &= !line.trim().is_empty();
        for c in line.replace("```", "").chars() {
            is_code ^= c == '`';
            kept.push(if is_code { '_' } else { c });
        }
        kept.push('\n');
    }
    kept
}

/// Returns what follows `phrase` if `text` starts with it. Line breaks, with the comment marks and
/// backslashes around them, count as spaces.
fn strip_phrase<'a>(text: &'a str, phrase: &str) -> Option<&'a str> {
    let mut words = phrase.split(' ');
    let first = text.strip_prefix(words.next()?)?;
    words.try_fold(first, |rest, word| {
        let next = rest.trim_start_matches(|c: char| c.is_whitespace() || "/#\\".contains(c));
        next.strip_prefix(word).filter(|_| next.len() < rest.len())
    })
}

/// Whether `phrase`, between `before` and `after`, is part of a word, an identifier or a path.
fn is_part_of_a_name(before: &str, phrase: &str, after: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let is_continued = after.strip_prefix(['.', '-']).unwrap_or(after).starts_with(is_word);
    let is_quoted = before.ends_with('"') && after.starts_with('"') && !phrase.contains(' ');
    before.ends_with(|c| is_word(c) || "-./${".contains(c))
        || before.ends_with("::")
        || after.starts_with('/')
        || is_continued
        || is_quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<(usize, &'static str)> {
        paraphrases(text).into_iter().map(|found| (found.line, found.phrase)).collect()
    }

    #[test]
    fn paraphrases_are_found_in_any_case_and_across_lines() {
        assert_eq!(found("Found a cluster."), [(1, "found a cluster")]);
        assert_eq!(found("Duration, 99 % below"), [(1, "99 % below")]);
        assert_eq!(found("a\n/// the processor\n/// time"), [(2, "processor time")]);
        assert_eq!(found("```sh\nls  # in the folder\n```"), [(2, "folder")]);
        assert_eq!(found("\"for good\""), [(1, "for good")]);
    }

    #[test]
    fn names_and_longer_words_are_not_paraphrases() {
        let text = "`FOUNDING`, {\"aim\":1}, aims_met, --folder, founding.rs, {folder}, \
                    a::founding, verbose, a claim, cargo only, we go once, undergo one";
        assert_eq!(found(text), []);
    }
}
