//! The grammar of `holdfast undelete`, which restores deleted keys from their retained old versions
//! (the *history*) or from backups. Doc comments of arguments are the help text.

use std::time::Duration;

use clap::{ArgGroup, Args, ValueHint};

use crate::args::values::duration;
use crate::backup::store::{ArchiveOptions, ClusterChoice};
use crate::confirm::Confirmation;

/// `holdfast undelete …`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("deletions").args(["since", "revision"]))]
pub struct UndeleteArgs {
    /// Put back keys with this prefix; an empty prefix means all keys. Requires --since or
    /// --revision.
    #[arg(long, value_name = "P", requires = "deletions")]
    pub prefix: Option<String>,
    /// Interpret escapes in the prefix (`\xe9`, `\n`, `\\`), as printed by `scan --escaped`.
    #[arg(long, requires = "prefix")]
    pub escaped: bool,
    /// Undo all deletions within this duration, such as 10m.
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "prefix")]
    pub since: Option<Duration>,
    /// Undo the deletion at this revision. Each range counts its own revisions, so write
    /// RANGE:REVISION as `--since` lists it, and separate several with commas.
    #[arg(long, value_name = "[RANGE:]R", value_parser = revision, value_delimiter = ',')]
    #[arg(requires = "prefix")]
    pub revision: Vec<RangeRevision>,
    /// Read the deletions that the history no longer has from the backups in this store: a
    /// directory, or an s3://, gs:// or az:// URL.
    #[arg(long, value_name = "STORE", value_hint = ValueHint::DirPath)]
    pub from: Option<String>,
    /// Proceed although keys may stay deleted or get outdated values, because some revisions are no
    /// longer available or some deletions are uncertain.
    #[arg(long)]
    pub allow_partial: bool,
    /// Also undo the deletions whose time or revision is not known precisely enough to decide
    /// whether they are selected.
    #[arg(long)]
    pub include_uncertain: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirmation: Confirmation,
    /// The cluster that the backups are of.
    #[command(flatten)]
    pub choice: ClusterChoice,
    /// The keys and credentials of the store.
    #[command(flatten)]
    pub options: ArchiveOptions,
}

/// A revision of one range (shard), or of any range if `range` is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeRevision {
    /// The ID of the range.
    pub range: Option<u64>,
    /// The revision.
    pub revision: u64,
}

fn revision(text: &str) -> Result<RangeRevision, String> {
    let number = |part: &str| {
        let parsed = part.parse().ok().filter(|number| *number > 0);
        parsed.ok_or("expected a revision such as 1524, or a range and a revision such as 7:1524")
    };
    let (range, revision) = text.split_once(':').map_or((None, text), |(a, b)| (Some(a), b));
    Ok(RangeRevision { range: range.map(number).transpose()?, revision: number(revision)? })
}
