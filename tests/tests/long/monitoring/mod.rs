//! Metrics and probes by keyspace, under etcd's names and ours.

mod extended;
mod members;
mod tenants;

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, HttpResponse};

/// The body of a successful scrape.
#[derive(Debug)]
struct Page(String);

impl Page {
    fn of(answer: HttpResponse) -> Result<Self> {
        ensure!(answer.status == 200, "{answer:?}");
        Ok(Self(answer.body))
    }

    /// Returns the sum of the series that `selector` matches: a name, and then values of labels,
    /// separated by spaces. `None` if there is no such series.
    fn sum(&self, selector: &str) -> Option<u64> {
        let matches = |line: &&str| {
            let mut words = selector.split(' ');
            line.split(['{', ' ']).next() == words.next()
                && words.all(|value| line.contains(&format!("=\"{value}\"")))
        };
        let value = |line: &str| line.rsplit(' ').next()?.parse::<u64>().ok();
        self.0.lines().filter(matches).filter_map(value).reduce(|sum, value| sum + value)
    }

    fn expect(&self, sums: &[(&str, u64)]) -> Result<()> {
        for (selector, expected) in sums {
            let found = self.sum(selector);
            ensure!(found == Some(*expected), "{selector} is {found:?}, not {expected}");
        }
        Ok(())
    }
}

/// Returns the client address that node `4 + i` would have, for `i` from 1 to 6.
fn spare_address(cluster: &Cluster, i: u16) -> Result<String> {
    let mut address: std::net::SocketAddr = cluster.node(1).client.parse()?;
    address.set_port(address.port() + 3 + i);
    Ok(address.to_string())
}
