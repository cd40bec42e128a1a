//! The grammar of the command line.

use std::error::Error;
use std::ffi::OsString;
use std::num::{IntErrorKind, ParseIntError};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, Parser, Subcommand, ValueEnum, ValueHint};
use holdfast_inspect::InspectArgs;
use holdfast_model::limits::{REQUEST_DEADLINE_DEFAULT, REQUEST_DEADLINE_MAX};
use holdfast_runtime::tls::Files;
use holdfast_transfer::args::{DumpArgs, LoadArgs};

pub use holdfast_terminal::output::Output;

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
#[command(name = "holdfast", version = crate::version::SHORT, max_term_width = 100)]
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

/// `holdfast cluster …`
#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Found a cluster, once, on the first endpoint.
    Init {
        /// Peer addresses of all founding nodes, the asked one included.
        #[arg(long, value_delimiter = ',')]
        peers: Vec<String>,
        /// Replicas of each range; 0 = 3, or fewer with fewer nodes.
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
    },
    /// One line for every node.
    Status,
    /// Wait until the cluster is in order: every range led and fully replicated.
    Wait {
        /// Has no effect: the command always waits for this.
        #[arg(long)]
        healthy: bool,
    },
    /// Nodes with their addresses.
    Nodes,
    /// Ranges with their leaders and replicas.
    Ranges,
    /// The cluster map as JSON.
    Map,
    /// Hand the leadership of a range over.
    Transfer {
        /// The range.
        range: u64,
        /// To this node; default: any up-to-date one.
        #[arg(long, default_value_t = 0)]
        to: u64,
    },
    /// Ranges that get or lose replicas: since when, and why they have to wait.
    Moves,
    /// Move a replica of a range to another node.
    Move {
        /// The range.
        range: u64,
        /// The node that loses it.
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// The node that gets it; default: the one that suits best.
        #[arg(long, value_name = "NODE", default_value_t = 0)]
        to: u64,
    },
    /// The keys that get the most calls, and what helps them.
    ///
    /// Shows the last seconds, of all keyspaces unless --keyspace is given. Rates are estimates,
    /// since nodes count one call in 64. In a keyspace with users only its administrators see keys.
    Hot {
        /// Maximum number of keys to show.
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: usize,
    },
    /// Have a node give all its replicas away, so that it can be removed.
    ///
    /// Refused, with the remedy, if some range has no other place to go.
    Drain {
        /// The node.
        node: u64,
        /// Wait until nothing of the cluster is left on it, forever unless --timeout is given.
        #[arg(long)]
        wait: bool,
        /// Let it take replicas again. Those that have left return only to even out the load.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Remove a drained node for good: the others refuse it from then on.
    Remove {
        /// The node.
        node: u64,
    },
    /// Keep the replicas of a node from being replaced while it is away.
    Maintain {
        /// The node.
        node: u64,
        /// For this long from now on (1h30m); 0 ends the maintenance.
        #[arg(value_parser = duration)]
        time: Duration,
    },
    /// The version that the cluster is at, and those that its nodes speak.
    ///
    /// Nodes of a newer release write as before until the upgrade is finalized, and until then the
    /// older release can come back.
    Upgrade {
        /// Raise the cluster to the newest version; refused while a node does not speak it. Older
        /// releases do not start again afterwards.
        #[arg(long)]
        finalize: bool,
        /// Nodes that are lost for good, and need not answer.
        #[arg(long, value_name = "NODE", value_delimiter = ',', requires = "finalize")]
        without: Vec<u64>,
    },
}

/// The compaction strategy of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Compaction {
    /// Less obsolete data and faster reads, but more rewriting.
    Leveled,
    /// Less rewriting, but up to twice the space and slower reads.
    Tiered,
}

/// The behaviour of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyspaceKind {
    /// Keys in any number of ranges.
    Native,
    /// Like an etcd cluster: one range, dense revisions; no TTLs of keys and no native locks.
    Etcd,
}

/// Limits of a keyspace besides its quota in bytes.
#[derive(Clone, Copy, Debug, Args)]
pub struct LimitArgs {
    /// Maximum number of keys that it may have before growth is refused; 0 = no bound.
    #[arg(long, value_name = "N")]
    pub quota_keys: Option<u64>,
    /// Maximum number of reads and writes of keys per second, all nodes together; 0 = no bound.
    #[arg(long, value_name = "N")]
    pub rate: Option<u64>,
    /// Maximum size of the keys and values in them per second: 10MiB, 500KB, or bytes; 0 = no
    /// bound.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub rate_bytes: Option<u64>,
}

/// `holdfast keyspace …`
#[derive(Debug, Subcommand)]
pub enum Keyspace {
    /// Create a keyspace and wait until it serves.
    Create {
        /// Its name.
        name: String,
        /// Number of ranges: a power of two, 1 … 256; 0 = 8, or 1 if the kind is etcd.
        #[arg(long, default_value_t = 0)]
        ranges: u32,
        /// Replicas per range; 0 = the cluster's default.
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
        /// latest, manual, a duration (10m), or a number of revisions; without it 10m, or manual
        /// if the kind is etcd.
        #[arg(long, value_parser = history)]
        history: Option<holdfast_model::History>,
        /// Strategy for merging tables: tiered for data that is written much and read little.
        #[arg(long, default_value = "leveled")]
        compaction: Compaction,
        /// Whether it behaves like an etcd cluster.
        #[arg(long, default_value = "native")]
        kind: KeyspaceKind,
        /// Maximum size of its data, without old versions: 2GiB, 500MB, or bytes; 0 = no bound.
        /// Beyond it growth is refused.
        #[arg(long, value_name = "SIZE", default_value = "0", value_parser = size)]
        quota: u64,
        /// Its other limits.
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// All keyspaces.
    List,
    /// One keyspace, and what it holds.
    Show {
        /// Its name.
        name: String,
    },
    /// Change a keyspace.
    Alter {
        /// Its name.
        name: String,
        /// latest, manual, a duration (10m), or a number of revisions.
        #[arg(long, value_parser = history)]
        #[arg(required_unless_present_any = [
            "quota", "quota_keys", "rate", "rate_bytes", "replication_factor",
        ])]
        history: Option<holdfast_model::History>,
        /// Maximum size of its data, without old versions: 2GiB, 500MB, or bytes; 0 = no bound.
        /// Beyond it growth is refused.
        #[arg(long, value_name = "SIZE", value_parser = size)]
        quota: Option<u64>,
        /// Its other limits.
        #[command(flatten)]
        limits: LimitArgs,
        /// Replicas per range: 1, 3 or more; they come and go in the background.
        #[arg(long, value_name = "N")]
        replication_factor: Option<u32>,
    },
    /// Drop a keyspace with everything in it.
    Drop {
        /// Its name.
        name: String,
        /// Confirm that the keyspace and all its data are to be deleted.
        #[arg(long, required = true)]
        yes: bool,
        /// Free the name even if a range has lost its majority. Only for nodes that are permanently
        /// lost: nodes that are merely cut off keep serving the old keyspace.
        #[arg(long)]
        force: bool,
    },
}

/// `holdfast auth …`
#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Say who the cluster takes you for, and whether callers have to be users.
    Status,
    /// All users and roles.
    List,
    /// Print a token for a user, whose password is read from standard input.
    ///
    /// `export HOLDFAST_TOKEN=$(holdfast auth login anna)` shows it to the next commands. It ends
    /// after 12 hours. For services, make an API key instead.
    Login {
        /// Name of the user.
        user: String,
    },
    /// Refuse callers that are no users, within seconds, and end what they watch.
    Enable,
    /// Allow all callers everything again. Users and roles stay.
    Disable {
        /// Confirm that all clients that reach the cluster may read and change everything.
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Seal tokens with another key from now on.
    ///
    /// Users need not log in again: tokens that were made before are valid for the rest of their 12
    /// hours. API keys stay.
    Renew {
        /// End all tokens, because others may know the key: from a stolen disk, for example.
        #[arg(long)]
        now: bool,
    },
    /// Users. The certificate of a user has its name; `root` may do everything.
    #[command(subcommand)]
    User(AuthUser),
    /// Roles: what their users may do.
    #[command(subcommand)]
    Role(AuthRole),
    /// API keys, by which services prove whose they are.
    #[command(subcommand)]
    Key(AuthKey),
}

/// `holdfast auth user …`
#[derive(Debug, Subcommand)]
pub enum AuthUser {
    /// Add a user.
    Add {
        /// Its name.
        name: String,
        /// A role that it gets; may be repeated.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Read a password from standard input. Users with a certificate or an API key need none.
        #[arg(long)]
        password: bool,
    },
    /// Delete a user with its API keys.
    Delete {
        /// Its name.
        name: String,
    },
    /// Replace the password of a user by one from standard input. Its tokens end.
    Password {
        /// Its name.
        name: String,
        /// Remove the password instead.
        #[arg(long)]
        remove: bool,
    },
    /// Give a role to a user.
    Grant {
        /// Name of the user.
        name: String,
        /// Name of the role.
        role: String,
    },
    /// Take a role from a user.
    Revoke {
        /// Name of the user.
        name: String,
        /// Name of the role.
        role: String,
    },
}

/// `holdfast auth role …`
#[derive(Debug, Subcommand)]
pub enum AuthRole {
    /// Add a role, which allows nothing yet.
    Add {
        /// Its name.
        name: String,
    },
    /// Delete a role that no user has.
    Delete {
        /// Its name.
        name: String,
    },
    /// Allow something to the users of a role.
    ///
    /// `holdfast auth role grant billing read,write shop --prefix orders/`
    Grant {
        /// Name of the role.
        name: String,
        /// read, write, watch, lock, admin, with commas between several; `all` is the first four.
        /// admin is for the keyspace itself, and with `*` for nodes and users as well.
        #[arg(value_parser = verbs)]
        verbs: Verbs,
        /// Name of a keyspace, or the beginning of names and `*`.
        #[arg(value_name = "KEYSPACE")]
        pattern: String,
        /// Only for keys, and names of locks, that start with this.
        #[arg(long, value_name = "P", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
    },
    /// Take back what a role allows for a keyspace and a prefix.
    Revoke {
        /// Name of the role.
        name: String,
        /// The keyspace, as it was granted.
        #[arg(value_name = "KEYSPACE")]
        pattern: String,
        /// The prefix, as it was granted.
        #[arg(long, value_name = "P", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
    },
}

/// `holdfast auth key …`
#[derive(Debug, Subcommand)]
pub enum AuthKey {
    /// Print a new API key. It cannot be read again.
    Add {
        /// Name of the user whose key it is.
        user: String,
        /// Note for people: which service has it.
        #[arg(long, default_value = "")]
        note: String,
    },
    /// Delete an API key: its service is refused within seconds.
    Delete {
        /// Its id, see `auth list`.
        id: String,
    },
}

/// The kinds of access that a role allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verbs {
    /// Read keys, their history and leases.
    pub read: bool,
    /// Write keys and leases.
    pub write: bool,
    /// Watch keys.
    pub watch: bool,
    /// Use locks.
    pub lock: bool,
    /// Change the keyspace itself.
    pub admin: bool,
}

fn verbs(text: &str) -> Result<Verbs, String> {
    let mut verbs = Verbs::default();
    for verb in text.split(',') {
        match verb {
            "read" => verbs.read = true,
            "write" => verbs.write = true,
            "watch" => verbs.watch = true,
            "lock" => verbs.lock = true,
            "admin" => verbs.admin = true,
            "all" => {
                verbs = Verbs { read: true, write: true, watch: true, lock: true, ..verbs };
            }
            other => return Err(format!("{other:?} is none of read, write, watch, lock, admin")),
        }
    }
    Ok(verbs)
}

/// `holdfast cert …`
#[derive(Debug, Subcommand)]
pub enum Cert {
    /// Make the authority that signs all other certificates: ca.crt and ca.key.
    ///
    /// Nodes and users need ca.crt alone. Keep ca.key secret: its owner can be any node and any
    /// user.
    Ca {
        /// Go on trusting the current authority as well, until all certificates are new.
        #[arg(long, requires = "force")]
        keep_old: bool,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Make the folder NAME for a node, with its certificate and key.
    Node {
        /// Its name.
        name: String,
        /// Host names and IP addresses under which others reach it; `localhost` is added.
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Make the certificate of a user: client.crt and client.key.
    ///
    /// Those of `root`, the administrator, are put beside ca.crt, those of others into the folder
    /// USER.
    Client {
        /// Name of the user.
        user: String,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Check each file in a folder: what it is, until when it is valid, and what has to be done.
    ///
    /// The exit code is 1 if something has to be done.
    Check {
        /// The folder; those of nodes and users in it are looked at, too.
        #[arg(default_value = "certs")]
        dir: PathBuf,
    },
}

/// Options of commands that make certificates.
#[derive(Clone, Debug, Args)]
pub struct CertArgs {
    /// Folder of the authority.
    #[arg(long, default_value = "certs", value_name = "DIR")]
    pub dir: PathBuf,
    /// Days for which it is valid [default: 3650 for an authority, 365 for others].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    /// Replace what exists.
    #[arg(long)]
    pub force: bool,
}

/// `holdfast bench …`
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Workload to measure; `suite` starts its own nodes and prints the whole table.
    #[arg(value_enum, default_value_t = Workload::Put)]
    pub workload: Workload,
    /// Concurrent clients, each with one operation under way.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: u32,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// Bytes of a key (16 … 4096).
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(16..=4096))]
    pub key_bytes: u32,
    /// Bytes of a value.
    #[arg(long, default_value_t = 200)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_485_760))]
    pub value_bytes: u32,
    /// Number of different keys.
    #[arg(long, default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Also write the result as a page.
    #[arg(long, value_name = "OUT.html")]
    pub report: Option<PathBuf>,
    /// Duration of each idle measurement of the suite [default: 1.5 times --seconds].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub idle_seconds: Option<u64>,
    /// Measure only these parts of the suite, comma-separated.
    #[arg(long, value_enum, value_name = "PART", value_delimiter = ',')]
    pub only: Vec<SuitePart>,
    /// Internal: serve the echo the suite compares with.
    #[arg(long, hide = true, value_name = "ADDRESS")]
    pub serve_echo: Option<String>,
}

impl BenchArgs {
    /// Whether the measurement does not use the cluster of the command line.
    pub fn has_own_nodes(&self) -> bool {
        let starts_nodes = [Workload::Suite, Workload::Restart, Workload::Expiry];
        self.serve_echo.is_some() || starts_nodes.contains(&self.workload)
    }
}

/// The workloads of `bench`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Durable writes.
    Put,
    /// Linearizable reads.
    Get,
    /// Lease reads.
    GetLease,
    /// Follower reads.
    GetFollower,
    /// 90 % linearizable reads, 10 % writes.
    Mixed,
    /// Compare-and-swap by revision, one key per client.
    Cas,
    /// All of these on nodes of its own, compared with a gRPC echo; the cost of many ranges and of
    /// idle ones.
    Suite,
    /// On nodes of its own: time from SIGKILL to full service, with `--keys` records on three
    /// replicas.
    Restart,
    /// On nodes of its own: `--keys` keys that expire within one second, while other clients work.
    Expiry,
}

/// The parts of `bench suite`, in the order in which they are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SuitePart {
    /// Processor time and memory of idle nodes, and the first answers of idle ranges.
    Idle,
    /// Every workload on 1, 8 and 64 ranges, compared with a gRPC echo.
    Workloads,
    /// The REST API, compared with the SDK.
    Rest,
    /// Encrypted connections, compared with those that are not.
    Encryption,
    /// Puts and `load` on 8, 64 and 256 ranges, compared with one range.
    Ranges,
    /// The first answers of 1,024 idle ranges, and their new leaders after a node is killed.
    Many,
}

/// `holdfast local …`
#[derive(Debug, Subcommand)]
pub enum Local {
    /// Start the nodes that are down (all, or one), found the cluster if it is new.
    Start(LocalArgs),
    /// SIGTERM, 15 s, then SIGKILL; keeps data.
    Stop(LocalArgs),
    /// SIGKILL one node.
    Kill(LocalArgs),
    /// SIGSTOP one node.
    Pause(LocalArgs),
    /// SIGCONT one node.
    Resume(LocalArgs),
    /// Stop, then start one node (or all).
    Restart(LocalArgs),
    /// State of every node; exit 0 only if all are healthy.
    Status(LocalArgs),
    /// Lines "NODE PID".
    Pids(LocalArgs),
    /// Print the log of a node.
    Logs(LocalArgs),
    /// Stop, then delete the nodes with their data, and nothing else.
    Wipe(LocalArgs),
}

/// Selection and settings of local nodes.
#[derive(Clone, Debug, Args)]
pub struct LocalArgs {
    /// One node, 1 …; default: all.
    pub node: Option<u16>,
    /// Number of nodes (with `start`; default: as many as exist, else 3).
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    /// Folder of the cluster.
    #[arg(long, default_value = crate::local::FOLDER, value_name = "DIR")]
    pub dir: PathBuf,
    /// Loopback address of a new cluster [default: 127.0.0.1].
    #[arg(long)]
    pub address: Option<String>,
    /// Ports of a new cluster; node i: clients on this + i, peers + 10 + i, HTTP + 20 + i
    /// [default: 7400].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_500))]
    pub port_base: Option<u16>,
    /// With `start`: encrypt all connections, with certificates in the folder `certs` of DIR. The
    /// nodes of a cluster that is not encrypted are restarted one by one.
    #[arg(long)]
    pub tls: bool,
    /// A configuration value for the nodes, section.key=value. It stays until it is set again, or
    /// its line deleted in the file `settings` of the node's folder.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
}

/// Parses a duration. clap needs an error that does not borrow the text.
pub fn duration(text: &str) -> Result<Duration, String> {
    holdfast_model::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses the time limit of a command. No clock can be asked for the time after the longest ones.
fn time_limit(text: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
    duration(text).map(|limit| limit.min(CENTURY))
}

/// Units of sizes with their number of bytes; a number without a unit is in bytes.
pub const SIZE_UNITS: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
];

/// Parses a size like `2GiB`.
fn size(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a size like 2GiB, 500MB or 1000000");
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_| wrong())?;
    let unit = unit.trim_start();
    let bytes = match SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)) {
        Some((_, bytes)) => *bytes,
        None if unit.is_empty() => 1,
        None => return Err(wrong()),
    };
    number.checked_mul(bytes).ok_or_else(|| format!("{text:?} is too large"))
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

/// Lets options take every value that begins with a minus. Only for lines that are refused anyway:
/// if a value was forgotten, the next option would stand in for it.
fn lenient(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|argument| {
        let takes_values = argument.get_action().takes_values() && !argument.is_positional();
        argument.allow_hyphen_values(takes_values)
    });
    command.mut_subcommands(lenient)
}

/// Returns an error of the grammar that says what is accepted, if `error` of `line` is about a
/// value and does not.
pub fn explained(
    error: &clap::Error,
    line: impl IntoIterator<Item = OsString>,
) -> Option<clap::Error> {
    if error.kind() != ErrorKind::UnknownArgument {
        return explained_number(error);
    }
    // `-5s` is no number to clap, but an option that does not exist.
    let argument = error.get(ContextKind::InvalidArg)?.to_string();
    let digits = argument.strip_prefix('-')?;
    if !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let line: Vec<OsString> = line.into_iter().collect();
    let of_option = lenient(grammar()).try_get_matches_from(&line).err()?;
    let error = match of_option.kind() {
        ErrorKind::ValueValidation => of_option,
        _ => refused_without_name(line, &argument)?,
    };
    Some(explained_number(&error).unwrap_or(error))
}

/// Returns the error about a value of an argument without a name, if clap takes that value for the
/// option `taken_for`. The line ends with it here, behind `--`: options before it keep their sense.
fn refused_without_name(mut line: Vec<OsString>, taken_for: &str) -> Option<clap::Error> {
    let is_taken = |word: &OsString| {
        let word = word.to_string_lossy();
        word.starts_with(taken_for) && word.parse::<f64>().is_err()
    };
    let at = line.iter().position(is_taken)?;
    line.truncate(at + 1);
    line.insert(at, "--".into());
    let error = grammar().try_get_matches_from(line).err()?;
    (error.kind() == ErrorKind::ValueValidation).then_some(error)
}

/// Says which numbers are accepted, instead of "invalid digit found in string".
fn explained_number(error: &clap::Error) -> Option<clap::Error> {
    let reason = error.source()?.downcast_ref::<ParseIntError>()?;
    let argument = error.get(ContextKind::InvalidArg)?;
    let value = error.get(ContextKind::InvalidValue)?;
    if *reason.kind() != IntErrorKind::InvalidDigit {
        return None;
    }
    let refused = format!("invalid value '{value}' for '{argument}'");
    let accepted = format!("{value} is not a whole number like 10");
    let message = format!("{refused}: {accepted}\n\nFor more information, try '--help'.\n");
    Some(clap::Error::raw(error.kind(), message).with_cmd(&grammar()))
}

/// Whether a command line that cannot be understood asks for JSON. The value of the environment
/// counts if it names no form.
pub fn asks_for_json(
    line: impl IntoIterator<Item = OsString>,
    environment: Option<OsString>,
) -> bool {
    let mut form = environment.map(|form| form.to_string_lossy().into_owned());
    let words = line.into_iter().map(|word| word.to_string_lossy().into_owned());
    let mut words = words.take_while(|word| word != "--");
    while let Some(word) = words.next() {
        let value = word.strip_prefix("--output").or_else(|| word.strip_prefix("-o"));
        match value {
            Some("") => form = words.next(),
            Some(value) => form = Some(value.trim_start_matches('=').to_owned()),
            None => {}
        }
    }
    form.as_deref() == Some("json")
}

/// Returns the reason of an error of the grammar in one line, without the usage.
pub fn reason(error: &clap::Error) -> String {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand
    ) {
        return "no command was given; --help lists them".to_owned();
    }
    let text = error.to_string();
    let reason = text.split("\n\n").next().unwrap_or_default();
    let reason: Vec<&str> = reason.trim_start_matches("error: ").split_whitespace().collect();
    reason.join(" ")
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

fn history(text: &str) -> Result<holdfast_model::History, String> {
    use holdfast_model::History;
    match text {
        "latest" => Ok(History::Latest),
        "manual" => Ok(History::Manual),
        _ => match text.parse::<u64>() {
            Ok(revisions) if revisions > 0 => Ok(History::Revisions(revisions)),
            Ok(_) => Err("0 revisions: say latest".into()),
            Err(_) => duration(text)
                .map(History::Duration)
                .map_err(|wrong| format!("{wrong}; or say latest, manual, a number of revisions")),
        },
    }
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
    fn the_verbs_of_a_role_are_told_apart() {
        let some = |read, write, admin| Ok(Verbs { read, write, admin, ..Verbs::default() });
        assert_eq!(verbs("read"), some(true, false, false));
        assert_eq!(verbs("admin,write"), some(false, true, true));
        let most = Verbs { read: true, write: true, watch: true, lock: true, admin: false };
        assert_eq!(verbs("all"), Ok(most));
        assert_eq!(verbs("admin,all"), Ok(Verbs { admin: true, ..most }));
        assert!(verbs("").is_err() && verbs("read,").is_err() && verbs("delete").is_err());
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        let sizes =
            [("2GiB", 2 << 30), ("500MB", 500_000_000), ("7", 7), ("0", 0), ("1 kib", 1024)];
        for (text, bytes) in sizes {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "GiB", "2G", "2.5GiB", "-1", "20000000TiB", "2GiBs"] {
            assert!(size(bad).is_err(), "{bad}");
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
    fn json_is_asked_for_even_in_a_line_with_a_mistake() {
        let asks = |line: &str, environment: Option<&str>| {
            asks_for_json(line.split(' ').map(OsString::from), environment.map(OsString::from))
        };
        for line in
            ["-o json put", "put --output json", "-ojson put", "put --output=json", "-o=json"]
        {
            assert!(asks(line, None) && asks(line, Some("raw")), "{line}");
        }
        assert!(asks("put", Some("json")) && !asks("put", None));
        assert!(!asks("-o table put", Some("json")) && !asks("lock a -- ls -o json", None));
    }

    #[test]
    fn the_reason_of_a_mistake_is_one_line() {
        let reason =
            |line: &str| reason(&grammar().try_get_matches_from(line.split(' ')).unwrap_err());
        let missing = "the following required arguments were not provided: <VALUE>";
        assert_eq!(reason("holdfast put a"), missing);
        assert_eq!(reason("holdfast conjure"), "unrecognized subcommand 'conjure'");
        for line in ["holdfast cluster", "holdfast -o json"] {
            assert_eq!(reason(line), "no command was given; --help lists them");
        }
    }

    #[test]
    fn a_value_with_a_minus_is_refused_with_what_is_accepted() {
        for (line, accepted) in [
            ("put a b --ttl -5", "'-5' for '--ttl <TTL>': \"-5\" is not a duration like 30s"),
            ("put a b --ttl -5s", "\"-5s\" is not a duration like 30s"),
            ("--timeout -1s get a", "\"-1s\" is not a duration like 30s"),
            ("cluster maintain 3 -5", "\"-5\" is not a duration like 30s"),
            ("cluster maintain 3 -5s", "'-5s' for '<TIME>': \"-5s\" is not a duration like 30s"),
            ("cluster maintain -5 -5s", "-5 is not a whole number like 10"),
            ("cluster maintain 3 -ojson -5s", "\"-5s\" is not a duration like 30s"),
            ("incr -5 -5k", "-5k is not a whole number like 10"),
            ("cluster drain -5k", "-5k is not a whole number like 10"),
            ("put a b --if-revision -5", "'-5' for '--if-revision <N>': -5 is not a whole number"),
            ("scan --limit -5", "-5 is not a whole number like 10"),
            ("cluster drain -5", "-5 is not a whole number like 10"),
            ("cluster hot --limit many", "many is not a whole number like 10"),
            ("lock a --permits -5 -- ls", "-5 is not in 1..=1000"),
            ("keyspace create a --quota -5GiB", "\"-5GiB\" is not a size like 2GiB"),
            ("keyspace create a --history -5", "or say latest, manual, a number of revisions"),
            ("scan --limit -5k", "-5k is not a whole number like 10"),
            ("put a b --ttl --if-absent", "a value is required for '--ttl <TTL>' but none was"),
            ("scan a --limit -o json", "a value is required for '--limit <N>' but none was"),
            ("lock a --ttl -- ls", "a value is required for '--ttl <TTL>' but none was"),
        ] {
            let words = ["holdfast"].into_iter().chain(line.split(' '));
            let words: Vec<OsString> = words.map(OsString::from).collect();
            let error = grammar().try_get_matches_from(&words).unwrap_err();
            let error = explained(&error, words).unwrap_or(error);
            assert_eq!(error.exit_code(), 2, "{line}");
            assert!(reason(&error).contains(accepted), "{line}: {error}");
            assert!(error.to_string().ends_with("\n\nFor more information, try '--help'.\n"));
        }
        let json = ["holdfast", "cluster", "maintain", "3", "-ojson", "1h"];
        assert!(grammar().try_get_matches_from(json).is_ok());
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
        let readme = include_str!("../../../README.md");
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
