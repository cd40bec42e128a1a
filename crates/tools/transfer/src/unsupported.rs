//! Formats that `load` does not read. They are recognized to tell the user what to do instead.
//!
//! A test runs each command that a message suggests, with the file in place of `FILE`.

/// The formats that `load` reads, for messages.
pub const FORMATS: &str = "KEY TAB VALUE lines, CSV, or JSON records {\"key\": …, \"value\": …}";

/// The reason to refuse a JSON object that is neither a record nor a response of etcd.
pub const OBJECT: &str = "is a JSON object, not a list of records; to load each value under its \
                          path, use `jq -c 'tostream | select(length == 2) | {key: (.[0] | \
                          map(tostring) | join(\"/\")), value: .[1]}' FILE | holdfast load -`";

/// Advice for UTF-32.
const CONVERT: &str = "use `iconv -f UTF-32 -t UTF-8 FILE | holdfast load -`";

/// Advice for the files of databases. Most of them hold bytes that look like TABs and line feeds.
const EXPORT: &str = "export its keys and values as CSV, TSV or JSON";
/// Advice for snapshots of etcd.
const IMPORT_ETCD: &str = "use `holdfast etcd import FILE` instead";

/// Unsupported binary formats: offset of the magic number, its bytes, description, and advice.
const MAGIC_NUMBERS: [(usize, &[u8], &str, &str); 8] = [
    (0, b"PK\x03\x04", "a zip archive or a spreadsheet", "unpack it, or save it as CSV"),
    (0, b"\xd0\xcf\x11\xe0", "a spreadsheet", "save it as CSV"),
    (9, b"\xfa\x09redis-ver", "a Redis snapshot", EXPORT),
    (16, b"\xed\xda\x0c\xed", "an etcd snapshot", IMPORT_ETCD),
    (0, b"HFETCDKS\x01\0", "an etcd snapshot of Holdfast", IMPORT_ETCD),
    (0, b"SQLite format 3\0", "an SQLite database", EXPORT),
    (0, b"\xff\xfe\0\0", "UTF-32 text", CONVERT),
    (0, b"\0\0\xfe\xff", "UTF-32 text", CONVERT),
];

/// Returns the error message for a file that has the magic number of an unsupported format.
pub fn by_magic_number(head: &[u8]) -> Option<String> {
    let has_magic =
        |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    match MAGIC_NUMBERS.iter().find(|(at, magic, ..)| has_magic(*at, magic)) {
        Some((.., what, advice)) => Some(format!("is {what}; {advice}")),
        None => holdfast_terminal::files::packed(head, "holdfast load -"),
    }
}

/// Whether a line has control characters that text does not have.
pub fn is_binary(line: &[u8]) -> bool {
    line.iter().any(|byte| *byte < b' ' && !b"\t\n\r\x0c\x1b".contains(byte))
}

/// Returns the name of the text format that most of these lines are in. They are neither blank nor
/// comments.
pub fn by_lines(lines: &[&[u8]]) -> Option<&'static str> {
    let first = lines.first()?.trim_ascii();
    let are_most = |is_one: fn(&[u8]) -> bool| {
        2 * lines.iter().filter(|line| is_one(line.trim_ascii())).count() > lines.len()
    };
    if first.starts_with(b"<?xml") || are_most(|line| line.starts_with(b"<")) {
        Some("XML or HTML")
    } else if are_most(is_assignment) {
        Some("NAME=VALUE lines (.env, properties, INI or TOML)")
    } else if first == b"---" || first.starts_with(b"%YAML") || are_most(is_yaml) {
        Some("YAML")
    } else {
        None
    }
}

/// Whether a line is `NAME=…` or `[SECTION]`.
fn is_assignment(line: &[u8]) -> bool {
    let is_section = line.starts_with(b"[") && line.ends_with(b"]");
    let rest = after_name(line.strip_prefix(b"export ").unwrap_or(line));
    is_section || rest.is_some_and(|rest| rest.trim_ascii_start().starts_with(b"="))
}

/// Whether a line is `NAME: …` or an item of a list.
fn is_yaml(line: &[u8]) -> bool {
    line.starts_with(b"- ") || matches!(after_name(line), Some([b':'] | [b':', b' ', ..]))
}

/// Returns what follows the name of a setting, if the line begins with one.
fn after_name(line: &[u8]) -> Option<&[u8]> {
    let is_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"_-./\"'".contains(byte);
    let length = line.iter().take_while(is_name).count();
    line.get(length..).filter(|_| length > 0)
}
