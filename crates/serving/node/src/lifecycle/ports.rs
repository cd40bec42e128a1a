//! The addresses of the ports on which a node serves a keyspace over another protocol, such as
//! etcd's. The node reports them to its peers, so that they can direct clients there.

use std::net::SocketAddr;

use holdfast_wire::peer::v1::KeyspacePort;

use super::listen::BoundPort;
use crate::config::Config;

/// Returns those of the ports in `clients` that serve another protocol. The first of `clients` is
/// the *main* port, from section `[listen]`, and `main` is the address at which clients reach it.
pub(super) fn advertised(config: &Config, main: &str, clients: &[BoundPort]) -> Vec<KeyspacePort> {
    let listens = clients.first().map(|port| port.listener.local_address());
    let ports = clients.iter().enumerate().filter_map(|(i, port)| {
        // An *adapter* serves one keyspace over another protocol.
        let keyspace = port.adapters.first()?.keyspace.clone();
        let address = match (i, listens) {
            (0, _) => main.to_owned(),
            _ if !port.advertise.is_empty() => port.advertise.clone(),
            (_, Some(listens)) => {
                let is_advertised = !config.advertise.client.is_empty();
                reached_at(port.listener.local_address(), listens, main, is_advertised)
            }
            (_, None) => port.listener.local_address().to_string(),
        };
        Some(KeyspacePort { keyspace, address })
    });
    ports.collect()
}

/// Returns the address at which others reach the port `own`, if the main port listens on `listens`
/// and is reached at `main`. `is_advertised` says whether `main` was configured explicitly.
fn reached_at(own: SocketAddr, listens: SocketAddr, main: &str, is_advertised: bool) -> String {
    let has_same_host = own.ip().is_unspecified() || own.ip() == listens.ip() && is_advertised;
    match main.rsplit_once(':') {
        Some((host, _)) if has_same_host => format!("{host}:{}", own.port()),
        _ => own.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_port_is_reached_at_the_host_of_the_main_one_where_it_listens_there() {
        let at = |own: &str, listens: &str, main, is_advertised| {
            reached_at(own.parse().unwrap(), listens.parse().unwrap(), main, is_advertised)
        };
        let any = "0.0.0.0:2379";
        assert_eq!(at(any, "0.0.0.0:7401", "db-1:7401", true), "db-1:2379");
        assert_eq!(at(any, "10.0.0.1:7401", "10.0.0.1:7401", false), "10.0.0.1:2379");
        assert_eq!(at("10.0.0.1:2379", "10.0.0.1:7401", "db-1:9", true), "db-1:2379");
        assert_eq!(at("10.0.0.2:2379", "10.0.0.1:7401", "db-1:9", true), "10.0.0.2:2379");
        assert_eq!(at("[::]:2379", "[::]:7401", "[fd00::1]:7401", true), "[fd00::1]:2379");
    }
}
