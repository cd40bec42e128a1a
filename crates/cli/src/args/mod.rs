//! The grammar of the command line: global options and top-level commands.
//!
//! Each group of commands has a module of its own. Doc comments of commands and arguments are the
//! help text.

mod auth;
mod cluster;
pub mod errors;
pub mod help;
mod keyspace;
mod local;
#[cfg(test)]
mod reference;
pub mod settings;
mod tenant;
mod undelete;
mod values;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::EnumValueParser;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, Parser, Subcommand, ValueEnum, ValueHint};
use holdfast_admin::cert::args::Cert;
use holdfast_bench::args::BenchArgs;
use holdfast_inspect::InspectArgs;
use holdfast_model::limits::{REQUEST_DEADLINE_DEFAULT, REQUEST_DEADLINE_MAX};
use holdfast_runtime::tls::Files;
use holdfast_transfer::args::{DumpArgs, LoadArgs};

use crate::args::settings::Unquoted;
use crate::args::values::duration;

pub use auth::{Auth, AuthKey, AuthRole, AuthUser};
pub use cluster::{Cluster, LeadersArgs};
pub use holdfast_model::SIZE_UNITS;
pub use holdfast_terminal::output::Output;
pub use keyspace::{Compaction, Keyspace, KeyspaceKind, LimitArgs, SplitArgs, Splits};
pub use local::{Local, LocalArgs};
pub use tenant::{AddTenant, AlterTenant, Tenant, TenantAccess, TenantStorage};
pub use undelete::{RangeRevision, UndeleteArgs};
pub use values::{Verbs, time_limit};

const EXAMPLES: &str = "Examples:
  holdfast local start                      Start three nodes on this machine
  holdfast put greeting hello               Write a key
  holdfast get greeting                     Read a key
  holdfast put session/42 open --ttl 30s    Write a key that expires after 30 seconds
  holdfast scan session/                    List the keys with a prefix
  holdfast watch config/                    Print changes as they happen
  holdfast lock deploy -- ./deploy.sh       Run a command while holding a lock
  holdfast cluster status                   Show the status of every node";

/// Command-line client for Holdfast, a strongly consistent key-value store.
///
/// Exit codes: 0 success; 1 negative result (missing key, failed condition); 2 usage error or
/// invalid input; 3 server or network error (the failed request changed nothing); 4 outcome
/// unknown.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version, max_term_width = 100)]
#[command(after_help = EXAMPLES)]
pub struct Cli {
    /// Comma-separated client addresses of the cluster; one reachable node is enough. If unset, the
    /// endpoints of the profile are used, then those of the local cluster in the current directory,
    /// then the default.
    #[arg(
        long,
        global = true,
        env = "HOLDFAST_ENDPOINTS",
        default_value = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403",
        value_delimiter = ','
    )]
    pub endpoints: Vec<String>,
    /// Keyspace to use.
    #[arg(long, global = true, env = "HOLDFAST_KEYSPACE", default_value = "default")]
    pub keyspace: String,
    /// Whether `--keyspace` or `HOLDFAST_KEYSPACE` was given.
    #[arg(skip)]
    pub is_keyspace_given: bool,
    /// Whether `--keyspace` was given on the command line, not only in the environment.
    #[arg(skip)]
    pub has_keyspace_flag: bool,
    /// Token or API key to authenticate with. Prefer HOLDFAST_TOKEN, because other users of this
    /// machine can read command-line arguments.
    #[arg(long, global = true, env = "HOLDFAST_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Connect with TLS, and verify the nodes against the CA certificates in this file.
    #[arg(long = "ca", global = true, value_name = "FILE", env = "HOLDFAST_CA")]
    #[arg(value_hint = ValueHint::FilePath)]
    pub ca_file: Option<OsString>,
    /// Client certificate to authenticate with.
    #[arg(long = "cert", global = true, value_name = "FILE", env = "HOLDFAST_CERT")]
    #[arg(value_hint = ValueHint::FilePath)]
    pub certificate_file: Option<OsString>,
    /// Private key of the client certificate.
    #[arg(long = "key", global = true, value_name = "FILE", env = "HOLDFAST_KEY")]
    #[arg(value_hint = ValueHint::FilePath)]
    pub key_file: Option<OsString>,
    /// Whether the command line itself names a certificate or its key, see [`is_typed`].
    #[arg(skip)]
    pub has_certificate_flag: bool,
    /// The TLS files to use, which the module `profile` takes from the options or the user's
    /// configuration file.
    #[arg(skip)]
    pub tls: Option<Files>,
    /// Output format. `holdfast local` ignores the environment variable.
    #[arg(short, long, global = true, env = "HOLDFAST_OUTPUT", value_enum)]
    #[arg(default_value_t = Output::Table, ignore_case = true)]
    #[arg(value_parser = Unquoted(EnumValueParser::<Output>::new()))]
    pub output: Output,
    /// Time limit, 5s by default and at most 60s. Commands that wait accept longer limits: by
    /// default `cluster wait` waits for 60s, and `lock`, `elect` and commands with `--wait` wait
    /// indefinitely. `cluster init`, `keyspace create` and `keyspace drop` always wait up to 60s.
    #[arg(long = "timeout", value_name = "LIMIT", global = true, env = "HOLDFAST_TIMEOUT")]
    #[arg(value_parser = Unquoted(time_limit))]
    pub given_timeout: Option<Duration>,
    /// Have the first endpoint serve or reject the request itself, without forwarding it to another
    /// node.
    #[arg(long, global = true)]
    pub direct: bool,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Time limit of one call.
    pub fn timeout(&self) -> Duration {
        let limit = self.given_timeout.unwrap_or(REQUEST_DEADLINE_DEFAULT);
        if self.command.waits() { limit.min(REQUEST_DEADLINE_MAX) } else { limit }
    }
}

/// The read level to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Read {
    /// Sees every write that was acknowledged before the read started.
    Linearizable,
    /// Like linearizable, but without a quorum round trip; assumes that clock rates differ by less
    /// than 10%.
    Lease,
    /// Served by any replica and possibly stale; `get` prints the maximum staleness.
    Follower,
}

/// Options of reads.
#[derive(Clone, Copy, Debug, Args)]
pub struct ReadArgs {
    /// Read level, which trades consistency for latency.
    #[arg(long, value_enum, default_value_t = Read::Linearizable)]
    pub read: Read,
    /// Reject a result that may be staler than this duration; requires `--read follower`.
    #[arg(long, value_parser = duration)]
    pub max_staleness: Option<Duration>,
}

/// The option of writes that can require a lock.
#[derive(Clone, Copy, Debug, Args)]
pub struct GuardArgs {
    /// Write only while the lock of the enclosing `holdfast lock` (HOLDFAST_GUARD) is held; exit
    /// with code 3 if it was lost.
    #[arg(long)]
    pub guarded: bool,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a key.
    ///
    /// Prints the revision of the change. Each range counts its own revisions, so revisions of keys
    /// in different ranges cannot be compared. Keys with the same {tag} are in the same range.
    #[command(visible_alias = "set")]
    Put {
        /// Key to write.
        key: String,
        /// Value to write; `-` reads it from standard input.
        value: String,
        /// Expire the key after this duration, from 1s to ten years.
        #[arg(long, value_parser = duration)]
        ttl: Option<Duration>,
        /// Expire the key after this duration if this write creates it. An existing key keeps its
        /// TTL or lease.
        #[arg(long, value_name = "TTL", value_parser = duration)]
        #[arg(conflicts_with_all = ["ttl", "keep_expiry"])]
        initial_ttl: Option<Duration>,
        /// Keep the TTL or lease of the key, which must exist. By default, a write removes them.
        #[arg(long, conflicts_with_all = ["ttl", "if_absent"])]
        keep_expiry: bool,
        /// Write only if the key does not exist.
        #[arg(long, conflicts_with_all = ["if_revision", "if_value"])]
        if_absent: bool,
        /// Write only if the key was last modified at this revision.
        #[arg(long, value_name = "N", conflicts_with = "if_value")]
        if_revision: Option<u64>,
        /// Write only if the key has this value.
        #[arg(long, value_name = "V")]
        if_value: Option<String>,
        /// The option that guards the write.
        #[command(flatten)]
        guard: GuardArgs,
    },
    /// Read a key.
    ///
    /// On a terminal, the value is printed on one line, with escapes such as `\n` for a newline and
    /// `\\` for a backslash. A file or pipe receives the exact bytes without a trailing newline, as
    /// with `-o raw`.
    Get {
        /// Key to read.
        key: String,
        /// Interpret escapes in KEY (`\xe9`, `\n`, `\\`), as printed by `scan --escaped`.
        #[arg(long)]
        escaped: bool,
        /// Options of the read.
        #[command(flatten)]
        read: ReadArgs,
        /// Read the key as of this revision of its range.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Delete a key, or all keys with a prefix.
    #[command(visible_alias = "delete")]
    Del {
        /// Key to delete.
        #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with = "prefix")]
        key: Option<String>,
        /// Delete all keys with this prefix.
        #[arg(long, value_name = "P")]
        prefix: Option<String>,
        /// Delete all keys in the keyspace.
        #[arg(long, conflicts_with_all = ["key", "if_revision"])]
        all: bool,
        /// With --prefix or --all, delete the keys in one transaction. If there are more than
        /// 100,000, none is deleted. --guarded implies this.
        #[arg(long, conflicts_with = "key")]
        atomic: bool,
        /// Interpret escapes in the key or prefix (`\xe9`, `\n`, `\\`), as printed by
        /// `scan --escaped`.
        #[arg(long)]
        escaped: bool,
        /// Delete only if the key was last modified at this revision.
        #[arg(long, value_name = "N", conflicts_with = "prefix")]
        if_revision: Option<u64>,
        /// The option that guards the write.
        #[command(flatten)]
        guard: GuardArgs,
    },
    /// Put back keys that were deleted by mistake.
    ///
    /// Without options, undoes the last `del --prefix` or `del --all` that you ran on this machine.
    /// Otherwise --prefix and either --since or --revision select the deletions.
    ///
    /// Each key gets the value that it had when it was deleted, by an ordinary write. Keys that
    /// exist again keep their newer value, and keys whose TTL or lease has ended are left out. The
    /// values come from the history of the keyspace, which lasts 10 minutes by default, or from a
    /// backup.
    Undelete(Box<UndeleteArgs>),
    /// Compare and swap: write NEW if the current value is EXPECTED.
    Cas {
        /// Key to write.
        key: String,
        /// Value that the key must currently have.
        expected: String,
        /// Value to write; `-` reads it from standard input.
        new: String,
        /// Keep the TTL or lease of the key. By default, a write removes them.
        #[arg(long)]
        keep_expiry: bool,
        /// The option that guards the write.
        #[command(flatten)]
        guard: GuardArgs,
    },
    /// Atomically increment an integer value.
    Incr {
        /// Key to increment; a missing key counts as 0.
        key: String,
        /// Amount to add.
        #[arg(default_value_t = 1)]
        by: i64,
        /// Expire the key after this duration if this write creates it. An existing key keeps its
        /// TTL or lease.
        #[arg(long, value_name = "TTL", value_parser = duration)]
        initial_ttl: Option<Duration>,
        /// The option that guards the write.
        #[command(flatten)]
        guard: GuardArgs,
    },
    /// Atomically decrement an integer value.
    Decr {
        /// Key to decrement; a missing key counts as 0.
        key: String,
        /// Amount to subtract.
        #[arg(default_value_t = 1)]
        by: i64,
        /// Expire the key after this duration if this write creates it. An existing key keeps its
        /// TTL or lease.
        #[arg(long, value_name = "TTL", value_parser = duration)]
        initial_ttl: Option<Duration>,
        /// The option that guards the write.
        #[command(flatten)]
        guard: GuardArgs,
    },
    /// Read several keys.
    Mget {
        /// Keys to read.
        #[arg(required = true)]
        keys: Vec<String>,
        /// Read all keys, at most 128, at one moment, so that no transaction appears in part.
        #[arg(long)]
        atomic: bool,
        /// Interpret escapes in the keys, as printed by `scan --escaped`, and escape the output.
        #[arg(long)]
        escaped: bool,
        /// Options of the read.
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Write several keys.
    ///
    /// Each key is written independently, not in a transaction. If a key is repeated, its last
    /// value wins.
    Mset {
        /// Keys and values; each pair is split at its first `=`.
        #[arg(required = true, value_name = "KEY=VALUE")]
        pairs: Vec<String>,
    },
    /// List keys and their values in key order.
    ///
    /// Bytes that are not valid UTF-8 are escaped, as in `lat\xe9`. To use such a key with `get`,
    /// `mget` or `del`, list it with `scan --escaped` and pass --escaped to that command too:
    /// `holdfast get --escaped 'lat\xe9'`.
    #[command(visible_alias = "ls")]
    Scan(ScanArgs),
    /// Watch a key prefix and print changes as they happen.
    ///
    /// To list keys and then see exactly the later changes, run
    /// `holdfast scan config/ --watch-token FILE` and then `holdfast watch config/ --after FILE`.
    Watch {
        /// Key prefix to watch; an empty prefix watches all keys.
        prefix: String,
        /// Start at this revision. Each range counts its own revisions, so this can skip changes
        /// and is deprecated for a prefix without a {tag}; use --after.
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
        /// Start after the scan of the same prefix that wrote this file with --watch-token.
        #[arg(long, value_name = "FILE", conflicts_with = "from")]
        #[arg(value_hint = ValueHint::FilePath, value_parser = holdfast_terminal::files::named())]
        after: Option<PathBuf>,
        /// Exit after this many events; 0 means no limit.
        #[arg(long, value_name = "N", default_value_t = 0)]
        limit: u64,
    },
    /// Run a transaction read from standard input.
    ///
    /// Write one statement per line: first the conditions, then the word `then` and the operations
    /// to run if all conditions hold, then the word `else` and the operations to run otherwise. It
    /// can use any keys of the keyspace. Exits with code 1 if a condition does not hold.
    ///
    /// Conditions: `if KEY = VALUE`, `if KEY != VALUE`, `if KEY exists`, `if KEY missing`,
    /// `if KEY revision = N`, `if KEY version = N`, `if-prefix PREFIX empty`,
    /// `if-prefix PREFIX digest = DIGEST`.
    ///
    /// Operations: `put KEY VALUE [ttl TTL | initial-ttl TTL | keep-expiry]`, `del KEY`, `get KEY`,
    /// `incr KEY [BY] [initial-ttl TTL]`, `get-prefix PREFIX [LIMIT]`,
    /// `get-range START END [LIMIT]`, `del-prefix PREFIX`, `del-range START END`. END is exclusive,
    /// and LIMIT is at most 1000, which is the default. An initial TTL applies only if the
    /// operation creates the key.
    ///
    /// A `get-prefix` that returns all keys of its prefix also prints their DIGEST. The condition
    /// with that digest holds until a key with the prefix is created, changed or deleted. To
    /// replace a prefix, follow `del-prefix` with a `put` for each new key.
    ///
    /// Words are separated by whitespace. Put a word in double quotes to include whitespace or the
    /// escapes `\"`, `\\`, `\n` and `\t`.
    Txn {
        /// The option that guards the write.
        #[command(flatten)]
        guard: GuardArgs,
    },
    /// Run a command while holding a lock or a semaphore permit.
    ///
    /// The command receives the fencing token in HOLDFAST_FENCING_TOKEN and, with --permits, its
    /// slot (0 to N - 1) in HOLDFAST_SLOT. Signals sent to `holdfast lock` are forwarded to it.
    ///
    /// It also receives HOLDFAST_GUARD, with which `put`, `del`, `cas`, `incr`, `decr` and `txn`
    /// accept --guarded: the cluster then applies the write only while the lock is held. The write
    /// must use the lock's keyspace, which is in HOLDFAST_GUARD_KEYSPACE. Under nested locks, it
    /// requires the innermost one.
    ///
    /// Processes that the command leaves running are terminated before the lock is released. If the
    /// lock is lost, the command and all its processes are killed.
    ///
    /// Exits with the command's exit code, or with code 1 if --timeout expires before the lock is
    /// acquired.
    Lock {
        /// Name of the lock.
        name: String,
        /// Use a semaphore that allows N holders at once. All its clients must pass the same N. A
        /// semaphore is independent of the lock with the same name.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
        permits: Option<u32>,
        /// Time after which the lock is released if its holder dies.
        #[arg(long, value_parser = duration, default_value = "10s")]
        ttl: Duration,
        /// Command to run, with its arguments.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Campaign in a leader election.
    ///
    /// Waits until elected, prints the fencing token, and remains the leader until interrupted.
    Elect {
        /// Name of the election.
        name: String,
        /// Value to publish while this candidate is the leader.
        value: String,
        /// Time after which the leadership is released if the leader dies.
        #[arg(long, value_parser = duration, default_value = "10s")]
        ttl: Duration,
    },
    /// Load records from TSV, CSV or JSON files, optionally compressed with gzip.
    ///
    /// `dump` and `scan -o json` print one record per line: either a key and a value separated by a
    /// tab, or a JSON object `{"key": …, "value": …}`, with `key_base64` and `value_base64` for
    /// binary data. `load` also reads CSV with commas or semicolons, a JSON array of such objects,
    /// and the output of `consul kv export` and `etcdctl get -w json`.
    ///
    /// The format is detected from the content of a file, not from its name. UTF-16, byte order
    /// marks and CRLF line endings are supported. Text in other encodings is loaded byte for byte
    /// from TSV, and refused in CSV and JSON.
    ///
    /// If several lines have the same key, the last one wins. A record is skipped if its
    /// `expires_at_ms`, a wall-clock time, has passed.
    Load(LoadArgs),
    /// Write records to standard output in a format that `load` reads.
    ///
    /// Each record is a line with the key and the value separated by a tab. A record that TSV
    /// cannot represent (one with newlines, binary data, a TTL or a lease) is written as a JSON
    /// object `{"key": …, "value": …}` instead.
    Dump(DumpArgs),
    /// Create, schedule, list, verify and prune backups.
    #[command(subcommand)]
    Backup(crate::backup::args::Backup),
    /// Restore a cluster, a keyspace or a prefix from a backup.
    ///
    /// Restores all keyspaces and the users, or with --keyspace only that keyspace;
    /// HOLDFAST_KEYSPACE is ignored. The cluster can have any number of nodes. Clients see nothing
    /// until all data has been imported and verified. New revisions and fencing tokens are higher
    /// than all earlier ones.
    ///
    /// If the command is interrupted, run it again to continue.
    Restore(crate::restore::RestoreArgs),
    /// Migrate from etcd, or back to it.
    ///
    /// These commands use the keyspace `etcd`, unless --keyspace or HOLDFAST_KEYSPACE is set.
    #[command(subcommand)]
    Etcd(crate::etcd::args::Etcd),
    /// Inspect and manage the cluster.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Create, list, change and drop keyspaces.
    #[command(subcommand)]
    Keyspace(Keyspace),
    /// Check that the replicas of each range are identical.
    ///
    /// Writes continue during the check. For each range whose replicas differ or could not all be
    /// compared, the command prints which replica and which part of the range are affected, and
    /// what the cluster does about it. Exits with code 0 only if all replicas are identical.
    ///
    /// It also lists up to 100 keys and other records that are missing, extra or changed, if you
    /// may read them.
    ///
    /// All keyspaces are checked unless --keyspace is given. Nodes read at the rate set by
    /// `engine.check_bytes_per_second`, and --timeout does not limit the duration of the check.
    Check {
        /// Check only the range with this ID.
        #[arg(long, value_name = "ID")]
        range: Option<u64>,
    },
    /// Manage tenants: etcd keyspaces whose clients have their own CA.
    #[command(subcommand)]
    Tenant(Tenant),
    /// Manage authentication: users, roles, passwords and API keys.
    #[command(subcommand)]
    Auth(Auth),
    /// Create and check TLS certificates for nodes and users.
    #[command(subcommand)]
    Cert(Cert),
    /// Measure throughput, latency and CPU time per operation.
    Bench(BenchArgs),
    /// Run a cluster on this machine for development and testing.
    #[command(subcommand)]
    Local(Local),
    /// Inspect the files of a stopped node and check them for corruption.
    ///
    /// Prints the layout and statistics of the files, and never modifies them. With `--verify`, all
    /// data is read and checked. If a file is corrupt, the command reports the file, the offset and
    /// the problem, and exits with code 1.
    Inspect(InspectArgs),
    /// Print a shell completion script.
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write man pages for all commands into a directory.
    ///
    /// Existing pages are replaced. The pages are dated only if SOURCE_DATE_EPOCH is set.
    Man {
        /// Directory for the pages; it is created if needed.
        #[arg(value_hint = ValueHint::DirPath)]
        #[arg(value_parser = holdfast_terminal::files::named())]
        dir: PathBuf,
    },
    /// Show the versions of the client, the servers and their data formats.
    Version,
}

impl Command {
    /// Whether it has `--guarded`.
    pub fn is_guarded(&self) -> bool {
        match self {
            Self::Put { guard, .. }
            | Self::Del { guard, .. }
            | Self::Cas { guard, .. }
            | Self::Incr { guard, .. }
            | Self::Decr { guard, .. }
            | Self::Txn { guard } => guard.guarded,
            _ => false,
        }
    }

    /// Whether it waits for others to finish, however many calls that takes.
    fn waits(&self) -> bool {
        matches!(
            self,
            Self::Lock { .. }
                | Self::Elect { .. }
                | Self::Cluster(
                    Cluster::Drain { wait: true, .. }
                        | Cluster::Move { wait: true, .. }
                        | Cluster::Split { wait: true, .. }
                )
                | Self::Keyspace(Keyspace::Alter { wait: true, .. })
        )
    }
}

/// `holdfast scan …`
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// List only keys with this prefix.
    #[arg(default_value = "")]
    pub prefix: String,
    /// Maximum number of keys to list; 0 means no limit.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub limit: u64,
    /// List the keys without their values.
    #[arg(long)]
    pub keys_only: bool,
    /// List the keys in descending order.
    #[arg(long)]
    pub reverse: bool,
    /// List all keys as they were at one moment, so that no transaction appears in part.
    #[arg(long)]
    pub snapshot: bool,
    /// After the scan, write a token for `watch --after` to this file.
    #[arg(long, value_name = "FILE")]
    #[arg(value_hint = ValueHint::FilePath, value_parser = holdfast_terminal::files::named())]
    pub watch_token: Option<PathBuf>,
    /// Escape the output as on a terminal (`\xe9`, `\n`, `\\`), so that it is unambiguous, and
    /// interpret escapes in PREFIX.
    #[arg(long)]
    pub escaped: bool,
    /// Options of the read.
    #[command(flatten)]
    pub read: ReadArgs,
}

/// Returns the grammar with a plain usage line for each command, and with arguments that take
/// negative numbers. The lines that clap generates for errors show global options from the
/// environment as if they were required.
pub fn grammar() -> clap::Command {
    fn plain(mut command: clap::Command, path: &str) -> clap::Command {
        let name = format!("{path}{}", command.get_name());
        command = command.bin_name(&name);
        let usage = command.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ").to_owned();
        let path = format!("{name} ");
        let command = command.mut_args(|argument| {
            let takes_values = argument.get_action().takes_values();
            argument.allow_negative_numbers(takes_values)
        });
        command.mut_subcommands(|sub| plain(sub, &path)).override_usage(usage)
    }
    help::arranged(plain(Cli::command().mut_args(settings::without_empty_variable), ""))
}

/// Whether the command line or the environment sets the global option `id`. Without a keyspace,
/// commands about the whole cluster are not limited to the default one; without endpoints, those of
/// the profile are used.
pub fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue)
}

/// Whether the command line itself sets the global option `id`, not only the environment.
pub fn is_typed(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn the_grammar_is_consistent() {
        Cli::command().debug_assert();
        grammar().debug_assert();
    }

    #[test]
    fn every_command_with_wait_accepts_a_long_timeout() {
        fn count(command: &clap::Command) -> usize {
            let own = command.get_arguments().filter(|argument| argument.get_id() == "wait");
            own.count() + command.get_subcommands().map(count).sum::<usize>()
        }
        let lines = [
            "cluster drain 2",
            "cluster move 1 --from 1 --to 2",
            "cluster split 1",
            "keyspace alter name --ranges 8",
        ];
        assert_eq!(count(&Cli::command()), lines.len());
        for line in lines {
            let line = format!("holdfast --timeout 3m {line} --wait");
            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            assert_eq!(cli.timeout(), REQUEST_DEADLINE_MAX, "{line}");
        }
    }

    #[test]
    fn no_command_names_an_argument_like_a_global_one() {
        // clap treats two arguments with the same id as one, and notices only when it reads them.
        fn check(command: &clap::Command, global: &[&clap::Id]) {
            for sub in command.get_subcommands() {
                for argument in sub.get_arguments() {
                    let name = format!("{} {}", sub.get_name(), argument.get_id());
                    assert!(!global.contains(&argument.get_id()), "{name}");
                }
                check(sub, global);
            }
        }
        let command = Cli::command();
        let global = command.get_arguments().filter(|argument| argument.is_global_set());
        let global: Vec<&clap::Id> = global.map(clap::Arg::get_id).collect();
        assert!(!global.is_empty());
        check(&command, &global);
    }

    #[test]
    fn a_time_limit_may_be_as_long_as_a_user_likes() {
        for text in ["0", "99999999999d", "18446744073709551615"] {
            let cli = Cli::try_parse_from(["holdfast", "--timeout", text, "cluster", "wait"]);
            let limit = cli.unwrap().timeout();
            assert!(std::time::Instant::now().checked_add(limit).is_some(), "{text}");
            tonic::Request::new(()).set_timeout(limit);
        }
    }

    #[test]
    fn a_keyspace_is_named_wherever_the_option_stands() {
        let names = |line: &str| {
            is_given(&grammar().try_get_matches_from(line.split(' ')).unwrap(), "keyspace")
        };
        assert!(!names("holdfast cluster hot"));
        assert!(names("holdfast cluster hot --keyspace default"));
        assert!(names("holdfast --keyspace default cluster hot"));
    }

    #[test]
    fn a_mistake_is_answered_with_a_plain_usage_line() {
        let line = ["holdfast", "--endpoints", "127.0.0.1:1", "put", "a"];
        let error = grammar().try_get_matches_from(line).unwrap_err().to_string();
        assert!(error.contains("Usage: holdfast put [OPTIONS] <KEY> <VALUE>"), "{error}");
        let nested = ["holdfast", "keyspace", "alter"];
        let error = grammar().try_get_matches_from(nested).unwrap_err().to_string();
        assert!(error.contains("Usage: holdfast keyspace alter "), "{error}");
    }

    #[test]
    fn the_help_says_that_each_range_counts_its_revisions() {
        for name in ["put", "watch"] {
            let mut command = grammar().find_subcommand(name).unwrap().clone();
            let help = command.render_long_help().to_string();
            let help: Vec<&str> = help.split_whitespace().collect();
            assert!(help.join(" ").to_lowercase().contains("each range counts its own"), "{name}");
        }
    }

    #[test]
    fn words_of_other_stores_and_negative_numbers_are_understood() {
        let read = |line: &str| {
            let matches = grammar().try_get_matches_from(line.split(' '));
            let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
            cli.map(|cli| cli.command).map_err(|e| e.to_string())
        };
        assert!(matches!(read("holdfast set a b"), Ok(Command::Put { .. })));
        assert!(matches!(read("holdfast ls a/"), Ok(Command::Scan { .. })));
        assert!(matches!(read("holdfast delete a"), Ok(Command::Del { .. })));
        assert!(matches!(read("holdfast decr a 5"), Ok(Command::Decr { by: 5, .. })));
        assert!(
            matches!(read("holdfast put a -5"), Ok(Command::Put { value, .. }) if value == "-5")
        );
        assert!(matches!(read("holdfast cas a -5 -6"), Ok(Command::Cas { .. })));
        assert!(matches!(read("holdfast get -5"), Ok(Command::Get { key, .. }) if key == "-5"));
        assert!(matches!(read("holdfast put a 1 --if-value -5"), Ok(Command::Put { .. })));
        assert!(matches!(read("holdfast elect a -5"), Ok(Command::Elect { .. })));
        assert!(matches!(read("holdfast cluster wait"), Ok(Command::Cluster(_))));
    }
}
