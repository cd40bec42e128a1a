//! The leader's side of a consistency check, which compares the replicas of one range.
//!
//! The leader first reserves the node of each replica, because a node reads only one replica at a
//! time. It then chooses a log entry that no replica has applied yet. Each replica captures its
//! state right after that entry, and returns digests (hashes) of it. [`holdfast_placement::judge`]
//! decides from the digests which replicas are wrong, if it can tell. That verdict is recorded in
//! the cluster's metadata (range 0), so that it outlives this leader.
//!
//! A check is periodic, or *manual* if an operator requested it. Before a replica is replaced, a
//! manual check searches for the records that differ.
//!
//! A *range* is a shard. A *member* is one of its replicas, and a member's `DataDigests` is its
//! digests, with the version of the binary that computed them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::{ApiError, ApiStream};
use holdfast_kv::command::Expire;
use holdfast_kv::{Command, Level, Subtree, Subtrees, differing_sections};
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId, Span};
use holdfast_placement::{Comparison, DataDigests, DivergenceVerdict, judge};
use holdfast_replica::HostedReplica;
use holdfast_runtime::{Backoff, Deadline};
use holdfast_wire::peer::v1::digest_response::State as DigestState;
use holdfast_wire::peer::v1::{DigestRequest, DigestResponse, TreeLevel};
use holdfast_wire::v1;
use tokio::sync::oneshot;

use super::descent::{DifferingRecords, HeldDigests, list_records};
use super::digest::DigestReader;
use super::divergence::{ConsistencyVerdicts, Divergence, PriorVerdict};
use crate::deps::DigestStream;
use crate::shared::Context;
use crate::system_range::layout::Records;
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::versions::{MOVES, OLD_VERSION, VERSION};

/// Timeout of the first response, with which a replica accepts a request.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of each later response of a replica that is waiting for the entry or reading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for the range's log to reach the chosen entry.
const LOG_ADVANCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for the members' nodes to finish checks of other ranges.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delay between two attempts to reserve the nodes doubles until it is at least this long.
const PAUSE_MAX_MS: u64 = 32_000;
/// Maximum number of log entries to choose. A new one is needed if a replica applies the chosen
/// entry before it gets the request.
const ENTRIES_MAX: usize = 16;
/// Maximum distance of the chosen entry from the end of the log. The distance grows whenever writes
/// pass the entry too soon.
const ENTRY_DISTANCE_MAX: u64 = 4_096;
/// Maximum number of comparisons in one check. One is repeated if another verdict on the range was
/// recorded while it ran.
const COMPARISONS_MAX: usize = 3;
/// Interval between two progress reports to the caller of a check.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Bytes read and to be read, by replica.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<BTreeMap<ReplicaId, (u64, u64)>>);

impl Progress {
    /// Returns the progress of the replica that is furthest behind.
    fn to_response(&self) -> v1::CheckResponse {
        let all = self.0.lock();
        let share =
            |(read, total): &(u64, u64)| u128::from(*read) * 1_000 / u128::from(*total).max(1);
        let (read_bytes, total_bytes) = all.values().copied().min_by_key(share).unwrap_or_default();
        v1::CheckResponse { read_bytes, total_bytes, result: None }
    }
}

/// The response stream of a replica's node.
struct ResponseStream {
    /// The release that the node runs.
    version: String,
    /// The responses after the first.
    later: DigestStream,
}

/// The response stream of each member that has accepted a request, or its failure.
type ResponseStreams = BTreeMap<ReplicaId, Result<ResponseStream, DigestError>>;

/// The reason why a replica returned no digests.
#[derive(Clone, Debug)]
enum DigestError {
    /// It had already applied the chosen entry.
    AlreadyApplied,
    /// Its node reads another replica.
    Busy,
    /// It cannot be compared now.
    Unavailable(String),
}

impl DigestError {
    /// Whether this failure makes the other replicas' responses useless: either all replicas get a
    /// new request, or the check is periodic and needs every replica.
    fn ends_comparison(&self, is_manual: bool) -> bool {
        !is_manual || matches!(self, Self::AlreadyApplied | Self::Busy)
    }
}

impl fmt::Display for DigestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AlreadyApplied => {
                "its replica is not waiting for the log entry chosen for the check"
            }
            Self::Busy => "it is busy",
            Self::Unavailable(why) => why,
        })
    }
}

/// A captured state that a replica keeps, for the search for differing records, until this is
/// dropped.
struct HeldState {
    /// The last entry that the state includes.
    index: LogIndex,
    _release: oneshot::Sender<()>,
}

impl HeldState {
    /// Keeps polling `responses`, because a local replica checks whether it may still keep the
    /// state only when polled.
    fn new(index: LogIndex, mut responses: DigestStream) -> Self {
        let (release, released) = oneshot::channel::<()>();
        drop(holdfast_runtime::spawn(async move {
            tokio::select! {
                _ = released => {}
                _ = responses.next() => {}
            }
        }));
        Self { index, _release: release }
    }
}

/// The digests of a member and its kept state, or the reason why it returned no digests.
type DigestResult = Result<(DataDigests, Option<HeldState>), DigestError>;
/// The result of each member.
type DigestResults = Vec<(ReplicaId, DigestResult)>;
/// The states that members hold.
type HeldStates = BTreeMap<ReplicaId, HeldState>;

/// A range with its members at the beginning of a comparison.
struct ComparedRange<'a> {
    /// The leading replica, on this node.
    hosted: &'a HostedReplica,
    members: BTreeMap<ReplicaId, NodeId>,
    contents: BTreeMap<ReplicaId, DataDigests>,
    /// A message for each member that could not be compared.
    absent: Vec<String>,
}

/// A manual check in progress.
struct ManualCheck {
    work: BoxFuture<'static, Result<v1::CheckResult, ApiError>>,
    progress: Arc<Progress>,
}

/// Compares the replicas of the ranges that this node leads.
pub(crate) struct ConsistencyChecker {
    context: Arc<Context>,
    digests: Arc<DigestReader>,
    verdicts: Arc<ConsistencyVerdicts>,
    /// For each range led here, the lineages of all members when they last agreed. A lineage is a
    /// number that changes when a replica's node restarts or the replica installs a snapshot.
    agreed: Mutex<BTreeMap<RangeId, BTreeMap<ReplicaId, u64>>>,
}

impl ConsistencyChecker {
    pub(crate) fn new(
        context: &Arc<Context>,
        digests: &Arc<DigestReader>,
        verdicts: &Arc<ConsistencyVerdicts>,
    ) -> Self {
        Self {
            context: context.clone(),
            digests: digests.clone(),
            verdicts: verdicts.clone(),
            agreed: Mutex::default(),
        }
    }

    /// Compares the replicas of a range that is led here, as long as the result is polled.
    pub(crate) fn check(self: Arc<Self>, range: RangeId) -> ApiStream<v1::CheckResponse> {
        let progress = Arc::new(Progress::default());
        let seen = progress.clone();
        let work = Box::pin(async move { self.check_range(range, true, &seen).await });
        let next = |running: Option<ManualCheck>| async move {
            let mut running = running?;
            tokio::select! {
                result = &mut running.work => Some((result.map(last), None)),
                () = holdfast_runtime::sleep(PROGRESS_INTERVAL) => {
                    Some((Ok(running.progress.to_response()), Some(running)))
                }
            }
        };
        stream::unfold(Some(ManualCheck { work, progress }), next).boxed()
    }

    /// Compares the replicas of a range that is led here. A replica that differs is replaced if
    /// that is safe.
    pub(super) async fn check_range(
        &self,
        range: RangeId,
        is_manual: bool,
        progress: &Progress,
    ) -> Result<v1::CheckResult, ApiError> {
        for attempt in 0..COMPARISONS_MAX {
            // The copy of this node may lack the verdict that superseded the last attempt.
            let records = match attempt {
                0 => self.context.system_range.load(),
                _ => {
                    self.context
                        .system_range
                        .current_records(true, Deadline::after(ACCESS_TIMEOUT))
                        .await?
                }
            };
            let prior = PriorVerdict::of(&records, range);
            drop(records);
            if let Some(result) = self.check_once(range, prior, is_manual, progress).await? {
                return Ok(result);
            }
        }
        Err(ApiError::NotReady(format!(
            "concurrent checks of range {} superseded all {COMPARISONS_MAX} comparison attempts; \
             try again",
            range.0
        )))
    }

    /// Compares the replicas once and records the verdict. Returns `None`, and records nothing, if
    /// another verdict was recorded since `prior`.
    async fn check_once(
        &self,
        range: RangeId,
        mut prior: PriorVerdict,
        is_manual: bool,
        progress: &Progress,
    ) -> Result<Option<v1::CheckResult>, ApiError> {
        let hosted = self.context.registry.hosted().get(&range).cloned();
        let not_led = || ApiError::NotHere(format!("range {} is not led by this node", range.0));
        let hosted = hosted.filter(|hosted| hosted.leads()).ok_or_else(not_led)?;
        if is_unpublished(&hosted, &self.context.system_range.peek()) {
            let text = format!("range {} is still being split off; try again", range.0);
            return Err(ApiError::NotReady(text));
        }
        let span = hosted.range_config().map(|config| config.span);
        let members = hosted.replica.membership().members;
        let (compared, holds) = match members.len() {
            // Nothing to compare with, and nothing that could differ.
            0 | 1 => {
                let result = v1::CheckResult { replicas: 1, ..v1::CheckResult::default() };
                return Ok(self.verdicts.forget_difference(&prior).await.ok().map(|()| result));
            }
            _ => self.compare(&hosted, members, is_manual, progress).await?,
        };
        let result = v1::CheckResult {
            replicas: u32::try_from(compared.contents.len()).unwrap_or(u32::MAX),
            obstacle: compared.absent.join("; "),
            ..v1::CheckResult::default()
        };
        // The range may change meanwhile, so the remedy is chosen afterwards.
        let listings = if is_manual {
            self.search(&compared, holds, &mut prior, progress).await
        } else {
            BTreeMap::new()
        };
        let (judgement, last_replacement) = self.judgement(&compared, is_manual).await;
        match judgement {
            DivergenceVerdict::Equal => {
                // Records that a simulation has reached this state.
                holdfast_env::sometimes!(REPLICAS_COMPARED);
                let lineages = compared.contents.iter().map(|(id, found)| (*id, found.lineage));
                self.agreed.lock().insert(range, lineages.collect());
                tracing::debug!(%range, replicas = result.replicas, "replicas are equal");
                Ok(self.verdicts.forget_difference(&prior).await.ok().map(|()| result))
            }
            DivergenceVerdict::Incomplete => Ok(Some(result)),
            DivergenceVerdict::Incomparable => {
                let obstacle = "the nodes run different versions; finish the upgrade first".into();
                Ok(Some(v1::CheckResult { obstacle, ..result }))
            }
            DivergenceVerdict::Different { replicas, model, remedy } => {
                let differences = differences(&compared, span, &replicas, model, listings);
                let remedy = match remedy {
                    Ok(remedy) => self.check_moves().await.map(|()| remedy),
                    Err(doubt) => Err(doubt.to_string()),
                };
                let all: BTreeSet<ReplicaId> = compared.contents.keys().copied().collect();
                let agreeing = &all - &replicas;
                let divergence =
                    Divergence { range, replicas, agreeing, differences, remedy, last_replacement };
                let differences = divergence.differences.clone();
                let reported = self.verdicts.report_difference(divergence, prior).await.ok();
                Ok(reported.map(|consequence| v1::CheckResult {
                    differences,
                    consequence,
                    ..result
                }))
            }
        }
    }

    /// Searches the held states for the records that differ, and releases them. The difference is
    /// recorded first, because the search takes long and stops if the caller leaves.
    async fn search(
        &self,
        compared: &ComparedRange<'_>,
        holds: HeldStates,
        prior: &mut PriorVerdict,
        progress: &Progress,
    ) -> BTreeMap<ReplicaId, DifferingRecords> {
        let DivergenceVerdict::Different { replicas, model, .. } =
            self.judge_contents(compared, false)
        else {
            return BTreeMap::new();
        };
        let range = compared.hosted.group.range;
        let index = holds.values().next().map_or(0, |hold| hold.index.0);
        let all: BTreeSet<ReplicaId> = compared.contents.keys().copied().collect();
        let preliminary = Divergence {
            range,
            replicas: replicas.clone(),
            agreeing: &all - &replicas,
            differences: differences(compared, None, &replicas, None, BTreeMap::new()),
            remedy: Err(format!(
                "the check at log index {index} is in progress or was interrupted"
            )),
            last_replacement: 0,
        };
        if !holds.is_empty() {
            self.verdicts.report_preliminary(preliminary, prior).await;
        }
        let holders: HeldDigests<'_> =
            holds.keys().map(|id| (*id, &compared.contents[id].digests[..])).collect();
        let read = |replica: ReplicaId, level: &Level| {
            let node = compared.members[&replica];
            let prefixes = level.prefixes.iter().copied().collect();
            let Level { depth_bits, step_bits, .. } = *level;
            let level = Some(TreeLevel { prefixes, depth_bits, step_bits });
            let request = DigestRequest { index, level, ..self.request(range, replica) };
            let failed = move |failure| format!("node {}: {failure}", node.0);
            self.subtrees(node, request, progress).map(move |read| read.map_err(failed)).boxed()
        };
        list_records(&holders, &replicas, model.is_some(), &read).await
    }

    /// Requests the Merkle tree level in `request` from a replica.
    async fn subtrees(
        &self,
        node: NodeId,
        request: DigestRequest,
        progress: &Progress,
    ) -> Result<Subtrees, DigestError> {
        let replica = ReplicaId(request.replica_id);
        let mut responses = self.send_request(node, request).await?.later;
        let subtrees =
            await_final_response(replica, &mut responses, progress).await?.subtrees.into_iter();
        let subtrees = subtrees.map(|one| {
            (one.prefix, Subtree { hash: one.hash, records: one.records, key: one.key })
        });
        Ok(subtrees.collect())
    }

    /// Judges a comparison. Periodic checks may replace one replica a day, so this also returns the
    /// revision of the record of the last replacement.
    async fn judgement(
        &self,
        compared: &ComparedRange<'_>,
        is_manual: bool,
    ) -> (DivergenceVerdict, u64) {
        let judgement = self.judge_contents(compared, false);
        if !matches!(&judgement, DivergenceVerdict::Different { remedy: Ok(_), .. }) {
            return (judgement, 0);
        }
        let (is_rate_limited, revision) = self.verdicts.has_replaced_lately().await;
        if is_rate_limited && !is_manual {
            (self.judge_contents(compared, true), revision)
        } else {
            (judgement, revision)
        }
    }

    /// Checks that the cluster's version lets a replica be replaced.
    async fn check_moves(&self) -> Result<(), String> {
        let read =
            self.context.system_range.records_for_version(MOVES, Deadline::after(ACCESS_TIMEOUT));
        let records = read.await.map_err(|error| error.to_string())?;
        if records.allows_moves() { Ok(()) } else { Err(OLD_VERSION.to_owned()) }
    }

    fn judge_contents(
        &self,
        compared: &ComparedRange<'_>,
        is_rate_limited: bool,
    ) -> DivergenceVerdict {
        let (range, membership) =
            (compared.hosted.group.range, compared.hosted.replica.membership());
        let agreed = self.agreed.lock().get(&range).cloned().unwrap_or_default();
        let members: BTreeSet<ReplicaId> = compared.members.keys().copied().collect();
        judge(&Comparison {
            members: &members,
            contents: &compared.contents,
            agreed: &agreed,
            is_moving: self.context.system_range.peek().moves.contains_key(&range)
                || membership.is_joint()
                || membership.members != compared.members,
            is_rate_limited,
        })
    }

    /// Reads the contents of all members after one entry. A periodic check reads nothing unless all
    /// members can be compared.
    async fn compare<'a>(
        &self,
        hosted: &'a HostedReplica,
        members: BTreeMap<ReplicaId, NodeId>,
        is_manual: bool,
        progress: &Progress,
    ) -> Result<(ComparedRange<'a>, HeldStates), ApiError> {
        let range = hosted.group.range;
        let mut reservations = self.reserve_nodes(range, &members, is_manual).await?;
        let mut ahead = 1;
        for _ in 0..ENTRIES_MAX {
            let absent = obstacles(&members, &reservations);
            if !is_manual && !absent.is_empty() {
                let contents = BTreeMap::new();
                return Ok((
                    ComparedRange { hosted, members, contents, absent },
                    HeldStates::new(),
                ));
            }
            progress.0.lock().clear();
            let found = self.compare_at(hosted, &members, ahead, is_manual, progress).await?;
            if found.iter().any(|(_, content)| matches!(content, Err(DigestError::Busy))) {
                // Its reservation has expired, or it had none because it did not respond in time.
                drop(reservations);
                reservations = self.reserve_nodes(range, &members, is_manual).await?;
                continue;
            }
            if found.iter().any(|(_, content)| matches!(content, Err(DigestError::AlreadyApplied)))
            {
                ahead = (8 * ahead).min(ENTRY_DISTANCE_MAX);
                continue;
            }
            let (mut contents, mut absent) = (BTreeMap::new(), Vec::new());
            let mut holds = HeldStates::new();
            for (replica, content) in found {
                let node = members.get(&replica).copied().unwrap_or_default();
                match content {
                    Ok((content, hold)) => {
                        contents.insert(replica, content);
                        holds.extend(hold.map(|hold| (replica, hold)));
                    }
                    Err(failure) => absent.push(format!("node {}: {failure}", node.0)),
                }
            }
            return Ok((ComparedRange { hosted, members, contents, absent }, holds));
        }
        Err(ApiError::NotReady("the replicas could not be compared at the same log entry".into()))
    }

    /// Reserves the nodes of all members, so that they read no other range until the result is
    /// dropped. No member captures its state before all are reserved, because that costs a flush.
    async fn reserve_nodes(
        &self,
        range: RangeId,
        members: &BTreeMap<ReplicaId, NodeId>,
        is_manual: bool,
    ) -> Result<ResponseStreams, ApiError> {
        let deadline = Deadline::after(RESERVE_TIMEOUT);
        // Staggered, so that two leaders that wait for each other's nodes do not retry together.
        let first_ms = 1_000 + 61 * (range.0 % 32);
        let last_ms = first_ms * PAUSE_MAX_MS.div_ceil(first_ms).next_power_of_two();
        let mut backoff =
            Backoff::new(Duration::from_millis(first_ms), Duration::from_millis(last_ms));
        while !deadline.has_passed() {
            let reservations = self.send_to_all(range, members, LogIndex(0), false).await;
            if !is_worth_waiting(&reservations, is_manual) {
                return Ok(reservations);
            }
            drop(reservations);
            backoff.sleep().await;
        }
        Err(ApiError::NotReady("the range's nodes are busy checking other ranges".into()))
    }

    /// Requests the contents of all members after the entry at `index`, or reserves their nodes if
    /// `index` is 0. With `hold`, the members keep their states afterwards.
    async fn send_to_all(
        &self,
        range: RangeId,
        members: &BTreeMap<ReplicaId, NodeId>,
        index: LogIndex,
        hold: bool,
    ) -> ResponseStreams {
        let streams = members.iter().map(|(replica, node)| (*replica, *node));
        let streams = streams.map(|(replica, node)| async move {
            let request = DigestRequest { index: index.0, hold, ..self.request(range, replica) };
            (replica, self.send_request(node, request).await)
        });
        join_all(streams).await.into_iter().collect()
    }

    /// Reads the contents after the entry that is `ahead` of the last one in the log, up to the
    /// first failure that ends the comparison.
    async fn compare_at(
        &self,
        hosted: &HostedReplica,
        members: &BTreeMap<ReplicaId, NodeId>,
        ahead: u64,
        is_manual: bool,
        progress: &Progress,
    ) -> Result<DigestResults, ApiError> {
        let last = hosted.replica.status().last_log.map_or(0, |index| index.0);
        let index = LogIndex(last + ahead);
        let streams = self.send_to_all(hosted.group.range, members, index, is_manual).await;
        let ends = |failure: &DigestError| failure.ends_comparison(is_manual);
        if streams.values().any(|responses| responses.as_ref().is_err_and(ends)) {
            let failed =
                streams.into_iter().filter_map(|(id, responses)| Some((id, responses.err()?)));
            return Ok(failed.map(|(id, failure)| (id, Err(failure))).collect());
        }
        advance_log_to(hosted, index).await?;
        let read = streams.into_iter().map(|(replica, responses)| async move {
            let content = match responses {
                Ok(responses) => content(replica, index, responses.later, progress).await,
                Err(failure) => Err(failure),
            };
            (replica, content)
        });
        Ok(read_together(read.collect(), is_manual).await)
    }

    /// Returns the request that reserves a replica's node.
    fn request(&self, range: RangeId, replica: ReplicaId) -> DigestRequest {
        DigestRequest {
            cluster_id: self.context.own.cluster().to_bytes().to_vec().into(),
            range_id: range.0,
            replica_id: replica.0,
            ..DigestRequest::default()
        }
    }

    /// Sends a request to the node of a replica, and waits until that has accepted it.
    async fn send_request(
        &self,
        node: NodeId,
        request: DigestRequest,
    ) -> Result<ResponseStream, DigestError> {
        let mut later = if node == self.context.own.id() {
            self.digests.clone().digest_here(request)
        } else if self.context.transport.is_connected(node) {
            self.context.transport.digest(node, request).map_err(DigestError::Unavailable)?
        } else {
            return Err(DigestError::Unavailable("it is unreachable".into()));
        };
        let first = next(&mut later, ACCEPT_TIMEOUT).await?;
        match first.state() {
            DigestState::Passed => Err(DigestError::AlreadyApplied),
            DigestState::Busy => Err(DigestError::Busy),
            DigestState::Unspecified | DigestState::Done => {
                Ok(ResponseStream { version: first.version, later })
            }
        }
    }
}

/// Whether to retry the reservation because nodes are busy. A periodic check retries only if all
/// other members can be compared.
fn is_worth_waiting(reservations: &ResponseStreams, is_manual: bool) -> bool {
    let is_busy = |reservation: &Result<ResponseStream, DigestError>| {
        matches!(reservation, Err(DigestError::Busy))
    };
    let is_able = |reservation: &Result<ResponseStream, DigestError>| {
        is_busy(reservation)
            || reservation.as_ref().is_ok_and(|responses| responses.version == VERSION)
    };
    reservations.values().any(is_busy) && (is_manual || reservations.values().all(is_able))
}

/// Returns a message for each member that this node cannot compare.
fn obstacles(members: &BTreeMap<ReplicaId, NodeId>, streams: &ResponseStreams) -> Vec<String> {
    let obstacle = |(replica, responses): (&ReplicaId, &Result<ResponseStream, DigestError>)| {
        let why = match responses {
            Ok(responses) if responses.version == VERSION => return None,
            Ok(responses) => format!("it runs version {}", responses.version),
            Err(failure) => failure.to_string(),
        };
        Some(format!("node {}: {why}", members.get(replica).map_or(0, |node| node.0)))
    };
    streams.iter().filter_map(obstacle).collect()
}

/// Whether a check that could not compare all replicas is retried before the next interval. It is
/// not once reading has begun, because every attempt would cost as much again.
pub(super) fn should_retry(obstacle: &str, progress: &Progress) -> bool {
    !obstacle.is_empty() && progress.0.lock().is_empty()
}

/// Whether a replica belongs to the child of a split that `records` do not show yet. No verdict on
/// it could be recorded.
pub(super) fn is_unpublished(hosted: &HostedReplica, records: &Records) -> bool {
    hosted.descriptor.parent_range_id != 0 && !records.ranges.contains_key(&hosted.group.range)
}

/// Returns the last message to the caller of a check.
fn last(result: v1::CheckResult) -> v1::CheckResponse {
    v1::CheckResponse { result: Some(result), ..v1::CheckResponse::default() }
}

/// Waits for the next response of a replica.
async fn next(
    responses: &mut DigestStream,
    time_limit: Duration,
) -> Result<DigestResponse, DigestError> {
    let absent = |why: &str| DigestError::Unavailable(why.to_owned());
    let response = holdfast_runtime::timeout(time_limit, responses.next()).await;
    let response = response.map_err(|_| absent("it is not responding"))?;
    match response.ok_or_else(|| absent("it aborted the check"))? {
        Ok(response) => Ok(response),
        // A node of an earlier release does not know the RPC, and returns an empty error.
        Err(why) if why.is_empty() => Err(absent("it runs an older version")),
        Err(why) => Err(DigestError::Unavailable(why)),
    }
}

/// Reads replicas at the same time. The first failure that ends the comparison is the last result,
/// and the other nodes stop reading.
async fn read_together(
    mut reading: FuturesUnordered<impl Future<Output = (ReplicaId, DigestResult)>>,
    is_manual: bool,
) -> DigestResults {
    let mut found = Vec::new();
    while let Some((replica, content)) = reading.next().await {
        let is_over = content.as_ref().is_err_and(|failure| failure.ends_comparison(is_manual));
        found.push((replica, content));
        if is_over {
            break;
        }
    }
    found
}

/// Waits for the content of a replica after the entry at `index`.
async fn content(
    replica: ReplicaId,
    index: LogIndex,
    mut responses: DigestStream,
    progress: &Progress,
) -> DigestResult {
    let DigestResponse { digests, version, lineage, held, .. } =
        await_final_response(replica, &mut responses, progress).await?;
    Ok((DataDigests { digests, version, lineage }, held.then(|| HeldState::new(index, responses))))
}

/// Records a replica's progress until it has read everything, and returns its final response.
async fn await_final_response(
    replica: ReplicaId,
    responses: &mut DigestStream,
    progress: &Progress,
) -> Result<DigestResponse, DigestError> {
    loop {
        let response = next(responses, RESPONSE_TIMEOUT).await?;
        match response.state() {
            DigestState::Unspecified => {
                let bytes = (response.read_bytes, response.total_bytes);
                progress.0.lock().insert(replica, bytes);
            }
            DigestState::Done => return Ok(response),
            DigestState::Passed => return Err(DigestError::AlreadyApplied),
            DigestState::Busy => return Err(DigestError::Busy),
        }
    }
}

/// Advances the log of a range that is led here to `index`. If clients do not write enough, it
/// proposes entries that only remove keys that have expired anyway.
async fn advance_log_to(hosted: &HostedReplica, index: LogIndex) -> Result<(), ApiError> {
    let deadline = Deadline::after(LOG_ADVANCE_TIMEOUT);
    let command = Command::single(Expire { keys_max: 1 });
    while hosted.replica.reader().point().index < index {
        let proposed = hosted.replica.propose(&command, deadline).await;
        proposed.map_err(|error| {
            ApiError::NotReady(format!("the range's log is not advancing: {error}"))
        })?;
    }
    Ok(())
}

/// Returns the parts in which the replicas differ from the reference replica `model`, and their
/// listed records. `before` is the span of the range before the comparison.
fn differences(
    compared: &ComparedRange<'_>,
    before: Option<Span>,
    replicas: &BTreeSet<ReplicaId>,
    model: Option<ReplicaId>,
    mut listings: BTreeMap<ReplicaId, DifferingRecords>,
) -> Vec<v1::Difference> {
    let span = compared.hosted.range_config().map(|config| config.span);
    // After a split, it is not known of which span the digests are.
    let model = model.filter(|_| span == before);
    let span = span.unwrap_or(Span::ALL);
    let digests = |id: &ReplicaId| compared.contents.get(id).map(|content| &content.digests[..]);
    let model = model.as_ref().and_then(digests);
    let parts = |id: &ReplicaId| {
        let parts = model.zip(digests(id)).map(|(model, own)| differing_sections(span, model, own));
        parts.unwrap_or_default().iter().map(ToString::to_string).collect()
    };
    let node = |id: ReplicaId| compared.members.get(&id).map_or(0, |node| node.0);
    let difference = |id: &ReplicaId| {
        let mut difference = v1::Difference {
            replica_id: id.0,
            node_id: node(*id),
            parts: parts(id),
            ..v1::Difference::default()
        };
        if let Some(listing) = listings.remove(id) {
            difference.reference_node_id = listing.reference().map_or(0, node);
            listing.add_to(&mut difference);
        }
        difference
    };
    replicas.iter().map(difference).collect()
}

#[cfg(test)]
mod tests {
    use futures_util::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_local_state_is_released_at_its_limits_while_the_leader_still_holds_it() {
        let (state, released) = oneshot::channel::<()>();
        let holding = stream::once(async move {
            holdfast_runtime::sleep(Duration::from_secs(1)).await;
            drop(state);
            Err("it has too little free disk space for a check".to_owned())
        });
        let _hold = HeldState::new(LogIndex(1), holding.boxed());
        assert!(holdfast_runtime::timeout(Duration::from_secs(2), released).await.is_ok());
    }

    #[test]
    fn without_all_members_of_one_version_there_is_an_obstacle_before_anything_is_read() {
        let members: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id), NodeId(10 + id))).collect();
        let responses = |version: &str| {
            Ok(ResponseStream { version: version.to_owned(), later: stream::pending().boxed() })
        };
        let mut streams: ResponseStreams =
            members.keys().map(|id| (*id, responses(VERSION))).collect();
        assert_eq!(obstacles(&members, &streams), Vec::<String>::new());
        streams.insert(ReplicaId(2), Err(DigestError::Unavailable("it does not answer".into())));
        streams.insert(ReplicaId(3), responses("0.0.1"));
        let expected = ["node 12: it does not answer", "node 13: it runs version 0.0.1"];
        assert_eq!(obstacles(&members, &streams), expected);
    }

    #[test]
    fn busy_nodes_are_waited_for_only_if_the_comparison_can_take_place_then() {
        let responses = |version: &str| {
            Ok(ResponseStream { version: version.to_owned(), later: stream::pending().boxed() })
        };
        let absent = || Err(DigestError::Unavailable("it does not answer".into()));
        let is_worth = |others: [Result<ResponseStream, DigestError>; 2], is_manual| {
            let all = others.into_iter().chain([Err(DigestError::Busy)]);
            is_worth_waiting(&(1..).map(ReplicaId).zip(all).collect(), is_manual)
        };
        assert!(is_worth([responses(VERSION), Err(DigestError::Busy)], false));
        assert!(!is_worth([responses(VERSION), absent()], false));
        assert!(!is_worth([responses(VERSION), responses("0.0.1")], false));
        assert!(is_worth([responses(VERSION), absent()], true));
        let free = (1..=3).map(|id| (ReplicaId(id), responses(VERSION))).collect();
        assert!(!is_worth_waiting(&free, true));
    }

    #[tokio::test(start_paused = true)]
    async fn no_replica_is_read_on_once_another_one_has_ended_the_comparison() {
        let ends = |failure: DigestError, is_manual| async move {
            let reads = [pending().boxed(), ready((ReplicaId(2), Err(failure))).boxed()];
            let read = read_together(reads.into_iter().collect(), is_manual);
            holdfast_runtime::timeout(RESPONSE_TIMEOUT, read).await.is_ok()
        };
        assert!(
            ends(DigestError::AlreadyApplied, true).await && ends(DigestError::Busy, true).await
        );
        let absent = || DigestError::Unavailable("it gave up".into());
        assert!(ends(absent(), false).await);
        assert!(!ends(absent(), true).await, "the others are compared without it");
    }

    #[test]
    fn a_comparison_that_has_read_replicas_waits_for_its_next_turn() {
        let progress = Progress::default();
        assert!(should_retry("node 3: it does not answer", &progress));
        assert!(!should_retry("", &progress));
        progress.0.lock().insert(ReplicaId(1), (0, 100));
        assert!(!should_retry("node 3: it gave up", &progress));
    }

    #[test]
    fn progress_is_that_of_the_slowest_replica() {
        let progress = Progress::default();
        assert_eq!(progress.to_response(), v1::CheckResponse::default());
        let bytes = [(1, (50, 100)), (2, (60, 300)), (3, (9, 9))];
        *progress.0.lock() = bytes.map(|(id, bytes)| (ReplicaId(id), bytes)).into();
        let to_response = progress.to_response();
        assert_eq!((to_response.read_bytes, to_response.total_bytes), (60, 300));
    }
}
