//! The grammar of the command line: global options and top-level commands.
//!
//! Each group of commands has a module of its own. Doc comments of commands and arguments are the
//! help text.

mod auth;
mod cluster;
pub mod errors;
mod keyspace;
mod local;
mod values;

use std::ffi::OsString;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, Parser, Subcommand, ValueEnum, ValueHint};
use holdfast_admin::cert::args::Cert;
use holdfast_bench::args::BenchArgs;
use holdfast_inspect::InspectArgs;
use holdfast_model::limits::{REQUEST_DEADLINE_DEFAULT, REQUEST_DEADLINE_MAX};
use holdfast_runtime::tls::Files;
use holdfast_transfer::args::{DumpArgs, LoadArgs};

use crate::args::values::{duration, time_limit};

pub use auth::{Auth, AuthKey, AuthRole, AuthUser};
pub use cluster::Cluster;
pub use holdfast_terminal::output::Output;
pub use keyspace::{Compaction, Keyspace, KeyspaceKind, LimitArgs};
pub use local::{Local, LocalArgs};
pub use values::{SIZE_UNITS, Verbs};

const EXAMPLES: &str = "Examples:
  holdfast local start                     three nodes on this machine
  holdfast put greeting hello
  holdfast get greeting
  holdfast put session/42 ann --ttl 30s    gone after 30 seconds
  holdfast scan session/                   all keys that start so
  holdfast watch config/                   changes as they happen
  holdfast lock deploy -- ./deploy.sh      one at a time
  holdfast cluster status";

/// Holdfast: a strongly consistent key-value store.
///
/// Exit codes: 0 done; 1 the answer is no (missing key, failed condition); 2 usage or refused
/// input; 3 server or network error, nothing happened; 4 outcome unknown.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version, max_term_width = 100)]
#[command(after_help = EXAMPLES)]
pub struct Cli {
    /// Addresses of the cluster, comma-separated; one reachable node is enough. Those in the
    /// profile and of the local cluster in this folder go before the default.
    #[arg(
        long,
        global = true,
        env = "HOLDFAST_ENDPOINTS",
        default_value = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403",
        value_delimiter = ','
    )]
    pub endpoints: Vec<String>,
    /// Keyspace to work on.
    #[arg(long, global = true, env = "HOLDFAST_KEYSPACE", default_value = "default")]
    pub keyspace: String,
    /// Whether `keyspace` was given, see [`is_given`].
    #[arg(skip)]
    pub names_keyspace: bool,
    /// Token or API key to show: clusters and keyspaces with users ask for one. Better in
    /// HOLDFAST_TOKEN, since every user of this machine can read arguments.
    #[arg(long, global = true, env = "HOLDFAST_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Encrypt connections. The file has the certificates of the authorities that signed those of
    /// the nodes.
    #[arg(long = "ca", global = true, value_name = "FILE", env = "HOLDFAST_CA")]
    #[arg(value_hint = ValueHint::FilePath)]
    pub ca_file: Option<OsString>,
    /// Certificate to show to the nodes; it says who you are.
    #[arg(long = "cert", global = true, value_name = "FILE", env = "HOLDFAST_CERT")]
    #[arg(value_hint = ValueHint::FilePath)]
    pub certificate_file: Option<OsString>,
    /// Key of that certificate.
    #[arg(long = "key", global = true, value_name = "FILE", env = "HOLDFAST_KEY")]
    #[arg(value_hint = ValueHint::FilePath)]
    pub key_file: Option<OsString>,
    /// Whether the command line itself names a certificate or its key, see [`is_typed`].
    #[arg(skip)]
    pub names_certificate: bool,
    /// Files for encrypted connections; `profile` completes them.
    #[arg(skip)]
    pub tls: Option<Files>,
    /// Form in which answers are printed; `local` ignores the variable.
    #[arg(short, long, global = true, env = "HOLDFAST_OUTPUT", value_enum)]
    #[arg(default_value_t = Output::Table)]
    pub output: Output,
    /// Give up after this long. Only `lock`, `elect`, `cluster wait` and `cluster drain --wait`
    /// take more than 60s [default: 5s; `lock` and `elect` wait forever, `cluster wait` a minute].
    #[arg(long = "timeout", value_name = "LIMIT", global = true, env = "HOLDFAST_TIMEOUT")]
    #[arg(value_parser = time_limit)]
    pub patience: Option<Duration>,
    /// The first endpoint answers itself; nothing is routed to another node.
    #[arg(long, global = true)]
    pub direct: bool,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Time limit of one call.
    pub fn timeout(&self) -> Duration {
        let limit = self.patience.unwrap_or(REQUEST_DEADLINE_DEFAULT);
        if self.command.waits() { limit.min(REQUEST_DEADLINE_MAX) } else { limit }
    }
}

/// The read level to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Read {
    /// Sees every write acknowledged before the read began.
    Linearizable,
    /// The same while clock rates differ by less than 10 %, without a quorum round.
    Lease,
    /// Any replica; the bound of its age is printed.
    Follower,
}

/// Options of reads.
#[derive(Clone, Copy, Debug, Args)]
pub struct ReadArgs {
    /// Read level.
    #[arg(long, value_enum, default_value_t = Read::Linearizable)]
    pub read: Read,
    /// Follower reads only: refuse answers that may be older than this.
    #[arg(long, value_parser = duration)]
    pub max_staleness: Option<Duration>,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a key.
    ///
    /// Prints the revision of the change. Each range counts its own revisions, so those of keys in
    /// different ranges cannot be compared; keys with the same {tag} share a range.
    #[command(visible_alias = "set")]
    Put {
        /// Its name.
        key: String,
        /// Its value; `-` reads standard input.
        value: String,
        /// Let it expire after this long (1s … ten years).
        #[arg(long, value_parser = duration)]
        ttl: Option<Duration>,
        /// Only if the key does not exist.
        #[arg(long, conflicts_with_all = ["if_revision", "if_value"])]
        if_absent: bool,
        /// Only if the key's last change has this revision.
        #[arg(long, value_name = "N", conflicts_with = "if_value")]
        if_revision: Option<u64>,
        /// Only if the key has this value.
        #[arg(long, value_name = "V")]
        if_value: Option<String>,
    },
    /// Read a key.
    ///
    /// A terminal shows the value on one line, a line feed as \n, a backslash as \\. Into a file or
    /// a pipe go its exact bytes, without a line end, as with `-o raw`.
    Get {
        /// Its name.
        key: String,
        /// KEY is written as `scan --escaped` prints it: \xe9, \n, \\.
        #[arg(long)]
        escaped: bool,
        /// Options of the read.
        #[command(flatten)]
        read: ReadArgs,
        /// Read at this older revision of the key's range.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Delete a key, or all keys with a prefix.
    #[command(visible_alias = "delete")]
    Del {
        /// The key.
        #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with = "prefix")]
        key: Option<String>,
        /// Delete every key that starts with this.
        #[arg(long, value_name = "P")]
        prefix: Option<String>,
        /// Delete every key of the keyspace.
        #[arg(long, conflicts_with_all = ["key", "if_revision"])]
        all: bool,
        /// KEY or P is written as `scan --escaped` prints it: \xe9, \n, \\.
        #[arg(long)]
        escaped: bool,
        /// Only if the key's last change has this revision.
        #[arg(long, value_name = "N", conflicts_with = "prefix")]
        if_revision: Option<u64>,
    },
    /// Compare and swap: write NEW if the value is EXPECTED.
    Cas {
        /// The key.
        key: String,
        /// Value that the key must have.
        expected: String,
        /// Value to write.
        new: String,
    },
    /// Add to a decimal number.
    Incr {
        /// The key; a missing one counts as 0.
        key: String,
        /// Number to add.
        #[arg(default_value_t = 1)]
        by: i64,
    },
    /// Subtract from a decimal number.
    Decr {
        /// The key; a missing one counts as 0.
        key: String,
        /// Number to subtract.
        #[arg(default_value_t = 1)]
        by: i64,
    },
    /// Read several keys.
    Mget {
        /// The keys.
        #[arg(required = true)]
        keys: Vec<String>,
        /// Keys are written as `scan --escaped` prints them, and printed so.
        #[arg(long)]
        escaped: bool,
        /// Options of the read.
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Write several keys.
    Mset {
        /// Pairs KEY=VALUE; the first `=` splits.
        #[arg(required = true, value_name = "KEY=VALUE")]
        pairs: Vec<String>,
    },
    /// List keys in order.
    ///
    /// Keys that are not UTF-8 are shown as `lat\xe9`. `get`, `mget` and `del` take what
    /// `scan --escaped` prints: `holdfast get --escaped 'lat\xe9'`.
    #[command(visible_alias = "ls")]
    Scan(ScanArgs),
    /// Print changes as they happen.
    Watch {
        /// Only keys that start with this; all if empty.
        prefix: String,
        /// Begin with this revision; each range counts its own.
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
        /// End after this many events; 0 = never.
        #[arg(long, value_name = "N", default_value_t = 0)]
        limit: u64,
    },
    /// Run a transaction read from standard input.
    ///
    /// One statement a line: `if KEY = VALUE | if KEY exists | if KEY missing | if KEY revision = N
    /// | if KEY version = N`, then `then` and its operations, then `else` and its operations.
    /// Operations: `put KEY VALUE`, `del KEY`, `get KEY`, `incr KEY BY`. Words are split at white
    /// space; "…" keeps it, with \" \\ \n \t inside.
    Txn,
    /// Run a command while holding a lock, or one of several permits.
    ///
    /// The command gets HOLDFAST_FENCING_TOKEN, with --permits also HOLDFAST_SLOT (0 to N - 1), and
    /// the signals that are sent to this program. Nothing that it starts outlives the lock: what it
    /// leaves running is ended before the lock is given back, and everything is killed if the lock
    /// is lost. The exit code is the command's; 1 if --timeout passed before the lock was free.
    Lock {
        /// Name of the lock.
        name: String,
        /// Number of holders that are allowed at once. This makes it a semaphore, which is not the
        /// lock of that name; all its users must give the same number.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
        permits: Option<u32>,
        /// The lock is free again this long after its holder has died.
        #[arg(long, value_parser = duration, default_value = "10s")]
        ttl: Duration,
        /// The command.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Stand for election; prints the term's token, leads until interrupted.
    Elect {
        /// Name of the election.
        name: String,
        /// Value to publish as leader.
        value: String,
        /// The office is vacant this long after the leader has died.
        #[arg(long, value_parser = duration, default_value = "10s")]
        ttl: Duration,
    },
    /// Load records from files: TSV or JSON Lines, also compressed with gzip.
    ///
    /// A line is KEY TAB VALUE, or {"key": …, "value": …} with `key_base64` and `value_base64`
    /// for other bytes: what `dump` and `scan -o json` print. The format is recognised by the
    /// content of a file, not by its name; UTF-16, a byte order mark and lines that end in CR LF
    /// are understood. Text of other code pages is loaded byte for byte from TSV, and refused in
    /// JSON. If several lines have the same key, the last one wins. Records whose `expires_at_ms`,
    /// in wall time, has passed are left out.
    Load(LoadArgs),
    /// Write records to standard output, for `load`.
    ///
    /// Each record is a line KEY TAB VALUE. If that cannot hold it (line feeds, bytes that are not
    /// text, a TTL, a lease), it is a line {"key": …, "value": …}.
    Dump(DumpArgs),
    /// Look at and steer the cluster.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Create, list, change and drop keyspaces.
    #[command(subcommand)]
    Keyspace(Keyspace),
    /// Compare the replicas of each range, while the ranges go on being written.
    ///
    /// Prints a line for each range whose replicas differ, or could not all be compared: which
    /// replica, in which part of the range, and what happens now. Exit code 0 means that all are
    /// equal. Without --keyspace, the ranges of all keyspaces are checked. The nodes read at the
    /// rate of `engine.check_bytes_per_second`, whatever --timeout says.
    Check {
        /// Only this range.
        #[arg(long, value_name = "ID")]
        range: Option<u64>,
    },
    /// Say who may do what: users, their roles, passwords and API keys.
    #[command(subcommand)]
    Auth(Auth),
    /// Make and check the certificates of nodes and users.
    #[command(subcommand)]
    Cert(Cert),
    /// Measure throughput, latency and CPU per operation.
    Bench(BenchArgs),
    /// A cluster on this machine.
    #[command(subcommand)]
    Local(Local),
    /// Look into files of a stopped node: layout, statistics, records; find damage.
    ///
    /// Never writes. The exit code is 1 if something is damaged; the file, the offset and the
    /// problem are named. With `--verify`, everything is read and checked.
    Inspect(InspectArgs),
    /// Print a completion script.
    Completion {
        /// For which shell.
        shell: clap_complete::Shell,
    },
    /// Versions of client, servers and formats.
    Version,
}

impl Command {
    /// Whether it waits for others to finish, however many calls that takes.
    fn waits(&self) -> bool {
        matches!(
            self,
            Self::Lock { .. }
                | Self::Elect { .. }
                | Self::Cluster(Cluster::Drain { wait: true, .. })
        )
    }
}

/// `holdfast scan …`
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// Only keys that start with this.
    #[arg(default_value = "")]
    pub prefix: String,
    /// Stop after this many keys.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub limit: u64,
    /// Do not read the values.
    #[arg(long)]
    pub keys_only: bool,
    /// From the last key to the first.
    #[arg(long)]
    pub reverse: bool,
    /// Print as on a terminal, so that all bytes can be told apart: \xe9, \n, \\. PREFIX is
    /// written so too.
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
    plain(Cli::command(), "")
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
    fn the_commands_of_the_readme_are_understood() {
        let readme = include_str!("../../../../README.md");
        let lines = readme.lines().filter_map(|line| line.strip_prefix("hf "));
        let lines: Vec<&str> = lines.map(|line| line.split('#').next().unwrap().trim()).collect();
        for line in &lines {
            let words = ["holdfast"].into_iter().chain(line.split(' '));
            assert!(Cli::try_parse_from(words).is_ok(), "{line}");
        }
        assert!(lines.contains(&"--keyspace etcd ls"), "what clients of etcd have put: {lines:?}");
        assert!(readme.contains("<(hf completion bash)"));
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
