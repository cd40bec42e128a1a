//! Generates realistic input records for the benchmark of `holdfast load`.
//!
//! Their lengths follow those of a package index: keys of about 20 bytes, and values of about 200,
//! of which a few are twenty times as long. The text comes from a fixed vocabulary, and compresses
//! to a third of its size.

use std::fmt::Write;

use crate::driver::Random;

/// Parts of words.
const SYLLABLES: [&str; 32] = [
    "ba", "co", "de", "fi", "ga", "ha", "in", "jo", "ka", "li", "ma", "no", "or", "pa", "qui",
    "ra", "si", "ta", "un", "va", "wi", "xe", "ya", "zo", "bra", "cle", "dri", "gen", "lib", "mod",
    "net", "ser",
];
/// Number of different words.
const WORDS: u64 = 4_096;
/// Number of words that most values have at least.
const TEXT_WORDS: u64 = 10;
/// Maximum number of further words; half of all values have at most three of them.
const MORE_WORDS_MAX: u64 = 512;

/// The words of all records.
struct Vocabulary {
    random: Random,
    words: Vec<String>,
}

impl Vocabulary {
    fn new() -> Self {
        let mut random = Random::new(7);
        let mut syllable = || SYLLABLES.get(random.below(32) as usize).copied().unwrap_or_default();
        let words = (0..WORDS).map(|i| (0..2 + i % 3).map(|_| syllable()).collect()).collect();
        Self { random, words }
    }

    /// Returns a word; some are much more frequent than others.
    fn word(&mut self) -> &str {
        let bound = 1 + self.random.below(WORDS);
        let number = self.random.below(bound);
        self.words.get(number as usize).map_or("", String::as_str)
    }

    /// Returns the number of words of a text: few as a rule, and sometimes hundreds.
    fn length(&mut self) -> u64 {
        TEXT_WORDS + MORE_WORDS_MAX / (1 + self.random.below(MORE_WORDS_MAX / 2))
    }
}

/// Returns `count` records with different keys, each as a line KEY TAB VALUE. They are the same
/// every time.
pub fn records(count: u64) -> String {
    let mut vocabulary = Vocabulary::new();
    let mut text = String::new();
    for number in 0..count {
        text.push_str(vocabulary.word());
        text.push('-');
        text.push_str(vocabulary.word());
        // Writing to a string cannot fail.
        let _ = write!(text, "/{number}\t{{\"size\":{},", vocabulary.random.below(1_000_000));
        let _ = write!(text, "\"section\":\"{}\",\"description\":\"", vocabulary.word());
        for _ in 0..vocabulary.length() {
            text.push_str(vocabulary.word());
            text.push(' ');
        }
        text.push_str("\"}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::io::Write as _;

    use super::*;

    #[test]
    fn records_differ_in_key_length_and_content() {
        let text = records(2_000);
        let lines: Vec<(&str, &str)> = text.lines().filter_map(|l| l.split_once('\t')).collect();
        assert_eq!(lines.len(), 2_000);
        let keys: BTreeSet<&str> = lines.iter().map(|(key, _)| *key).collect();
        assert_eq!(keys.len(), 2_000);
        let lengths: BTreeSet<usize> = lines.iter().map(|(_, value)| value.len()).collect();
        assert!(lengths.len() > 100, "{lengths:?}");
        let mean = text.len() / 2_000;
        assert!((200..400).contains(&mean), "{mean} bytes");
        for (_, value) in lines {
            serde_json::from_str::<serde_json::Value>(value).unwrap();
        }
    }

    #[test]
    fn records_do_not_vanish_when_they_are_compressed() {
        let text = records(2_000);
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(text.as_bytes()).unwrap();
        let percent = 100 * packed.finish().unwrap().len() / text.len();
        assert!((15..60).contains(&percent), "{percent} %");
    }
}
