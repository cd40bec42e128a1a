//! The configuration of a node. Values come from a TOML file, the environment and flags such as
//! `--set`, and later sources win. They are merged key by key and then parsed once.
//!
//! Owns: the sections of this crate and of its dependencies, their defaults and validation.
//! Must never know: where the file is stored, what `server` does with it.
//! Invariants:
//! * An unknown key is rejected, with a suggestion of the most similar known key.
//! * An error about a value names its source, and quotes it as written unless it is a secret.
//! * A loaded configuration is valid; nothing validates it a second time.
//! * `config/reference.toml` states every key with its default; a test compares them.

mod encryption;
mod file;
mod fit;
mod keys;
mod merge;
mod sections;
mod value;

use std::net::SocketAddr;

use holdfast_gateway::limits::Limits;
use holdfast_runtime::net;
use serde::{Deserialize, Serialize};

pub use encryption::{ClientCertificates, PeerTlsSection, TlsSection};
pub use fit::MachineResources;
use merge::MergedSettings;
pub use merge::Sources;
pub use sections::{
    AdmissionSection, AdvertiseSection, AuditSection, BackupSection, ClusterSection, DiskSection,
    EngineSection, JournalSection, ListenSection, LogSection, NodeSection, PeersSection,
    RaftSection, RuntimeSection, ShutdownSection, SplitsSetting,
};

/// All settings of a node. Every field has a default; see `config/reference.toml`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    pub node: NodeSection,
    pub listen: ListenSection,
    pub advertise: AdvertiseSection,
    pub tls: TlsSection,
    pub peer_tls: PeerTlsSection,
    pub cluster: ClusterSection,
    pub runtime: RuntimeSection,
    pub raft: RaftSection,
    pub peers: PeersSection,
    pub journal: JournalSection,
    pub engine: EngineSection,
    pub admission: AdmissionSection,
    pub disk: DiskSection,
    pub backup: BackupSection,
    pub limits: Limits,
    pub log: LogSection,
    pub audit: AuditSection,
    pub shutdown: ShutdownSection,
    /// Sections of the crates that depend on this one, every key with its value.
    #[serde(skip)]
    pub others: toml::Table,
}

/// The reason why a configuration is rejected. An `origin` is a file and line, a variable or a
/// flag, and a `key` is written as `section.key`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file is not TOML, or a `--set` is malformed.
    #[error("{origin}: {problem}")]
    Syntax { origin: String, problem: String },
    /// No such key.
    #[error("{origin}: unknown key `{key}`{}", did_you_mean(nearest.as_deref()))]
    UnknownKey {
        origin: String,
        key: String,
        /// The known key that looks most like it.
        nearest: Option<String>,
    },
    /// A value that was given has the wrong type or is out of its range.
    #[error("{origin}: invalid value {}for `{key}`: {problem}", spaced(value.as_deref()))]
    Value {
        origin: String,
        key: String,
        /// The value as it was written; `None` if it may be a secret.
        value: Option<String>,
        /// The problem, with the limit or a valid form.
        problem: String,
    },
    /// A default conflicts with other values, or a file that a key names cannot be used.
    #[error("`{key}`: {problem}")]
    Invalid {
        /// Empty if several keys are concerned.
        key: String,
        /// The problem, with the limit.
        problem: String,
    },
}

fn did_you_mean(nearest: Option<&str>) -> String {
    nearest.map(|name| format!(", did you mean `{name}`?")).unwrap_or_default()
}

fn spaced(value: Option<&str>) -> String {
    value.map(|value| format!("{value} ")).unwrap_or_default()
}

impl ConfigError {
    pub(crate) fn invalid(key: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Invalid { key: key.into(), problem: problem.into() }
    }
}

impl Config {
    /// Merges `sources`, parses the result once, scales its sizes to the machine's memory and file
    /// descriptors, and checks it.
    ///
    /// # Errors
    /// [`ConfigError`]: names the key or its source; correct it, then start again.
    pub fn load(sources: &Sources) -> Result<Self, ConfigError> {
        let merged = MergedSettings::of(sources)?;
        let (mut config, given) = merged.parse(&sources.others)?;
        sources.machine.fit(&mut config, &given);
        merged.check_schemes(&config)?;
        config.validate().map_err(|error| merged.locate(error))?;
        Ok(config)
    }

    /// The configuration as TOML, every key included.
    pub fn to_toml(&self) -> String {
        let printed = toml::Table::try_from(self).and_then(|mut table| {
            table.extend(self.others.clone());
            toml::to_string_pretty(&table)
        });
        printed.unwrap_or_else(|error| format!("# cannot print the configuration: {error}\n"))
    }

    /// The address other nodes and clients use for the client port.
    pub fn client_address(&self) -> String {
        or_else_listen(&self.advertise.client, &self.listen.client)
    }

    /// The address other nodes use for the peer port.
    pub fn peer_address(&self) -> String {
        or_else_listen(&self.advertise.peer, &self.listen.peer)
    }

    /// The address of the HTTP port; empty when it is off.
    pub fn http_address(&self) -> String {
        or_else_listen(&self.advertise.http, &self.listen.http)
    }

    /// Checks that the listening `address`, set by `key`, is safe: it uses TLS only, is a loopback
    /// address, or `listen.insecure` allows plaintext.
    pub(crate) fn check_exposure(&self, key: &str, address: SocketAddr) -> Result<(), ConfigError> {
        let is_encrypted = self.has_tls(key == "listen.peer");
        if address.ip().is_loopback() || self.listen.insecure {
            return Ok(());
        }
        let problem = match (is_encrypted, self.tls.accept_plain) {
            (true, false) => return Ok(()),
            (true, true) => "tls.accept_plain allows unencrypted connections",
            (false, _) => "TLS is not enabled; set tls.dir (`holdfast cert`)",
        };
        let problem = format!(
            "{address} is not a loopback address, and {problem}; set listen.insecure = true only \
             on a network you trust"
        );
        Err(ConfigError::invalid(key, problem))
    }

    /// Whether TLS is enabled on the peer port (`is_peer_port`) or on the other ports.
    fn has_tls(&self, is_peer_port: bool) -> bool {
        self.tls.files().is_some() || is_peer_port && self.peer_tls.files().is_some()
    }

    fn validate(&self) -> Result<(), ConfigError> {
        self.tls.validate()?;
        self.peer_tls.validate()?;
        self.validate_addresses()?;
        self.validate_names()?;
        self.node.validate()?;
        self.cluster.validate()?;
        self.validate_initial_auth()?;
        self.runtime.validate()?;
        self.raft.validate()?;
        self.peers.validate()?;
        self.journal.validate()?;
        self.engine.validate()?;
        self.admission.validate()?;
        self.disk.validate()?;
        self.backup.validate()?;
        self.limits.validate().map_err(|(key, problem)| ConfigError::invalid(key, problem))?;
        self.log.validate()?;
        self.shutdown.validate()
    }

    fn validate_initial_auth(&self) -> Result<(), ConfigError> {
        let accepts_root =
            self.tls.files().is_some() && self.tls.client_certificates != ClientCertificates::None;
        if self.cluster.initial_auth && !accepts_root {
            let problem = "requires TLS with client certificates, because only the certificate of \
                           root can administer a new cluster; set tls.dir, and \
                           tls.client_certificates to \"required\" or \"optional\"";
            return Err(ConfigError::invalid("cluster.initial_auth", problem));
        }
        Ok(())
    }

    fn validate_addresses(&self) -> Result<(), ConfigError> {
        let listen = [
            ("listen.client", &self.listen.client, false),
            ("listen.peer", &self.listen.peer, false),
            ("listen.http", &self.listen.http, true),
        ];
        for (key, text, may_be_empty) in listen {
            if may_be_empty && text.is_empty() {
                continue;
            }
            let address: SocketAddr = text.parse().map_err(|_| {
                ConfigError::invalid(
                    key,
                    format!(
                        "must be an IP address and a port, such as 127.0.0.1:7401, got {text:?}"
                    ),
                )
            })?;
            self.check_exposure(key, address)?;
            let other = listen.iter().find(|(other, a, _)| *other < key && *a == text);
            if let Some((other, ..)) = other.filter(|_| address.port() != 0) {
                return Err(ConfigError::invalid(
                    key,
                    format!("{address} is already used by {other}"),
                ));
            }
            let unspecified = address.ip().is_unspecified();
            let (advertise, advertised) = match key {
                "listen.client" => ("advertise.client", &self.advertise.client),
                "listen.peer" => ("advertise.peer", &self.advertise.peer),
                _ => ("advertise.http", &self.advertise.http),
            };
            if unspecified && advertised.is_empty() {
                return Err(ConfigError::invalid(
                    advertise,
                    format!("must be set, because other machines cannot connect to {address}"),
                ));
            }
            // The advertised HTTP address is only displayed: no node connects to it.
            if !advertised.is_empty() && key != "listen.http" {
                check_reachable(advertise, advertised)?;
            }
        }
        Ok(())
    }

    fn validate_names(&self) -> Result<(), ConfigError> {
        // Anything else matches no host name, so requests would be refused as if it were missing.
        match self.listen.http_names.iter().find(|name| !is_host_name(name)) {
            Some(name) => {
                let problem =
                    format!("must contain host names such as kv.example.org, got {name:?}");
                Err(ConfigError::invalid("listen.http_names", problem))
            }
            None => Ok(()),
        }
    }
}

/// Whether `name` can be a host name, without a scheme or a port.
fn is_host_name(name: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !name.is_empty() && name.chars().all(is_part)
}

/// Checks an address that others connect to.
fn check_reachable(key: &str, text: &str) -> Result<(), ConfigError> {
    net::check_reachable(text).map_err(|problem| ConfigError::invalid(key, problem))
}

fn or_else_listen(advertise: &str, listen: &str) -> String {
    if advertise.is_empty() { listen.to_owned() } else { advertise.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sections of the reference file that belong to the crates above.
    const OTHERS: [&str; 2] = ["console", "etcd"];

    fn set(sets: &[&str]) -> Result<Config, ConfigError> {
        let sets = sets.iter().map(|s| (*s).to_owned()).collect();
        Config::load(&Sources { sets, ..Sources::default() })
    }

    #[test]
    fn ranges_split_by_themselves_unless_another_choice_is_set() {
        assert_eq!(set(&[]).unwrap().cluster.splits, SplitsSetting::Auto);
        assert_eq!(set(&["cluster.splits=Never"]).unwrap().cluster.splits, SplitsSetting::Never);
        let refusal = set(&["cluster.splits=8"]).unwrap_err().to_string();
        assert!(refusal.contains("cluster.splits") && refusal.contains("manual"), "{refusal}");
    }

    #[test]
    fn founders_count_as_seeds() {
        let config = set(&["cluster.seeds=b:1,d:1", "cluster.founders=a:1,b:1"]).unwrap();
        assert_eq!(config.cluster.seeds_and_founders(), ["b:1", "d:1", "a:1"]);
    }

    #[test]
    fn the_defaults_are_valid() {
        assert_eq!(Config::load(&Sources::default()), Ok(Config::default()));
    }

    #[test]
    fn the_reference_file_states_every_key_with_its_default() {
        let text = include_str!("../../../../../config/reference.toml");
        let sources = Sources {
            file: Some(("config/reference.toml".into(), text.into())),
            ..Sources::default()
        };
        let given: toml::Table = text.parse().unwrap();
        // Sections of the crates above are compared with their defaults there.
        let others = given.iter().filter(|(section, _)| OTHERS.contains(&section.as_str()));
        let others: toml::Table = others.map(|(name, keys)| (name.clone(), keys.clone())).collect();
        let loaded = Config::load(&Sources { others: others.clone(), ..sources }).unwrap();
        assert_eq!(loaded, Config { others, ..Config::default() });
        let known: toml::Table = Config::default().to_toml().parse().unwrap();
        for (section, keys) in &known {
            for key in keys.as_table().unwrap().keys() {
                let there = given.get(section).and_then(|s| s.get(key)).is_some();
                assert!(there, "config/reference.toml lacks {section}.{key}");
            }
        }
    }

    #[test]
    fn later_sources_win() {
        let sources = Sources {
            file: Some(("f".into(), "[raft]\nheartbeat_ms = 100\n[node]\nzone = 'a'".into())),
            environment: vec![
                ("HOLDFAST_RAFT__HEARTBEAT_MS".into(), "110".into()),
                ("HOLDFAST_NODE__ZONE".into(), "b".into()),
                ("HOLDFAST_ENDPOINTS".into(), "not configuration".into()),
                ("PATH".into(), "/".into()),
            ],
            sets: vec!["raft.heartbeat_ms=120".into()],
            ..Sources::default()
        };
        let config = Config::load(&sources).unwrap();
        assert_eq!(config.raft.heartbeat_ms, 120);
        assert_eq!(config.node.zone, "b");
    }

    #[test]
    fn a_section_of_another_crate_is_merged_like_our_own_and_its_keys_are_known() {
        let others: toml::Table = "[above]\nname = 'a'\ncount = 1\nlist = []".parse().unwrap();
        let load = |sets: &[&str]| {
            let file = Some(("f".into(), "[[above.list]]\nx = 1\n[node]\nzone = 'z'".into()));
            let sets = sets.iter().map(|s| (*s).to_owned()).collect();
            Config::load(&Sources { file, sets, others: others.clone(), ..Sources::default() })
        };
        let config = load(&["above.count=7"]).unwrap();
        let expected: toml::Table =
            "[above]\nname = 'a'\ncount = 7\nlist = [{ x = 1 }]".parse().unwrap();
        assert_eq!((config.node.zone.as_str(), &config.others), ("z", &expected));
        let printed: toml::Table = config.to_toml().parse().unwrap();
        assert_eq!(printed["above"], expected["above"]);
        let error = load(&["above.cuont=7"]).unwrap_err().to_string();
        assert!(error.contains("did you mean `above.count`?"), "{error}");
        assert!(set(&["above.count=7"]).is_err(), "a section nobody takes");
    }

    #[test]
    fn an_unknown_key_is_refused_with_the_nearest_name() {
        let error = set(&["raft.hartbeat_ms=1"]).unwrap_err().to_string();
        assert!(error.contains("`raft.hartbeat_ms`, did you mean `raft.heartbeat_ms`?"), "{error}");
        let error = set(&["zzzzzzzzzz.q=1"]).unwrap_err().to_string();
        assert!(!error.contains("did you mean"), "{error}");
    }

    #[test]
    fn plaintext_beyond_loopback_needs_consent() {
        let error = set(&["listen.client=192.0.2.1:7401"]).unwrap_err().to_string();
        assert!(error.contains("listen.insecure"), "{error}");
        assert!(set(&["listen.client=192.0.2.1:7401", "listen.insecure=true"]).is_ok());
        let error = set(&["listen.peer=0.0.0.0:7411", "listen.insecure=true"]).unwrap_err();
        assert!(error.to_string().contains("advertise.peer"), "{error}");
    }

    #[test]
    fn encrypted_ports_need_no_consent_and_each_port_is_judged_by_its_own_section() {
        let client = "listen.client=192.0.2.1:7401";
        let peer = "listen.peer=192.0.2.1:7411";
        assert!(set(&[client, peer, "tls.dir=certs"]).is_ok());
        assert!(set(&[peer, "peer_tls.dir=certs"]).is_ok());
        for (sets, key) in [
            (&[client, "peer_tls.dir=certs"][..], "listen.client"),
            (&[client, "tls.dir=certs", "tls.accept_plain=true"], "tls.accept_plain"),
            (&[client, "tls.key=node.key"], "`tls.ca`: must be set to a file"),
            (&["tls.client_certificates=some"], "tls.client_certificates"),
            (&["peer_tls.allowed_names=[]"], "`peer_tls.allowed_names`: must contain at least"),
            (&["peer_tls.allowed_names=[\"*\"]"], "*.db.example.org, not \"*\""),
        ] {
            let error = set(sets).unwrap_err().to_string();
            assert!(error.contains(key), "{sets:?}: {error}");
        }
    }

    #[test]
    fn files_that_are_named_take_the_place_of_those_in_the_folder() {
        let config = set(&["tls.dir=certs", "tls.ca=other.crt", "tls.revoked=list"]).unwrap();
        let files = config.tls.files().unwrap();
        let names = [files.ca, files.certificate, files.key, files.revoked];
        let names = names.map(|name| name.unwrap().display().to_string());
        assert_eq!(names, ["other.crt", "certs/node.crt", "certs/node.key", "list"]);
        assert_eq!(config.peer_tls.files(), None);
    }

    #[test]
    fn values_out_of_range_are_refused_by_name() {
        for bad in [
            "raft.heartbeat_ms=0",
            "raft.election_max_ms=1",
            "runtime.reactors=65",
            "node.weight=-1.0",
            "engine.memtable_bytes=1",
            "disk.recover_above_bytes=0",
            "log.level=loud",
            "audit.level=loud",
            "audit.keyspaces={ orders = 'loud' }",
            "advertise.peer='a'",
            "advertise.client='http://a:1/b'",
            "cluster.seeds=['a:1', 'a']",
            "cluster.founders=a:1,b",
            "cluster.founders=a:1,b:1,A:1",
            "cluster.auth_max_staleness_ms=1000",
            "listen.peer='127.0.0.1:7401'",
            "listen.http_names=['https://kv.example.org/kv']",
        ] {
            let error = set(&[bad]).unwrap_err().to_string();
            let key = bad.split('=').next().unwrap();
            assert!(error.contains(key.rsplit('.').next().unwrap()), "{bad}: {error}");
        }
    }
}
