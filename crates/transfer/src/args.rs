//! The options of `holdfast load` and `holdfast dump`.

use std::path::PathBuf;

use clap::Args;

use crate::format::Format;

/// `holdfast load …`
#[derive(Debug, Args)]
pub struct LoadArgs {
    /// Files to load, in order; `-` is standard input.
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Resume an interrupted load of the same files.
    #[arg(long)]
    pub resume: bool,
    /// Input format [default: detected for each line].
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// Skip the first line. If it is a title, also skip the column names below it.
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
    /// the quotes are part of the cell.
    #[arg(long, conflicts_with = "no_quoted")]
    pub quoted: bool,
    /// Keep all quotes in keys and values, even if they look like spreadsheet quoting.
    #[arg(long)]
    pub no_quoted: bool,
    /// Also load records that were attached to a lease. They are loaded without the lease and stay
    /// until they are deleted.
    #[arg(long)]
    pub with_leased: bool,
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
}
