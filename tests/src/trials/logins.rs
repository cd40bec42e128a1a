//! Passwords of many clients at once: all log in again after a restart, and some guess.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_wire::etcd::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::Figure;
use super::probe::{Latencies, Probe};
use crate::cluster::{Cluster, Options};

/// Number of clients at full scale, and of the users that they log in as.
const CLIENTS: u64 = 10_000;
const USERS: u64 = 50;
/// Number of connections that the clients share: a process cannot have one for each.
const CONNECTIONS: u64 = 150;
/// Longest time until all clients have logged in after a restart of all nodes.
const RETURN_MAX: Duration = Duration::from_secs(30);
/// Pause before a client that was sent away comes back.
const PAUSE: Duration = Duration::from_secs(1);
/// Number of clients that guess passwords without a pause.
const GUESSERS: u64 = 200;
/// Number of users who log in meanwhile, each for the first time.
const NEWCOMERS: u64 = 20;
/// Longest time that such a login may take.
const LOGIN_MAX: Duration = Duration::from_secs(1);
/// Address of these users; all others come from another one.
const ELSEWHERE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 9));
/// Run of gets and of guesses before they are measured.
const WARM_UP: Duration = Duration::from_secs(1);
/// Number of times that gets are measured without guesses and then beside them: the speed of the
/// machine changes with time.
const ROUNDS: u64 = 4;
/// Duration of each measurement.
const MEASURED: Duration = Duration::from_secs(5);
/// Maximum slowdown of gets while passwords are guessed, as a factor. The nodes share this machine,
/// and hash on all of its processors.
const SLOWER_MAX: f64 = 3.0;

type Auth = AuthClient<Channel>;

/// Returns a client of one of the nodes. It connects when it is used, and again after every break.
fn auth_at(cluster: &Cluster, number: u64, from: Option<IpAddr>) -> Result<Auth> {
    let node = cluster.node(1 + usize::try_from(number)? % cluster.size());
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client))?;
    Ok(AuthClient::new(endpoint.local_address(from).connect_lazy()))
}

/// Asks for a token of the user `name`, whose password is the same word unless it is guessed.
async fn log_in(auth: &mut Auth, name: &str, password: &str) -> Result<(), Status> {
    let (name, password) = (name.to_owned(), password.to_owned());
    auth.authenticate(pb::AuthenticateRequest { name, password }).await.map(drop)
}

/// Adds the users of the trial to the keyspace of etcd's kind, which demands users afterwards.
async fn introduce(auth: &mut Auth) -> Result<()> {
    let known = (0..USERS).map(|n| format!("user-{n}"));
    let new = (0..NEWCOMERS).map(|n| format!("new-{n}"));
    for name in known.chain(new).chain(["root".to_owned()]) {
        let password = name.clone();
        let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(add).await?;
    }
    let (user, role) = ("root".to_owned(), "root".to_owned());
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Kills all nodes, starts them, and has `clients` clients log in; returns the time that it takes
/// from the first answers of all nodes on.
async fn come_back(cluster: &mut Cluster, clients: u64) -> Result<Duration> {
    for i in 1..=cluster.size() {
        cluster.node_mut(i).kill()?;
    }
    for i in 1..=cluster.size() {
        cluster.node_mut(i).start()?;
    }
    for i in 1..=cluster.size() {
        cluster.answers(i).await?;
    }
    let connections: Result<Vec<Auth>> =
        (0..CONNECTIONS).map(|number| auth_at(cluster, number, None)).collect();
    let (connections, begun) = (connections?, Instant::now());
    let mut logins = JoinSet::new();
    for (number, auth) in (0..clients).zip(connections.iter().cycle()) {
        let (mut auth, name) = (auth.clone(), format!("user-{}", number % USERS));
        logins.spawn(async move {
            loop {
                match log_in(&mut auth, &name, &name).await {
                    Ok(()) => return Ok(()),
                    // The password is right, so this is a mistake of the server's.
                    Err(status) if status.code() == Code::InvalidArgument => return Err(status),
                    Err(_) => tokio::time::sleep(PAUSE).await,
                }
            }
        });
    }
    let all = async {
        while let Some(login) = logins.join_next().await {
            login??;
        }
        Ok::<_, anyhow::Error>(())
    };
    let all = tokio::time::timeout(4 * RETURN_MAX, all).await;
    all.with_context(|| format!("some have not logged in after {:?}", begun.elapsed()))??;
    Ok(begun.elapsed())
}

/// Clients that guess passwords without a pause until they are stopped.
struct Crowd {
    is_over: Arc<AtomicBool>,
    refused: Arc<AtomicU64>,
    guessers: JoinSet<Result<()>>,
}

impl Crowd {
    /// Starts the clients. Half of them guess at the names of newcomers, the others invent names.
    fn start(cluster: &Cluster) -> Result<Self> {
        let (is_over, refused) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let mut guessers = JoinSet::new();
        for number in 0..GUESSERS {
            let (is_over, refused) = (is_over.clone(), refused.clone());
            let mut auth = auth_at(cluster, number, None)?;
            guessers.spawn(async move {
                for n in number.. {
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                    let name = match number % 2 {
                        0 => format!("new-{}", n % NEWCOMERS),
                        _ => format!("invented-{n}"),
                    };
                    let answer = log_in(&mut auth, &name, "guess").await;
                    ensure!(answer.is_err(), "{name} got in with a guess");
                    refused.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            });
        }
        Ok(Self { is_over, refused, guessers })
    }

    /// Stops the clients and returns the number of their guesses.
    async fn end(mut self) -> Result<u64> {
        self.is_over.store(true, Ordering::Relaxed);
        while let Some(guesser) = self.guessers.join_next().await {
            guesser??;
        }
        Ok(self.refused.load(Ordering::Relaxed))
    }
}

/// Measures gets, and logins of `newcomers`, while many guess passwords.
async fn beside_guesses(
    cluster: &Cluster,
    client: &Client,
    newcomers: impl Iterator<Item = u64>,
) -> Result<(Latencies, Duration)> {
    let crowd = Crowd::start(cluster)?;
    tokio::time::sleep(WARM_UP).await;
    let (probe, measured) = (Probe::start_gets(client), Instant::now());
    let mut longest = Duration::ZERO;
    for number in newcomers {
        let mut auth = auth_at(cluster, number, Some(ELSEWHERE))?;
        let (name, begun) = (format!("new-{number}"), Instant::now());
        log_in(&mut auth, &name, &name).await.with_context(|| name.clone())?;
        longest = longest.max(begun.elapsed());
    }
    tokio::time::sleep(MEASURED.saturating_sub(measured.elapsed())).await;
    let gets = probe.end().await?;
    // The next round begins when no guess is left.
    let guesses = crowd.end().await?;
    ensure!(guesses > GUESSERS, "only {guesses} guesses");
    Ok((gets, longest))
}

/// Compares gets beside clients that guess passwords with gets without them.
async fn compare(cluster: &Cluster) -> Result<Vec<Figure>> {
    let client = cluster.client().await?;
    // This also stores the values for the gets.
    Probe::of(&client, WARM_UP).await?;
    let (mut quiet, mut beside, mut longest) =
        (Latencies::default(), Latencies::default(), Duration::ZERO);
    for round in 0..ROUNDS {
        let probe = Probe::start_gets(&client);
        tokio::time::sleep(MEASURED).await;
        quiet = quiet.and(probe.end().await?);
        let newcomers = (0..NEWCOMERS).filter(|number| number % ROUNDS == round);
        let (gets, login) = beside_guesses(cluster, &client, newcomers).await?;
        beside = beside.and(gets);
        longest = longest.max(login);
    }
    let (quiet, beside) = (quiet.permille(990), beside.permille(990));
    eprintln!("gets beside {GUESSERS} who guess: p99 {beside:.1?}, quiet {quiet:.1?}");
    let slower = beside.as_secs_f64() / quiet.as_secs_f64();
    Ok(vec![
        Figure::seconds(format!("logins beside {GUESSERS} who guess"), longest, LOGIN_MAX),
        Figure::at_most("p99 of gets beside them, of quiet", slower, SLOWER_MAX, "×"),
    ])
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let clients = (CLIENTS * scale / 100).max(USERS);
    let mut cluster = Cluster::start(&Options::nodes(3)).await?;
    introduce(&mut auth_at(&cluster, 0, None)?).await?;
    let took = come_back(&mut cluster, clients).await?;
    let what = format!("{clients} clients of {USERS} users log in after a restart of all nodes");
    let mut figures = vec![Figure::seconds(what, took, RETURN_MAX)];
    cluster.healthy().await?;
    figures.extend(compare(&cluster).await?);
    Ok(figures)
}
