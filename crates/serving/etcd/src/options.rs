//! Section `[etcd]` of a node's configuration: its defaults, parsing and validation.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use holdfast_gateway::users::Settings;
use holdfast_grpc::ClientPort;
use holdfast_model::{ETCD_KEYSPACE, limits, setting};
use holdfast_runtime::net::{ConnectionInfo, check_reachable};
use serde::{Deserialize, Serialize};

/// The section's name.
const SECTION: &str = "etcd";
/// Size of a message beyond that of the write request in it, bytes: names, conditions, frames.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1_024;
/// Minimum of the limit on requests: a lower one would reject requests that every client relies on.
const REQUEST_BYTES_FLOOR: usize = 64 * 1_024;
/// Maximum of the limit on requests: a higher one would leave no space for the rest of a message.
const REQUEST_BYTES_CEILING: usize = limits::REQUEST_BYTES_MAX - MESSAGE_OVERHEAD_BYTES;
/// etcd's floor for the interval of progress notifications.
const PROGRESS_NOTIFY_MIN_MS: u64 = 100;
/// Minimum TTL of a token: a shorter one could expire before a client has used the token.
const TOKEN_TTL_MIN_MS: u64 = 1_000;
/// Maximum TTL of a token, a day: a stolen one should not stay valid for long.
const TOKEN_TTL_MAX_MS: u64 = 24 * 3_600 * 1_000;
/// Costs that bcrypt supports.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;
/// Maximum number of ports besides the one of section `[listen]`.
const LISTENERS_MAX: usize = 64;

/// An invalid value in the section. Nothing was started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{key}`: {problem}")]
pub struct InvalidOption {
    /// The key, dotted.
    pub key: String,
    /// The problem, with the limit.
    pub problem: String,
}

/// Options of the etcd API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// The keyspace of requests that specify none, on the port of section `[listen]`.
    pub keyspace: String,
    /// Maximum size of a write request, bytes.
    pub request_bytes_max: usize,
    /// The version of etcd that is reported to clients, `major.minor.patch`.
    pub version: String,
    /// Interval of progress notifications for an idle watch that wants them, milliseconds.
    pub progress_notify_interval_ms: u64,
    /// TTL of a token after it was issued, and after every use on the same node, milliseconds.
    pub auth_token_ttl_ms: u64,
    /// Cost of the hash of a password: each increment doubles the time it takes.
    pub bcrypt_cost: u32,
    /// Further client ports, each with a keyspace of its own.
    pub listen: Vec<Listen>,
    /// Ports without TLS for metrics and probes, each as `ADDRESS` or `ADDRESS=KEYSPACE`.
    pub listen_metrics: Vec<String>,
}

/// A port without TLS that serves only metrics and probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsPort {
    /// Address it listens on.
    pub address: SocketAddr,
    /// The keyspace, if the configuration names one. The metrics of a tenant (a keyspace with its
    /// own CA) are served only if it is named here.
    pub keyspace: Option<String>,
}

/// A further client port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// Address it listens on, `ip:port`.
    pub address: String,
    /// The keyspace of requests on this port that specify none.
    pub keyspace: String,
    /// Address at which clients reach it, `host:port`. If empty, they use the host of the main
    /// port, provided that this port listens there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub advertise: String,
}

impl Default for Options {
    /// Keyspace `etcd`, and etcd's own defaults.
    fn default() -> Self {
        Self {
            keyspace: ETCD_KEYSPACE.to_owned(),
            request_bytes_max: 1_536 * 1_024,
            version: "3.7.1".to_owned(),
            progress_notify_interval_ms: 600_000,
            auth_token_ttl_ms: 300_000,
            bcrypt_cost: 10,
            listen: Vec::new(),
            listen_metrics: Vec::new(),
        }
    }
}

impl Options {
    /// Returns every key of the section with its default: the node's configuration merges them with
    /// the given values.
    pub fn defaults() -> toml::Table {
        let section = toml::Value::try_from(Self::default());
        let section = section.unwrap_or_else(|_| toml::Table::new().into());
        [(SECTION.to_owned(), section)].into_iter().collect()
    }

    /// Reads the options of a configuration.
    ///
    /// # Errors
    /// Names the invalid key and the problem.
    pub fn of(sections: &toml::Table) -> Result<Self, InvalidOption> {
        let Some(section) = sections.get(SECTION) else { return Ok(Self::default()) };
        let mut options: Self = expanded(section.clone()).try_into().map_err(wrong_type)?;
        for Listen { address, advertise, .. } in &mut options.listen {
            *address = setting::listen_address(address.trim());
            *advertise = setting::address(advertise.trim()).to_owned();
        }
        options.validate()?;
        options.metrics_ports()?;
        Ok(options)
    }

    /// The further client ports.
    pub fn client_ports(&self) -> Vec<ClientPort> {
        let port = |listen: &Listen| {
            let options = Self { keyspace: listen.keyspace.clone(), ..self.clone() };
            let Listen { address, advertise, .. } = listen.clone();
            ClientPort {
                key: "etcd.listen",
                address,
                advertise,
                adapters: vec![crate::adapter(&options)],
            }
        };
        self.listen.iter().map(port).collect()
    }

    /// Returns the ports for metrics and probes.
    ///
    /// # Errors
    /// Names the invalid port. Options from [`Options::of`] have none.
    pub fn metrics_ports(&self) -> Result<Vec<MetricsPort>, InvalidOption> {
        let ports = match self.listen_metrics.len() {
            ..=LISTENERS_MAX => self.listen_metrics.iter().map(|text| metrics_port(text)).collect(),
            count => Err(format!("must list at most {LISTENERS_MAX} ports, got {count}")),
        };
        ports.map_err(|problem| invalid("etcd.listen_metrics", problem))
    }

    /// Returns the keyspace that a connection has selected, or else that of the port.
    pub(crate) fn keyspace_at<'a>(&'a self, connection: Option<&'a ConnectionInfo>) -> &'a str {
        connection.and_then(ConnectionInfo::keyspace).unwrap_or(&self.keyspace)
    }

    /// Returns the settings for users.
    pub fn users(&self) -> Settings {
        let token_ttl = Duration::from_millis(self.auth_token_ttl_ms);
        Settings { token_ttl, bcrypt_cost: self.bcrypt_cost }
    }

    /// Maximum size of a message that is accepted.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + MESSAGE_OVERHEAD_BYTES
    }

    /// The version without its patch number, which is reported for the cluster.
    pub(crate) fn cluster_version(&self) -> String {
        let minor = self.version.rsplit_once('.').map_or("", |(minor, _)| minor);
        format!("{minor}.0")
    }

    fn validate(&self) -> Result<(), InvalidOption> {
        let (min, max) = (REQUEST_BYTES_FLOOR, REQUEST_BYTES_CEILING);
        let given = self.request_bytes_max;
        if !(min..=max).contains(&given) {
            let problem = format!("must be between {min} and {max}, got {given}");
            return Err(invalid("etcd.request_bytes_max", problem));
        }
        if !is_version(&self.version) {
            let problem = format!("must be a version such as 3.7.1, got {:?}", self.version);
            return Err(invalid("etcd.version", problem));
        }
        let given = self.progress_notify_interval_ms;
        if given < PROGRESS_NOTIFY_MIN_MS {
            let problem = format!("must be at least {PROGRESS_NOTIFY_MIN_MS}, got {given}");
            return Err(invalid("etcd.progress_notify_interval_ms", problem));
        }
        let (min, max) = (TOKEN_TTL_MIN_MS, TOKEN_TTL_MAX_MS);
        let given = self.auth_token_ttl_ms;
        if !(min..=max).contains(&given) {
            let problem = format!("must be between {min} and {max}, got {given}");
            return Err(invalid("etcd.auth_token_ttl_ms", problem));
        }
        if !BCRYPT_COSTS.contains(&self.bcrypt_cost) {
            let min = BCRYPT_COSTS.start();
            let max = BCRYPT_COSTS.end();
            let problem = format!("must be between {min} and {max}, got {}", self.bcrypt_cost);
            return Err(invalid("etcd.bcrypt_cost", problem));
        }
        if self.listen.len() > LISTENERS_MAX {
            let problem =
                format!("must list at most {LISTENERS_MAX} ports, got {}", self.listen.len());
            return Err(invalid("etcd.listen", problem));
        }
        if self.keyspace.is_empty() {
            let problem = format!("must be the name of a keyspace, such as {ETCD_KEYSPACE}");
            return Err(invalid("etcd.keyspace", problem));
        }
        for Listen { address, keyspace, advertise } in &self.listen {
            if keyspace.is_empty() {
                let problem = "must give each port a keyspace, as in 127.0.0.1:2379=etcd";
                return Err(invalid("etcd.listen", problem.to_owned()));
            }
            if address.parse::<SocketAddr>().is_err() {
                let problem = format!("must be an address such as 127.0.0.1:2379, got {address:?}");
                return Err(invalid("etcd.listen", problem));
            }
            if !advertise.is_empty() {
                check_reachable(advertise).map_err(|problem| invalid("etcd.listen", problem))?;
            }
        }
        Ok(())
    }
}

/// Replaces the ports of `section` that are written as `ADDRESS=KEYSPACE` or `ADDRESS` with tables.
/// The latter serve the keyspace of the section.
fn expanded(mut section: toml::Value) -> toml::Value {
    let default = section.get("keyspace").and_then(toml::Value::as_str);
    let default = default.unwrap_or(ETCD_KEYSPACE).to_owned();
    let ports = section.get_mut("listen").and_then(toml::Value::as_array_mut);
    for port in ports.into_iter().flatten() {
        let Some(text) = port.as_str() else { continue };
        let (address, keyspace) = text.split_once('=').unwrap_or((text, default.as_str()));
        let fields = [("address", address), ("keyspace", keyspace.trim())];
        let fields = fields.map(|(name, value)| (name.to_owned(), toml::Value::from(value)));
        *port = toml::Value::Table(fields.into_iter().collect());
    }
    section
}

fn metrics_port(text: &str) -> Result<MetricsPort, String> {
    let mut parts = text.splitn(2, '=').map(str::trim);
    let (address, keyspace) = (parts.next().unwrap_or_default(), parts.next());
    if address.to_ascii_lowercase().starts_with("https://") {
        return Err(format!("does not support TLS, got {text:?}; scrape a client port instead"));
    }
    match setting::listen_address(address).parse() {
        Ok(address) if keyspace != Some("") => {
            Ok(MetricsPort { address, keyspace: keyspace.map(str::to_owned) })
        }
        _ => Err(format!("must be like 127.0.0.1:2381 or 127.0.0.1:2381=etcd, got {text:?}")),
    }
}

/// Converts an error of the parser, which names the key in its last line: "in `key`".
fn wrong_type(error: toml::de::Error) -> InvalidOption {
    let text = error.to_string();
    match text.trim_end().trim_end_matches('`').rsplit_once("\nin `") {
        Some((problem, key)) => invalid(&format!("{SECTION}.{key}"), problem.replace('\n', " ")),
        None => invalid(SECTION, text.trim_end().replace('\n', " ")),
    }
}

fn invalid(key: &str, problem: String) -> InvalidOption {
    InvalidOption { key: key.to_owned(), problem }
}

fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    parts.len() == 3 && parts.iter().all(|part| part.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use holdfast_node::config::{Config, Sources};

    use super::*;

    fn options(sets: &[&str]) -> Result<Options, InvalidOption> {
        let sets = sets.iter().map(|set| (*set).to_owned()).collect();
        let sources = Sources { sets, others: Options::defaults(), ..Sources::default() };
        Options::of(&Config::load(&sources).unwrap().others)
    }

    #[test]
    fn the_reference_file_states_every_key_of_the_section_with_its_default() {
        let text = include_str!("../../../../config/reference.toml");
        let given: toml::Table = text.parse().unwrap();
        assert_eq!(given.get(SECTION), Options::defaults().get(SECTION));
        assert_eq!(options(&[]), Ok(Options::default()));
    }

    #[test]
    fn ports_with_keyspaces_of_their_own_are_read() {
        let set = "etcd.listen=[{ address = '127.0.0.1:2379', keyspace = 'a' }]";
        let options = options(&[set, "etcd.keyspace=b"]).unwrap();
        let (address, keyspace) = ("127.0.0.1:2379".into(), "a".into());
        let listen = Listen { address, keyspace, advertise: String::new() };
        assert_eq!((options.keyspace.as_str(), &options.listen), ("b", &vec![listen]));
        assert_eq!(options.client_ports().len(), 1);
    }

    #[test]
    fn ports_can_be_listed_without_tables() {
        let set = "etcd.listen=http://localhost:2379, 127.0.0.1:2380=a";
        let options = options(&[set, "etcd.keyspace=b", "etcd.auth_token_ttl_ms=1m"]).unwrap();
        let ports = options.listen.iter().map(|port| (&*port.address, &*port.keyspace));
        assert_eq!(ports.collect::<Vec<_>>(), [("127.0.0.1:2379", "b"), ("127.0.0.1:2380", "a")]);
        assert_eq!(options.auth_token_ttl_ms, 60_000);
    }

    #[test]
    fn values_out_of_range_are_refused_by_name() {
        for bad in [
            "etcd.keyspace=",
            "etcd.request_bytes_max=1",
            "etcd.request_bytes_max=16777216",
            "etcd.version=3.7",
            "etcd.progress_notify_interval_ms=99",
            "etcd.auth_token_ttl_ms=999",
            "etcd.auth_token_ttl_ms=86400001",
            "etcd.bcrypt_cost=3",
            "etcd.bcrypt_cost=32",
            "etcd.listen_metrics=2381",
            "etcd.listen_metrics=127.0.0.1:2381=",
            "etcd.listen=[{ address = 'here', keyspace = 'a' }]",
            "etcd.listen=[{ address = '127.0.0.1:2379', keyspace = '' }]",
            "etcd.listen=[{ adress = '127.0.0.1:2379', keyspace = 'a' }]",
            "etcd.listen=[{ address = '127.0.0.1:2379', keyspace = 'a', advertise = '0.0.0.0:1' }]",
        ] {
            let error = options(&[bad]).unwrap_err().to_string();
            assert!(error.contains("etcd"), "{bad}: {error}");
        }
    }

    #[test]
    fn a_cluster_has_the_version_of_its_servers_without_the_last_part() {
        assert_eq!(Options::default().cluster_version(), "3.7.0");
    }
}
