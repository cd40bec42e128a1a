//! Parses the scripts of `holdfast txn`, each of which is one transaction.
//!
//! ```text
//! if balance/a = 10          one compare a line; all must hold
//! if balance/b exists
//! then
//! put balance/a 5
//! incr balance/b 5
//! else
//! get balance/a
//! ```

use holdfast_client::Operation;

/// A condition of a compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// The value equals this string (`true`), or differs from it (`false`).
    Value(bool, String),
    /// The key exists, or does not.
    Exists(bool),
    /// The last change of the key has this revision.
    Revision(u64),
    /// The key has this version.
    Version(u64),
}

/// A parsed script.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Script {
    /// The compares; all must hold for `success` to run.
    pub compares: Vec<(String, Test)>,
    /// The operations that run if all compares hold.
    pub success: Vec<Operation>,
    /// The operations that run otherwise.
    pub failure: Vec<Operation>,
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
                script.compares.push(((*key).to_owned(), test(rest).map_err(fail)?));
            }
            operation => {
                let step = step(operation).map_err(fail)?;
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

fn test(words: &[&str]) -> Result<Test, String> {
    match words {
        ["exists"] => Ok(Test::Exists(true)),
        ["missing"] => Ok(Test::Exists(false)),
        ["=", value] => Ok(Test::Value(true, (*value).to_owned())),
        ["!=", value] => Ok(Test::Value(false, (*value).to_owned())),
        ["revision", "=", n] => Ok(Test::Revision(number(n)?)),
        ["version", "=", n] => Ok(Test::Version(number(n)?)),
        _ => {
            Err("invalid condition; expected KEY = VALUE, KEY != VALUE, KEY exists, KEY missing, \
             KEY revision = N or KEY version = N"
                .into())
        }
    }
}

fn step(words: &[&str]) -> Result<Operation, String> {
    let own = str::to_owned;
    Ok(match *words {
        ["put", key, value] => Operation::put(own(key), own(value)),
        ["put", key, value, "keep-expiry"] => Operation::put(own(key), own(value)).keep_expiry(),
        ["del", key] => Operation::delete(own(key)),
        ["get", key] => Operation::get(own(key)),
        ["incr", key] => Operation::increment(own(key), 1),
        ["incr", key, by] => Operation::increment(own(key), number(by)?),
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
            return Err(
                "invalid operation; expected put KEY VALUE [keep-expiry], del KEY, get KEY, \
                 incr KEY [BY], get-prefix PREFIX [LIMIT], get-range START END [LIMIT], \
                 del-prefix PREFIX or del-range START END"
                    .into(),
            );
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
    use super::*;

    #[test]
    fn compares_then_and_else_are_told_apart() {
        let script = parse(
            "# move\nif a = \"1 0\"\nif b missing\nthen\nput a \"x\\ty\"\nincr n -3\nelse\nget a\n",
        )
        .unwrap();
        assert_eq!(
            script.compares,
            [
                ("a".to_owned(), Test::Value(true, "1 0".to_owned())),
                ("b".to_owned(), Test::Exists(false))
            ]
        );
        assert_eq!(script.success, [Operation::put("a", "x\ty"), Operation::increment("n", -3)]);
        assert_eq!(script.failure, [Operation::get("a")]);
    }

    #[test]
    fn a_script_may_have_a_byte_order_mark_and_line_ends_of_windows() {
        let script = parse("\u{feff}put a 1\r\nget a\r\n").unwrap();
        assert_eq!(script.success, [Operation::put("a", "1"), Operation::get("a")]);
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
            ("incr a x", "line 1: \"x\" is not a number"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(clause), "{error}");
        }
    }
}
