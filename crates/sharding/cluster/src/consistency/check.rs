//! Compares the replicas of the ranges that are led here, periodically and on command.
//!
//! The leader chooses an entry that no replica has applied yet, has each of them hold its state
//! right after it, and compares their digests. [`holdfast_placement::judge`] decides what a
//! difference means. The result is recorded in range 0, so that it outlives this leader.
//! Before a replica is replaced, a check on command searches for the records that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::{ApiError, Items};
use holdfast_kv::command::Expire;
use holdfast_kv::{Command, Level, Subtree, Subtrees, differing_parts};
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId, Span};
use holdfast_placement::{Comparison, Content, Judgement, judge};
use holdfast_replica::Hosted;
use holdfast_runtime::{Backoff, Deadline};
use holdfast_wire::peer::v1::digest_response::State as Answered;
use holdfast_wire::peer::v1::{DigestRequest, DigestResponse, TreeLevel};
use holdfast_wire::v1;
use tokio::sync::oneshot;

use super::descent::{Holders, Listing, list_records};
use super::digest::DigestReader;
use super::divergence::{Baseline, Divergence, Verdicts};
use crate::deps::Digests;
use crate::shared::Context;
use crate::system_range::layout::Records;
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::versions::{MOVES, OLD_VERSION, VERSION};

/// Longest wait for a replica to say that it waits for the entry.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Longest wait for the next answer of a replica that waits or reads.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Longest time until the log of the range has grown up to the entry.
const REACH_MAX: Duration = Duration::from_secs(10);
/// Longest time for which a range waits until no member's node reads another one.
const TURN_MAX: Duration = Duration::from_secs(3600);
/// The delay between two requests for turns doubles until it is at least this long.
const PAUSE_MAX_MS: u64 = 32_000;
/// Maximum number of entries that are chosen, if members have applied them before all of them wait.
const ENTRIES_MAX: usize = 16;
/// Distance of the entry from the last one in the log, if others follow too fast: the greatest.
const AHEAD_MAX: u64 = 4_096;
/// Maximum number of comparisons in one check, if other verdicts are recorded during each.
const COMPARISONS_MAX: usize = 3;
/// Interval at which the caller of a check hears of its progress.
const PROGRESS: Duration = Duration::from_millis(500);

/// Bytes read and to be read, by replica.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<BTreeMap<ReplicaId, (u64, u64)>>);

impl Progress {
    /// Returns the progress of the replica that is furthest behind.
    fn told(&self) -> v1::CheckResponse {
        let all = self.0.lock();
        let share =
            |(read, total): &(u64, u64)| u128::from(*read) * 1_000 / u128::from(*total).max(1);
        let (read_bytes, total_bytes) = all.values().copied().min_by_key(share).unwrap_or_default();
        v1::CheckResponse { read_bytes, total_bytes, result: None }
    }
}

/// The answers of a replica's node.
struct Answers {
    /// The version that it runs.
    version: String,
    /// Its answers after the first.
    later: Digests,
}

/// The first answers of the nodes of all members.
type AllAnswers = BTreeMap<ReplicaId, Result<Answers, Failure>>;

/// The reason why a replica gave no digests.
#[derive(Clone, Debug)]
enum Failure {
    /// It had applied the entry already.
    Passed,
    /// Its node reads another replica.
    Busy,
    /// It cannot be compared now.
    Absent(String),
}

impl Failure {
    /// Whether it makes the answers of the other replicas worthless: all are asked again, or no
    /// comparison without this one was requested.
    fn ends_comparison(&self, is_manual: bool) -> bool {
        !is_manual || matches!(self, Self::Passed | Self::Busy)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Passed => "its replica is not waiting for the log entry chosen for the check",
            Self::Busy => "it is busy",
            Self::Absent(why) => why,
        })
    }
}

/// A state that a replica holds until this is dropped.
struct Hold {
    /// The last entry that the state includes.
    index: LogIndex,
    _release: oneshot::Sender<()>,
}

impl Hold {
    /// Keeps polling `answers`, because only then does this node's own replica notice its limits.
    fn new(index: LogIndex, mut answers: Digests) -> Self {
        let (release, released) = oneshot::channel::<()>();
        drop(holdfast_runtime::spawn(async move {
            tokio::select! {
                _ = released => {}
                _ = answers.next() => {}
            }
        }));
        Self { index, _release: release }
    }
}

/// The content of a member and the hold on its state, or why there is no content.
type Read = Result<(Content, Option<Hold>), Failure>;
/// The contents of members.
type Contents = Vec<(ReplicaId, Read)>;
/// The states that members hold.
type Holds = BTreeMap<ReplicaId, Hold>;

/// A range with its members at the beginning of a comparison.
struct Compared<'a> {
    hosted: &'a Hosted,
    members: BTreeMap<ReplicaId, NodeId>,
    contents: BTreeMap<ReplicaId, Content>,
    /// Sentences about members that could not be compared.
    absent: Vec<String>,
}

/// A check that is under way for a caller.
struct Running {
    work: BoxFuture<'static, Result<v1::CheckResult, ApiError>>,
    progress: Arc<Progress>,
}

/// Compares the replicas of the ranges that this node leads.
pub(crate) struct Checker {
    context: Arc<Context>,
    digests: Arc<DigestReader>,
    verdicts: Arc<Verdicts>,
    /// The lineages of all members when they were last seen to agree, of ranges led here.
    agreed: Mutex<BTreeMap<RangeId, BTreeMap<ReplicaId, u64>>>,
}

impl Checker {
    pub(crate) fn new(
        context: &Arc<Context>,
        digests: &Arc<DigestReader>,
        verdicts: &Arc<Verdicts>,
    ) -> Self {
        Self {
            context: context.clone(),
            digests: digests.clone(),
            verdicts: verdicts.clone(),
            agreed: Mutex::default(),
        }
    }

    /// Compares the replicas of a range that is led here, as long as the result is polled.
    pub(crate) fn check(self: Arc<Self>, range: RangeId) -> Items<v1::CheckResponse> {
        let progress = Arc::new(Progress::default());
        let seen = progress.clone();
        let work = Box::pin(async move { self.check_range(range, true, &seen).await });
        let next = |running: Option<Running>| async move {
            let mut running = running?;
            tokio::select! {
                result = &mut running.work => Some((result.map(last), None)),
                () = holdfast_runtime::sleep(PROGRESS) => {
                    Some((Ok(running.progress.told()), Some(running)))
                }
            }
        };
        stream::unfold(Some(Running { work, progress }), next).boxed()
    }

    /// Compares the replicas of a range that is led here. One that differs is replaced, if nothing
    /// speaks against it.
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
            let baseline = Baseline::of(&records, range);
            drop(records);
            if let Some(result) = self.check_once(range, baseline, is_manual, progress).await? {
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
    /// another verdict was recorded since `baseline`.
    async fn check_once(
        &self,
        range: RangeId,
        mut baseline: Baseline,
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
                return Ok(self.verdicts.forget_difference(&baseline).await.ok().map(|()| result));
            }
            _ => self.compare(&hosted, members, is_manual, progress).await?,
        };
        let result = v1::CheckResult {
            replicas: u32::try_from(compared.contents.len()).unwrap_or(u32::MAX),
            obstacle: compared.absent.join("; "),
            ..v1::CheckResult::default()
        };
        // The range may change meanwhile, so the remedy is chosen afterwards.
        let listings = match is_manual {
            true => self.search(&compared, holds, &mut baseline, progress).await,
            false => BTreeMap::new(),
        };
        let (judgement, last_replacement) = self.judgement(&compared, is_manual).await;
        match judgement {
            Judgement::Equal => {
                holdfast_env::sometimes!(REPLICAS_COMPARED);
                let lineages = compared.contents.iter().map(|(id, found)| (*id, found.lineage));
                self.agreed.lock().insert(range, lineages.collect());
                tracing::debug!(%range, replicas = result.replicas, "replicas are equal");
                Ok(self.verdicts.forget_difference(&baseline).await.ok().map(|()| result))
            }
            Judgement::Incomplete => Ok(Some(result)),
            Judgement::Incomparable => {
                let obstacle = "the nodes run different versions; finish the upgrade first".into();
                Ok(Some(v1::CheckResult { obstacle, ..result }))
            }
            Judgement::Different { replicas, model, remedy } => {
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
                let reported = self.verdicts.report_difference(divergence, baseline).await.ok();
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
        compared: &Compared<'_>,
        holds: Holds,
        baseline: &mut Baseline,
        progress: &Progress,
    ) -> BTreeMap<ReplicaId, Listing> {
        let Judgement::Different { replicas, model, .. } = self.judge_contents(compared, false)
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
            self.verdicts.report_preliminary(preliminary, baseline).await;
        }
        let holders: Holders<'_> =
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

    /// Has a replica read the level in `request`.
    async fn subtrees(
        &self,
        node: NodeId,
        request: DigestRequest,
        progress: &Progress,
    ) -> Result<Subtrees, Failure> {
        let replica = ReplicaId(request.replica_id);
        let mut answers = self.ask(node, request).await?.later;
        let subtrees = follow(replica, &mut answers, progress).await?.subtrees.into_iter();
        let subtrees = subtrees.map(|one| {
            (one.prefix, Subtree { hash: one.hash, records: one.records, key: one.key })
        });
        Ok(subtrees.collect())
    }

    /// Judges a comparison. Without a command, one replica a day may be replaced, so the revision
    /// of the record of the last one is returned, too.
    async fn judgement(&self, compared: &Compared<'_>, is_manual: bool) -> (Judgement, u64) {
        let judgement = self.judge_contents(compared, false);
        if !matches!(&judgement, Judgement::Different { remedy: Ok(_), .. }) {
            return (judgement, 0);
        }
        let (is_spent, revision) = self.verdicts.has_replaced_lately().await;
        match is_spent && !is_manual {
            true => (self.judge_contents(compared, true), revision),
            false => (judgement, revision),
        }
    }

    /// Checks that the cluster's version lets a replica be replaced.
    async fn check_moves(&self) -> Result<(), String> {
        let read =
            self.context.system_range.records_for_version(MOVES, Deadline::after(ACCESS_TIMEOUT));
        let records = read.await.map_err(|error| error.to_string())?;
        if records.allows_moves() { Ok(()) } else { Err(OLD_VERSION.to_owned()) }
    }

    fn judge_contents(&self, compared: &Compared<'_>, is_spent: bool) -> Judgement {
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
            is_spent,
        })
    }

    /// Reads the contents of all members after one entry. Without a command, nothing is read unless
    /// all of them can be compared.
    async fn compare<'a>(
        &self,
        hosted: &'a Hosted,
        members: BTreeMap<ReplicaId, NodeId>,
        is_manual: bool,
        progress: &Progress,
    ) -> Result<(Compared<'a>, Holds), ApiError> {
        let range = hosted.group.range;
        let mut turns = self.take_turns(range, &members, is_manual).await?;
        let mut ahead = 1;
        for _ in 0..ENTRIES_MAX {
            let absent = obstacles(&members, &turns);
            if !is_manual && !absent.is_empty() {
                let contents = BTreeMap::new();
                return Ok((Compared { hosted, members, contents, absent }, Holds::new()));
            }
            progress.0.lock().clear();
            let found = self.compare_at(hosted, &members, ahead, is_manual, progress).await?;
            if found.iter().any(|(_, content)| matches!(content, Err(Failure::Busy))) {
                // Its turn has ended, or it had none because it did not answer then.
                drop(turns);
                turns = self.take_turns(range, &members, is_manual).await?;
                continue;
            }
            if found.iter().any(|(_, content)| matches!(content, Err(Failure::Passed))) {
                ahead = (8 * ahead).min(AHEAD_MAX);
                continue;
            }
            let (mut contents, mut absent) = (BTreeMap::new(), Vec::new());
            let mut holds = Holds::new();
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
            return Ok((Compared { hosted, members, contents, absent }, holds));
        }
        Err(ApiError::NotReady("the replicas could not be compared at the same log entry".into()))
    }

    /// Has the nodes of all members read no replicas of other ranges, until the result is dropped.
    /// No member holds a state before all of them have their turns: that costs a flush.
    async fn take_turns(
        &self,
        range: RangeId,
        members: &BTreeMap<ReplicaId, NodeId>,
        is_manual: bool,
    ) -> Result<AllAnswers, ApiError> {
        let deadline = Deadline::after(TURN_MAX);
        // Two leaders that wait for each other's nodes do not ask again at the same time.
        let first_ms = 1_000 + 61 * (range.0 % 32);
        let last_ms = first_ms * PAUSE_MAX_MS.div_ceil(first_ms).next_power_of_two();
        let mut backoff =
            Backoff::new(Duration::from_millis(first_ms), Duration::from_millis(last_ms));
        while !deadline.has_passed() {
            let turns = self.ask_all(range, members, LogIndex(0), false).await;
            if !is_worth_waiting(&turns, is_manual) {
                return Ok(turns);
            }
            drop(turns);
            backoff.sleep().await;
        }
        Err(ApiError::NotReady("the range's nodes are busy checking other ranges".into()))
    }

    /// Asks the nodes of all members for their contents after the entry at `index`, or for their
    /// turns if that is 0. With `hold`, they keep their states afterwards.
    async fn ask_all(
        &self,
        range: RangeId,
        members: &BTreeMap<ReplicaId, NodeId>,
        index: LogIndex,
        hold: bool,
    ) -> AllAnswers {
        let asked = members.iter().map(|(replica, node)| (*replica, *node));
        let asked = asked.map(|(replica, node)| async move {
            let request = DigestRequest { index: index.0, hold, ..self.request(range, replica) };
            (replica, self.ask(node, request).await)
        });
        join_all(asked).await.into_iter().collect()
    }

    /// Reads the contents after the entry that is `ahead` of the last one in the log, up to the
    /// first failure that ends the comparison.
    async fn compare_at(
        &self,
        hosted: &Hosted,
        members: &BTreeMap<ReplicaId, NodeId>,
        ahead: u64,
        is_manual: bool,
        progress: &Progress,
    ) -> Result<Contents, ApiError> {
        let last = hosted.replica.status().last_log.map_or(0, |index| index.0);
        let index = LogIndex(last + ahead);
        let asked = self.ask_all(hosted.group.range, members, index, is_manual).await;
        let ends = |failure: &Failure| failure.ends_comparison(is_manual);
        if asked.values().any(|answers| answers.as_ref().is_err_and(ends)) {
            let failed = asked.into_iter().filter_map(|(id, answers)| Some((id, answers.err()?)));
            return Ok(failed.map(|(id, failure)| (id, Err(failure))).collect());
        }
        reach(hosted, index).await?;
        let read = asked.into_iter().map(|(replica, answers)| async move {
            let content = match answers {
                Ok(answers) => content(replica, index, answers.later, progress).await,
                Err(failure) => Err(failure),
            };
            (replica, content)
        });
        Ok(read_together(read.collect(), is_manual).await)
    }

    /// Returns the request for a replica's turn.
    fn request(&self, range: RangeId, replica: ReplicaId) -> DigestRequest {
        DigestRequest {
            cluster_id: self.context.own.cluster().to_bytes().to_vec().into(),
            range_id: range.0,
            replica_id: replica.0,
            ..DigestRequest::default()
        }
    }

    /// Sends a request to the node of a replica, and waits until that has accepted it.
    async fn ask(&self, node: NodeId, request: DigestRequest) -> Result<Answers, Failure> {
        let mut later = if node == self.context.own.id() {
            self.digests.clone().digest_here(request)
        } else if self.context.transport.is_connected(node) {
            self.context.transport.digest(node, request).map_err(Failure::Absent)?
        } else {
            return Err(Failure::Absent("it is unreachable".into()));
        };
        let first = next(&mut later, ANSWER_MAX).await?;
        match first.state() {
            Answered::Passed => Err(Failure::Passed),
            Answered::Busy => Err(Failure::Busy),
            Answered::Unspecified | Answered::Done => Ok(Answers { version: first.version, later }),
        }
    }
}

/// Whether nodes that are busy are asked again for their turns. Without a command that is worth it
/// only if all others can be compared.
fn is_worth_waiting(turns: &AllAnswers, is_manual: bool) -> bool {
    let is_busy = |turn: &Result<Answers, Failure>| matches!(turn, Err(Failure::Busy));
    let is_able = |turn: &Result<Answers, Failure>| {
        is_busy(turn) || turn.as_ref().is_ok_and(|answers| answers.version == VERSION)
    };
    turns.values().any(is_busy) && (is_manual || turns.values().all(is_able))
}

/// Returns a sentence for each member that this node cannot compare.
fn obstacles(members: &BTreeMap<ReplicaId, NodeId>, asked: &AllAnswers) -> Vec<String> {
    let obstacle = |(replica, answers): (&ReplicaId, &Result<Answers, Failure>)| {
        let why = match answers {
            Ok(answers) if answers.version == VERSION => return None,
            Ok(answers) => format!("it runs version {}", answers.version),
            Err(failure) => failure.to_string(),
        };
        Some(format!("node {}: {why}", members.get(replica).map_or(0, |node| node.0)))
    };
    asked.iter().filter_map(obstacle).collect()
}

/// Whether a range that met an obstacle is compared again before its next turn. Reading replicas
/// costs the same every time, so they are read once.
pub(super) fn is_repeated(obstacle: &str, progress: &Progress) -> bool {
    !obstacle.is_empty() && progress.0.lock().is_empty()
}

/// Whether a replica belongs to the child of a split that `records` do not show yet. No verdict on
/// it could be recorded.
pub(super) fn is_unpublished(hosted: &Hosted, records: &Records) -> bool {
    hosted.descriptor.parent_range_id != 0 && !records.ranges.contains_key(&hosted.group.range)
}

/// Returns the last message to the caller of a check.
fn last(result: v1::CheckResult) -> v1::CheckResponse {
    v1::CheckResponse { result: Some(result), ..v1::CheckResponse::default() }
}

/// Waits for the next answer of a replica.
async fn next(answers: &mut Digests, patience: Duration) -> Result<DigestResponse, Failure> {
    let absent = |why: &str| Failure::Absent(why.to_owned());
    let answer = holdfast_runtime::timeout(patience, answers.next()).await;
    let answer = answer.map_err(|_| absent("it is not responding"))?;
    match answer.ok_or_else(|| absent("it aborted the check"))? {
        Ok(answer) => Ok(answer),
        // A node of an earlier release does not know the call, and says no more about it.
        Err(why) if why.is_empty() => Err(absent("it runs an older version")),
        Err(why) => Err(Failure::Absent(why)),
    }
}

/// Reads replicas at the same time. The first failure that ends the comparison is the last result,
/// and the other nodes stop reading.
async fn read_together(
    mut reading: FuturesUnordered<impl Future<Output = (ReplicaId, Read)>>,
    is_manual: bool,
) -> Contents {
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
    mut answers: Digests,
    progress: &Progress,
) -> Read {
    let DigestResponse { digests, version, lineage, held, .. } =
        follow(replica, &mut answers, progress).await?;
    Ok((Content { digests, version, lineage }, held.then(|| Hold::new(index, answers))))
}

/// Follows a replica until it has read everything, and returns the answer with the result.
async fn follow(
    replica: ReplicaId,
    answers: &mut Digests,
    progress: &Progress,
) -> Result<DigestResponse, Failure> {
    loop {
        let answer = next(answers, SILENCE_MAX).await?;
        match answer.state() {
            Answered::Unspecified => {
                let bytes = (answer.read_bytes, answer.total_bytes);
                progress.0.lock().insert(replica, bytes);
            }
            Answered::Done => return Ok(answer),
            Answered::Passed => return Err(Failure::Passed),
            Answered::Busy => return Err(Failure::Busy),
        }
    }
}

/// Has the log of a led range grow up to `index`. If clients do not write enough, entries are added
/// that only remove what has expired anyway.
async fn reach(hosted: &Hosted, index: LogIndex) -> Result<(), ApiError> {
    let deadline = Deadline::after(REACH_MAX);
    let command = Command::single(Expire { keys_max: 1 });
    while hosted.replica.reader().point().index < index {
        let proposed = hosted.replica.propose(&command, deadline).await;
        proposed.map_err(|error| {
            ApiError::NotReady(format!("the range's log is not advancing: {error}"))
        })?;
    }
    Ok(())
}

/// Returns the parts in which the replicas differ from the model, and their listed records.
/// `before` is the span of the range before the comparison.
fn differences(
    compared: &Compared<'_>,
    before: Option<Span>,
    replicas: &BTreeSet<ReplicaId>,
    model: Option<ReplicaId>,
    mut listings: BTreeMap<ReplicaId, Listing>,
) -> Vec<v1::Difference> {
    let span = compared.hosted.range_config().map(|config| config.span);
    // After a split, it is not known of which span the digests are.
    let model = model.filter(|_| span == before);
    let span = span.unwrap_or(Span::ALL);
    let digests = |id: &ReplicaId| compared.contents.get(id).map(|content| &content.digests[..]);
    let model = model.as_ref().and_then(digests);
    let parts = |id: &ReplicaId| {
        let parts = model.zip(digests(id)).map(|(model, own)| differing_parts(span, model, own));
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
        let _hold = Hold::new(LogIndex(1), holding.boxed());
        assert!(holdfast_runtime::timeout(Duration::from_secs(2), released).await.is_ok());
    }

    #[test]
    fn without_all_members_of_one_version_there_is_an_obstacle_before_anything_is_read() {
        let members: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id), NodeId(10 + id))).collect();
        let answers = |version: &str| {
            Ok(Answers { version: version.to_owned(), later: stream::pending().boxed() })
        };
        let mut asked: AllAnswers = members.keys().map(|id| (*id, answers(VERSION))).collect();
        assert_eq!(obstacles(&members, &asked), Vec::<String>::new());
        asked.insert(ReplicaId(2), Err(Failure::Absent("it does not answer".into())));
        asked.insert(ReplicaId(3), answers("0.0.1"));
        let expected = ["node 12: it does not answer", "node 13: it runs version 0.0.1"];
        assert_eq!(obstacles(&members, &asked), expected);
    }

    #[test]
    fn busy_nodes_are_waited_for_only_if_the_comparison_can_take_place_then() {
        let answers = |version: &str| {
            Ok(Answers { version: version.to_owned(), later: stream::pending().boxed() })
        };
        let absent = || Err(Failure::Absent("it does not answer".into()));
        let is_worth = |others: [Result<Answers, Failure>; 2], is_manual| {
            let all = others.into_iter().chain([Err(Failure::Busy)]);
            is_worth_waiting(&(1..).map(ReplicaId).zip(all).collect(), is_manual)
        };
        assert!(is_worth([answers(VERSION), Err(Failure::Busy)], false));
        assert!(!is_worth([answers(VERSION), absent()], false));
        assert!(!is_worth([answers(VERSION), answers("0.0.1")], false));
        assert!(is_worth([answers(VERSION), absent()], true));
        let free = (1..=3).map(|id| (ReplicaId(id), answers(VERSION))).collect();
        assert!(!is_worth_waiting(&free, true));
    }

    #[tokio::test(start_paused = true)]
    async fn no_replica_is_read_on_once_another_one_has_ended_the_comparison() {
        let ends = |failure: Failure, is_manual| async move {
            let reads = [pending().boxed(), ready((ReplicaId(2), Err(failure))).boxed()];
            let read = read_together(reads.into_iter().collect(), is_manual);
            holdfast_runtime::timeout(SILENCE_MAX, read).await.is_ok()
        };
        assert!(ends(Failure::Passed, true).await && ends(Failure::Busy, true).await);
        let absent = || Failure::Absent("it gave up".into());
        assert!(ends(absent(), false).await);
        assert!(!ends(absent(), true).await, "the others are compared without it");
    }

    #[test]
    fn a_comparison_that_has_read_replicas_waits_for_its_next_turn() {
        let progress = Progress::default();
        assert!(is_repeated("node 3: it does not answer", &progress));
        assert!(!is_repeated("", &progress));
        progress.0.lock().insert(ReplicaId(1), (0, 100));
        assert!(!is_repeated("node 3: it gave up", &progress));
    }

    #[test]
    fn progress_is_that_of_the_slowest_replica() {
        let progress = Progress::default();
        assert_eq!(progress.told(), v1::CheckResponse::default());
        let bytes = [(1, (50, 100)), (2, (60, 300)), (3, (9, 9))];
        *progress.0.lock() = bytes.map(|(id, bytes)| (ReplicaId(id), bytes)).into();
        let told = progress.told();
        assert_eq!((told.read_bytes, told.total_bytes), (60, 300));
    }
}
