//! The options of `holdfast inspect`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// The kind of file or directory to inspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InspectWhat {
    /// A table file (`*.tbl`).
    Table,
    /// A manifest file (`MANIFEST`).
    Manifest,
    /// A blob file (`*.blob`).
    Blob,
    /// A journal directory, or one of its segments (`*.journal`).
    Journal,
    /// A node's data directory, or an engine or journal directory inside it.
    Dir,
}

/// Options of `holdfast inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Kind of file or directory.
    #[arg(value_enum)]
    pub what: InspectWhat,
    /// Path of the file or directory.
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub path: PathBuf,
    /// Read all data and verify every checksum.
    #[arg(long)]
    pub verify: bool,
    /// Also print the records, escaped and truncated.
    #[arg(long)]
    pub dump: bool,
    /// Maximum number of records, and of rows in each table of the output.
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: usize,
    /// Inspect the files even if the node is running. Cannot be combined with `--verify`, because
    /// data that is being written looks corrupt.
    #[arg(long)]
    pub live: bool,
    /// Print one JSON document; same as `--output json`.
    #[arg(long)]
    pub json: bool,
}
