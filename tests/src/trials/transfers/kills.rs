//! The time for which keys stay blocked after a node that coordinates transfers is killed.
//!
//! From the kill on, one more client writes to each account repeatedly. Its longest latency
//! includes the election, the end of the dead coordinator's claims, and its own retries.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::FutureExt;
use futures_util::future::try_join_all;

use super::bank::{ACCOUNTS, Bank, account};
use super::{CLIENTS, connect};
use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::sdk::Connector;

/// Number of kills at full scale.
const KILLS: u64 = 20;
const RANGES: u32 = 16;
const BLOCKED_MAX: Duration = Duration::from_secs(3);
/// Time after a kill in which writes begin. The first may overtake a claim that is in flight.
const PROBE_TIME: Duration = Duration::from_secs(1);
const PROBE_PAUSE: Duration = Duration::from_millis(50);
/// A write to a range that has kept its leader takes this long only if it waits for a claim.
const CLAIMED_MIN: Duration = Duration::from_millis(400);

/// The longest latency of a write to one account after one kill.
pub(super) struct Blocked {
    time: Duration,
    has_kept_leader: bool,
}

pub(crate) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let kills = usize::try_from((KILLS * scale / 100).max(1))?;
    let mut cluster = Cluster::start(&Options::nodes(3)).await?;
    let bank = Bank::open(&cluster, RANGES).await?;
    let blocked = run(&mut cluster, &bank, &[Connector::Current], CLIENTS, kills).await;
    let blocked = blocked.inspect_err(|_| cluster.print_logs())?;
    let longest = |keys: &[Blocked]| keys.iter().map(|key| key.time).max().unwrap_or_default();
    let claimed = blocked.iter().filter(|key| key.has_kept_leader && key.time >= CLAIMED_MIN);
    let each = blocked.chunks(ACCOUNTS).map(longest).collect();
    let [median, ..] = Figure::percentiles("longest block of each kill", each, None, None);
    let name = format!("longest block of a key, {kills} kills");
    Ok(vec![
        Figure::seconds(name, longest(&blocked), BLOCKED_MAX),
        median,
        Figure::at_least("blocked keys whose leader survived", claimed.count() as f64, 1.0),
    ])
}

/// Kills and restarts a coordinator under load, `kills` times.
pub(super) async fn run(
    cluster: &mut Cluster,
    bank: &Bank,
    sdks: &[Connector],
    clients: usize,
    kills: usize,
) -> Result<Vec<Blocked>> {
    let connections = connect(cluster, sdks, clients).await?;
    let mut blocked = Vec::new();
    for home in (0..ACCOUNTS).cycle().take(kills) {
        cluster.healthy().await?;
        let mut victim = 0;
        let work = async {
            bank.acknowledges(4 * clients).await?;
            let mut leaders = Vec::new();
            for number in 0..ACCOUNTS {
                leaders.push(cluster.leader_of(&bank.admin, &account(number)).await?.0);
            }
            victim = leaders[home];
            cluster.node_mut(victim).kill()?;
            let times = try_join_all((0..ACCOUNTS).map(|number| probe(bank, number))).await?;
            for (time, leader) in times.into_iter().zip(leaders) {
                blocked.push(Blocked { time, has_kept_leader: leader != victim });
            }
            Ok(())
        };
        bank.transfer_during(&connections, clients, work.boxed_local()).await?;
        cluster.start_node(victim).await?;
    }
    Ok(blocked)
}

/// Returns the longest latency of the writes to an account that begin within [`PROBE_TIME`].
async fn probe(bank: &Bank, number: usize) -> Result<Duration> {
    let end = Instant::now() + PROBE_TIME;
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        let begun = Instant::now();
        bank.admin.increment(account(number), 0).await?;
        longest = longest.max(begun.elapsed());
        tokio::time::sleep(PROBE_PAUSE).await;
    }
    Ok(longest)
}
