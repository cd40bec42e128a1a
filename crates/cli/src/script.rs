//! Parses the scripts of `holdfast txn`, each of which is one transaction.
//!
//! ```text
//! if balance/a = 10          one compare a line; all must hold
//! if balance/b exists
//! if-prefix holds/ empty
//! then
//! put balance/a 5
//! incr balance/b 5
//! else
//! get balance/a
//! ```

use holdfast_client::{Compare, Digest, Error, Operation, Relation, Revision};
use holdfast_model::parse_duration;

/// A parsed script.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Script {
    /// The compares; all must hold for `success` to run.
    pub compares: Vec<Compare>,
    /// The operations that run if all compares hold.
    pub success: Vec<Step>,
    /// The operations that run otherwise.
    pub failure: Vec<Step>,
}

/// An operation of a script.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The operation to send.
    pub operation: Operation,
    /// The prefix that it reads, if it is a `get-prefix`.
    pub read_prefix: Option<String>,
}

/// The section of a script to which the next line belongs.
#[derive(Clone, Copy, PartialEq)]
enum Section {
    If,
    Then,
    Else,
}

/// Parses a script. A script without `if` and `then` is a list of operations.
///
/// # Errors
/// The line number and the mistake.
pub fn parse(text: &str) -> Result<Script, String> {
    let mut script = Script::default();
    let mut section = Section::If;
    // Editors may begin a file with a byte order mark.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    for (number, line) in text.lines().enumerate() {
        let fail = |problem: String| format!("line {}: {problem}", number + 1);
        let words = words(line).map_err(fail)?;
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            [] => {}
            [word, ..] if word.starts_with('#') => {}
            ["then"] if section == Section::If => section = Section::Then,
            ["else"] if section != Section::Else => section = Section::Else,
            ["if", key, rest @ ..] if section == Section::If => {
                script.compares.push(key_compare(key, rest).map_err(fail)?);
            }
            ["if-prefix", rest @ ..] if section == Section::If => {
                script.compares.push(prefix_compare(rest).map_err(fail)?);
            }
            words => {
                let step = step(words).map_err(fail)?;
                if section == Section::Else {
                    script.failure.push(step);
                } else {
                    section = Section::Then;
                    script.success.push(step);
                }
            }
        }
    }
    Ok(script)
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{text:?} is not a number"))
}

fn key_compare(key: &str, words: &[&str]) -> Result<Compare, String> {
    let key = key.to_owned();
    match *words {
        ["exists"] => Ok(Compare::exists(key)),
        ["missing"] => Ok(Compare::missing(key)),
        ["=", value] => Ok(Compare::value(key, Relation::Equal, value.to_owned())),
        ["!=", value] => Ok(Compare::value(key, Relation::NotEqual, value.to_owned())),
        ["revision", "=", n] => Ok(Compare::revision(key, Relation::Equal, Revision(number(n)?))),
        ["version", "=", n] => Ok(Compare::version(key, Relation::Equal, number(n)?)),
        _ => {
            Err("invalid condition; expected KEY = VALUE, KEY != VALUE, KEY exists, KEY missing, \
             KEY revision = N or KEY version = N"
                .into())
        }
    }
}

fn prefix_compare(words: &[&str]) -> Result<Compare, String> {
    match *words {
        [prefix, "empty"] => Ok(Compare::prefix_empty(prefix.to_owned())),
        [prefix, "digest", "=", text] => {
            let digest: Digest = text.parse().map_err(|_: Error| {
                format!("{text:?} is not a digest; use the one that `get-prefix` prints")
            })?;
            Ok(Compare::prefix_digest(prefix.to_owned(), digest))
        }
        _ => Err("invalid condition; expected PREFIX empty or PREFIX digest = DIGEST".into()),
    }
}

fn step(words: &[&str]) -> Result<Step, String> {
    let read_prefix = match *words {
        ["get-prefix", prefix, ..] => Some(prefix.to_owned()),
        _ => None,
    };
    Ok(Step { operation: operation(words)?, read_prefix })
}

fn operation(words: &[&str]) -> Result<Operation, String> {
    let own = str::to_owned;
    let duration = |text| parse_duration(text).map_err(|error| error.to_string());
    Ok(match *words {
        ["put", key, value] => Operation::put(own(key), own(value)),
        ["put", key, value, "keep-expiry"] => Operation::put(own(key), own(value)).keep_expiry(),
        ["del", key] => Operation::delete(own(key)),
        ["get", key] => Operation::get(own(key)),
        ["incr", key] => Operation::increment(own(key), 1),
        ["incr", key, by] => Operation::increment(own(key), number(by)?),
        ["put", key, value, "ttl", ttl] => Operation::put(own(key), own(value)).ttl(duration(ttl)?),
        ["put", _, _, "initial-ttl", ttl]
        | ["incr", _, "initial-ttl", ttl]
        | ["incr", _, _, "initial-ttl", ttl] => {
            operation(&words[..words.len() - 2])?.initial_ttl(duration(ttl)?)
        }
        // An empty word most often comes from an unset variable.
        ["del-prefix", ""] => {
            return Err(
                "the prefix is empty and matches every key; use `del --all --atomic`".into()
            );
        }
        ["del-range", "", _] => return Err("START must not be empty".into()),
        ["get-range" | "del-range", _, "", ..] => return Err("END must not be empty".into()),
        ["get-prefix", prefix] => Operation::get_prefix(own(prefix), 0),
        ["get-prefix", prefix, limit] => Operation::get_prefix(own(prefix), number(limit)?),
        ["get-range", start, end] => Operation::get_interval(own(start), own(end), 0),
        ["get-range", start, end, limit] => {
            Operation::get_interval(own(start), own(end), number(limit)?)
        }
        ["del-prefix", prefix] => Operation::delete_prefix(own(prefix)),
        ["del-range", start, end] => Operation::delete_range(own(start), own(end)),
        _ => {
            return Err("invalid operation; expected put KEY VALUE [ttl TTL | initial-ttl TTL | \
                 keep-expiry], del KEY, get KEY, incr KEY [BY] [initial-ttl TTL], \
                 get-prefix PREFIX [LIMIT], get-range START END [LIMIT], del-prefix PREFIX or \
                 del-range START END"
                .into());
        }
    })
}

/// Splits a line at white space; `"…"` keeps it, with `\" \\ \n \t` inside.
fn words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut chars = line.chars().peekable();
    loop {
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        match chars.peek() {
            None => return Ok(words),
            Some('"') => {
                chars.next();
                words.push(quoted(&mut chars)?);
            }
            Some(_) => {
                let mut word = String::new();
                while let Some(c) = chars.next_if(|c| !c.is_whitespace()) {
                    word.push(c);
                }
                words.push(word);
            }
        }
    }
}

fn quoted(chars: &mut impl Iterator<Item = char>) -> Result<String, String> {
    let mut word = String::new();
    loop {
        match chars.next() {
            None => return Err("the closing quote is missing".into()),
            Some('"') => return Ok(word),
            Some('\\') => match chars.next() {
                Some('n') => word.push('\n'),
                Some('t') => word.push('\t'),
                Some(c @ ('"' | '\\')) => word.push(c),
                other => return Err(format!("unknown escape \\{}", other.unwrap_or(' '))),
            },
            Some(c) => word.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn operations(steps: Vec<Step>) -> Vec<Operation> {
        steps.into_iter().map(|step| step.operation).collect()
    }

    #[test]
    fn compares_then_and_else_are_told_apart() {
        let script = parse(
            "# move\nif a = \"1 0\"\nif b missing\nthen\nput a \"x\\ty\"\nincr n -3\nelse\nget a\n",
        )
        .unwrap();
        let compares = [Compare::value("a", Relation::Equal, "1 0"), Compare::missing("b")];
        assert_eq!(script.compares, compares);
        let success = [Operation::put("a", "x\ty"), Operation::increment("n", -3)];
        assert_eq!(operations(script.success), success);
        assert_eq!(operations(script.failure), [Operation::get("a")]);
    }

    #[test]
    fn conditions_on_prefixes_mix_with_those_on_keys() {
        let text = "if-prefix p/ empty\nif a exists\nif-prefix q/ digest = 2-00000000000000ff";
        let digest = Compare::prefix_digest("q/", "2-00000000000000ff".parse().unwrap());
        let compares = [Compare::prefix_empty("p/"), Compare::exists("a"), digest];
        assert_eq!(parse(text).unwrap().compares, compares);
    }

    #[test]
    fn initial_ttl_follows_a_put_or_an_increment() {
        let text =
            "put a initial-ttl initial-ttl 1m\nincr b initial-ttl 60\nincr c 2 initial-ttl 1m";
        let expected = [
            Operation::put("a", "initial-ttl"),
            Operation::increment("b", 1),
            Operation::increment("c", 2),
        ];
        let expected = expected.map(|operation| operation.initial_ttl(Duration::from_secs(60)));
        assert_eq!(operations(parse(text).unwrap().success), expected);
    }

    #[test]
    fn ttl_follows_a_put() {
        let put = Operation::put("a", "ttl").ttl(Duration::from_secs(60));
        assert_eq!(operations(parse("put a ttl ttl 1m").unwrap().success), [put]);
    }

    #[test]
    fn a_script_may_have_a_byte_order_mark_and_line_ends_of_windows() {
        let script = parse("\u{feff}put a 1\r\nget a\r\n").unwrap();
        assert_eq!(operations(script.success), [Operation::put("a", "1"), Operation::get("a")]);
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        for (text, clause) in [
            ("put a", "line 1: invalid operation"),
            ("if a ~ b", "line 1: invalid condition"),
            ("then\nif a = b", "line 2: invalid operation"),
            ("put a \"b", "line 1: the closing quote"),
            ("del-prefix \"\"", "line 1: the prefix is empty"),
            ("del-range a \"\"", "line 1: END must not"),
            ("del-range \"\" a", "line 1: START must not"),
            ("if-prefix p/", "line 1: invalid condition"),
            ("if-prefix p/ digest = 7", "line 1: \"7\" is not a digest"),
            ("put a b keep-expiry initial-ttl 5s", "line 1: invalid operation"),
            ("incr a x", "line 1: \"x\" is not a number"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(clause), "{error}");
        }
    }
}
