//! Section `[console]` of the configuration.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The section's name.
const SECTION: &str = "console";

/// Options of the console.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Allows changes even if the HTTP port can be reached from other machines.
    pub write: bool,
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
    /// Names the section and the problem.
    pub fn of(sections: &toml::Table) -> Result<Self, String> {
        let Some(section) = sections.get(SECTION) else { return Ok(Self::default()) };
        let options = section.clone().try_into();
        options.map_err(|error: toml::de::Error| {
            format!("`{SECTION}`: {}", error.to_string().trim_end().replace('\n', " "))
        })
    }

    /// Whether the console of a node may change things: `write` says so, or only this machine
    /// reaches the HTTP port, which listens on `address`.
    pub fn allow_changes(self, address: &str) -> bool {
        let address = address.parse::<SocketAddr>();
        self.write || address.is_ok_and(|address| address.ip().is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_file_states_every_key_of_the_section_with_its_default() {
        let given: toml::Table = include_str!("../../../../config/reference.toml").parse().unwrap();
        assert_eq!(given.get(SECTION), Options::defaults().get(SECTION));
    }

    #[test]
    fn a_port_that_other_machines_reach_is_read_only_unless_the_option_allows_changes() {
        let local = ["127.0.0.1:7421", "127.8.7.6:1", "[::1]:7421"];
        let open = ["0.0.0.0:7421", "[::]:7421", "192.0.2.1:7421", "[2001:db8::1]:7421", ""];
        for (addresses, expected) in [(&local[..], true), (&open[..], false)] {
            for address in addresses {
                assert_eq!(Options { write: false }.allow_changes(address), expected, "{address}");
                assert!(Options { write: true }.allow_changes(address), "{address}");
            }
        }
    }

    #[test]
    fn a_value_of_another_type_is_refused_by_name() {
        let given = |text: &str| Options::of(&text.parse().unwrap());
        assert_eq!(given("[console]\nwrite = true"), Ok(Options { write: true }));
        assert_eq!(given("[etcd]"), Ok(Options::default()));
        assert!(given("[console]\nwrite = 1").unwrap_err().starts_with("`console`: "));
    }
}
