//! The options of `holdfast load` and `holdfast dump`.

use std::path::PathBuf;

use clap::Args;

use crate::format::Format;

/// A format that `load` reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum InputFormat {
    /// One record per line: the key, a tab, and the value.
    Tsv,
    /// One JSON object per line.
    Jsonl,
    /// Values separated by commas or semicolons, with optional quotes.
    Csv,
    /// A JSON array of records, or any other JSON that `load` detects.
    Json,
    /// The output of `consul kv export`, whose values are Base64.
    Consul,
    /// The output of `etcdctl get -w json`, whose keys and values are Base64.
    Etcd,
}

/// `holdfast load …`
#[derive(Debug, Args)]
pub struct LoadArgs {
    /// Files to load, in order; `-` is standard input.
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Resume an interrupted load of the same files.
    #[arg(long)]
    pub resume: bool,
    /// Input format [default: detected from the content].
    #[arg(long, value_enum)]
    pub format: Option<InputFormat>,
    /// Read the files as CSV with this delimiter: a punctuation character, or `tab` [default: a
    /// comma or a semicolon, detected from the content].
    #[arg(long, value_parser = delimiter, value_name = "CHARACTER")]
    pub delimiter: Option<u8>,
    /// Read the files as CSV with keys and values in these columns, counted from 1 [default: the
    /// columns named `key` and `value`, or 1,2].
    #[arg(long, value_parser = columns, value_name = "KEY,VALUE")]
    pub columns: Option<[usize; 2]>,
    /// Skip the column names, and a title above them. In CSV, this is the default for names such as
    /// `key` and `value`.
    #[arg(long, conflicts_with = "no_header")]
    pub header: bool,
    /// Load the first line as a record, even if it looks like column names.
    #[arg(long)]
    pub no_header: bool,
    /// Treat CR LF as the line ending, as in Windows files, and strip the CR from values. This is
    /// the default if all lines end in CR LF.
    #[arg(long, conflicts_with = "no_crlf")]
    pub crlf: bool,
    /// Treat only LF as the line ending, and keep a preceding CR in the value. Dumps from older
    /// versions may need this.
    #[arg(long)]
    pub no_crlf: bool,
    /// Remove the double quotes that a spreadsheet added around cells. Tabs and line feeds inside
    /// the quotes are part of the cell. This is the default in CSV.
    #[arg(long, conflicts_with = "no_quoted")]
    pub quoted: bool,
    /// Keep all quotes in keys and values, even if they look like spreadsheet quoting.
    #[arg(long)]
    pub no_quoted: bool,
    /// Also load records that were attached to a lease. They are loaded without the lease and stay
    /// until they are deleted.
    #[arg(long)]
    pub with_leased: bool,
    /// Load the output of `etcdctl get` even if it has no values, as with `--keys-only`. The keys
    /// get empty values.
    #[arg(long)]
    pub empty_values: bool,
}

/// `holdfast dump …`
#[derive(Debug, Args)]
pub struct DumpArgs {
    /// Dump only the keys that start with this prefix.
    #[arg(default_value = "")]
    pub prefix: String,
    /// Write all records in this format [default: TSV, with JSON for records that TSV cannot hold].
    /// With `tsv`, such records are skipped and the command exits with code 2.
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// Dump all keys as they were at one moment, so that no transaction appears in part.
    #[arg(long)]
    pub snapshot: bool,
}

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" | b"\t" => Ok(b'\t'),
        [byte] if byte.is_ascii_punctuation() && *byte != b'"' => Ok(*byte),
        _ => {
            Err("expected `tab` or one punctuation character other than a quote, such as ';'"
                .into())
        }
    }
}

/// Parses two column numbers, and returns them as indexes.
fn columns(text: &str) -> Result<[usize; 2], String> {
    let index = |number: &str| number.trim().parse::<usize>().ok()?.checked_sub(1);
    let both = text.split_once(',').and_then(|(key, value)| Some([index(key)?, index(value)?]));
    both.ok_or_else(|| "expected two column numbers, counted from 1, such as 1,3".into())
}
