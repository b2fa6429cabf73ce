//! Runs a failover or a failback: polls the status of all streams, and runs their next steps concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::lockouts::{self, Lockout};
use super::plan::{Action, Mode, Selection, Step};
use super::status::{StreamJson, describe_lag, stream_json};
use super::{POLL_INTERVAL, PROGRESS_INTERVAL, SwitchArgs, display_name, fetch};
use crate::client::proto::{
    CreateMirrorRequest, QualifiedStreamName, RecordFailoverRequest, RegionStatus, RegionStream, RegionStreamState,
    RejoinMirrorResponse,
};
use crate::client::{Client, ClientError};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::mirror::describe_quarantine;
use crate::output::{self, Format};
use crate::units::{show_count, show_quantity};

/// Time after which a stream that makes no progress counts as failed. A mirror can take 10 seconds to reconnect.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait for the link to the other cluster, which reconnects within 5 seconds.
const LINK_TIMEOUT: Duration = Duration::from_secs(8);
/// Default of `--parallel`. In a busy cluster, each stream's write pause grows with the number of concurrent promotions.
const PLANNED_PARALLEL: u16 = 24;
/// Default of `--parallel` with `--force`, where only the total time matters.
const FORCED_PARALLEL: u16 = 64;
/// Maximum number of failed requests for one stream.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of streams in one `RecordFailover` request.
const RECORD_BATCH: usize = 256;
/// Maximum number of patterns and exclusions in one request.
const PATTERNS_MAX: usize = 64;

/// The namespace and name of a stream.
type StreamKey = (String, String);
/// Returns a client for a namespace.
type ClientFactory<'a> = dyn Fn(&str) -> Result<Client, Failure> + 'a;

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Running,
    /// A request has finished, and the status that was being fetched at that time may predate it.
    Settling,
    Done,
    Failed,
}

/// The progress of one stream.
#[derive(Debug, Default)]
struct Task {
    stream: RegionStream,
    phase: Phase,
    blocked_since: Option<Instant>,
    failed_attempts: u32,
    retry_at: Option<Instant>,
    error: String,
    rejoined: RejoinMirrorResponse,
}

impl Task {
    fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Done | Phase::Failed)
    }

    /// Returns whether the task cannot advance without a new status.
    fn needs_status(&self) -> bool {
        matches!(self.phase, Phase::Idle | Phase::Settling)
    }

    fn fail(&mut self, error: String) {
        (self.phase, self.error) = (Phase::Failed, error);
    }

    /// Advances the task by the stream's next step. Returns the request to send, if any.
    fn advance(&mut self, step: Step, is_overdue: bool) -> Option<Action> {
        match self.phase {
            Phase::Settling => {
                self.phase = Phase::Idle;
                return None;
            }
            // A promotion can complete in the background after its request has failed.
            Phase::Failed if step == Step::Done => {}
            Phase::Running | Phase::Done | Phase::Failed => return None,
            Phase::Idle => {}
        }
        let blocked_since = self.blocked_since.take();
        match step {
            Step::Done => self.phase = Phase::Done,
            Step::Impossible(reason) => self.fail(reason),
            Step::Blocked(reason) if is_overdue || blocked_since.is_some_and(|at| at.elapsed() > BLOCKED_TIMEOUT) => {
                self.fail(reason);
            }
            Step::Blocked(_) => self.blocked_since = Some(blocked_since.unwrap_or_else(Instant::now)),
            Step::Wait if is_overdue => {
                let lag = describe_lag(&self.stream);
                self.fail(format!("its mirror did not catch up within --wait; behind: {lag}"));
            }
            Step::Wait => {}
            Step::Run(_) if self.failed_attempts >= MAX_ATTEMPTS => self.phase = Phase::Failed,
            Step::Run(_) if self.retry_at.is_some_and(|at| Instant::now() < at) => {}
            Step::Run(action) => {
                self.phase = Phase::Running;
                return Some(action);
            }
        }
        None
    }

    fn finish_request(&mut self, action: Action, result: Result<Option<RejoinMirrorResponse>, ClientError>) {
        self.phase = Phase::Settling;
        match result {
            Ok(_) if action == Action::Promote => self.phase = Phase::Done,
            Ok(None) => {}
            Ok(Some(rejoined)) => {
                // Report the quarantined stream immediately, because a rerun after an interruption skips the rejoin.
                report_quarantine(&self.stream, &rejoined);
                self.rejoined = rejoined;
            }
            Err(error) if error.is_access_denied() => self.fail(error.to_string()),
            Err(error) => {
                self.failed_attempts += 1;
                self.retry_at = Some(Instant::now() + RETRY_DELAY);
                // A later attempt can fail only because the writer is still paused for the first one.
                let error = error.to_string();
                if self.error.is_empty() {
                    self.error = error;
                } else if !self.error.contains(&error) {
                    self.error += &format!("; then {error}");
                }
            }
        }
    }
}

fn report_quarantine(stream: &RegionStream, rejoined: &RejoinMirrorResponse) {
    if rejoined.discarded_messages > 0 {
        let messages = show_quantity(rejoined.discarded_messages, "unacknowledged message");
        output::status(format!("{}: discarded {messages}", display_name(stream)));
    }
    if rejoined.aside.is_empty() {
        return;
    }
    output::status(format!("{}: {}", display_name(stream), describe_quarantine(rejoined)));
    for (shard, from) in &rejoined.aside_from {
        output::status(format!(
            "  mainstem sub {} --namespace {} --shard {shard} --from {from}",
            rejoined.aside, stream.namespace
        ));
    }
}

async fn send(
    client: &Client,
    selection: &Selection,
    name: &str,
    action: Action,
) -> Result<Option<RejoinMirrorResponse>, ClientError> {
    match action {
        Action::CreateMirror => {
            let request = CreateMirrorRequest {
                name: name.to_owned(),
                cluster: selection.query.cluster.clone(),
                ..CreateMirrorRequest::default()
            };
            client.create_mirror(request).await.map(|_| None)
        }
        Action::Rejoin => client.rejoin_mirror(name).await.map(Some),
        Action::Promote if selection.ignore_standby => client.promote_ignoring_standby(name).await.map(|_| None),
        Action::Promote => {
            let force = selection.mode == Mode::Forced;
            client.promote_mirror(name, force).await.map(|_| None)
        }
    }
}

/// Records the streams that are about to be promoted, so that a failback can reverse the failover.
async fn record(
    client: &Client,
    selection: &Selection,
    region: &RegionStatus,
    streams: &[StreamKey],
) -> Result<(), ClientError> {
    let mut request = RecordFailoverRequest::default();
    request.cluster.clone_from(&region.cluster);
    request.patterns.clone_from(&selection.query.patterns);
    request.exclusions.clone_from(&selection.query.exclusions);
    // Without patterns and without a policy, the selected streams are those that failed over from this cluster.
    request.failback = selection.mode == Mode::Failback || (request.patterns.is_empty() && region.policy.is_none());
    if request.patterns.is_empty()
        && let Some(policy) = &region.policy
    {
        request.patterns.clone_from(&policy.patterns);
        request.exclusions.splice(..0, policy.exclusions.iter().cloned());
        // Omitting an exclusion only protects more new streams, whereas a rejected request would stop the failover.
        request
            .exclusions
            .truncate(PATTERNS_MAX.saturating_sub(request.patterns.len()));
    }
    let name_of = |key: &StreamKey| {
        let mut name = QualifiedStreamName::default();
        (name.namespace, name.name) = key.clone();
        name
    };
    for batch in streams.chunks(RECORD_BATCH) {
        request.streams = batch.iter().map(name_of).collect();
        client.record_failover(request.clone()).await?;
    }
    Ok(())
}

/// Returns the current status. Unless the failover is forced, the other cluster must respond.
async fn initial_status(client: &Client, selection: &Selection) -> Result<RegionStatus, Failure> {
    let started = Instant::now();
    loop {
        let region = fetch(client, &selection.query).await?;
        if selection.mode == Mode::Forced || region.problem.is_empty() {
            return Ok(region);
        }
        if started.elapsed() >= LINK_TIMEOUT {
            let from = &region.cluster;
            let message = format!(
                "cannot list the streams of {from}, nothing was changed: {}",
                region.problem
            );
            let mut hint = "`mainstem gateway ls` shows the state of the link".to_owned();
            if selection.mode == Mode::Planned {
                hint += &format!("; if {from} is lost, add --force");
            }
            return Err(Failure::new(Exit::Unavailable, message).hint(hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Refuses a failback of streams that reached the other cluster through a third one, because it would end neither
/// failover. Explicit patterns only cause a warning, so that a failback is possible while the third cluster is lost.
async fn check_failback_order(client: &Client, selection: &Selection, region: &RegionStatus) -> Result<(), Failure> {
    let from = &region.cluster;
    let written_there = region.streams.iter().filter(|stream| stream.written_there);
    let written_there: BTreeSet<String> = written_there.map(display_name).collect();
    let mut query = selection.query.clone();
    query.cluster.clear();
    let regions = client.region_status(query).await?.regions;
    for other in regions.iter().filter(|other| other.cluster != *from) {
        // The third cluster still has to return such a stream, but the local copy no longer follows that cluster.
        let moved_on = other.streams.iter().find(|stream| {
            stream.created_here
                && stream.state() == RegionStreamState::Unprotected
                && written_there.contains(&display_name(stream))
        });
        let Some(stream) = moved_on else { continue };
        let (name, via) = (display_name(stream), &other.cluster);
        let problem = format!("{name} is written in {from}, but is part of a failover to {via}");
        if selection.query.patterns.is_empty() {
            let hint = format!(
                "run `mainstem region failback --from {from}` in {via}, and then `mainstem region failback --from {via}` \
                 here; if {via} is lost, pass the names of the streams to move"
            );
            return Err(Failure::new(Exit::Unhealthy, format!("{problem}; nothing was changed")).hint(hint));
        }
        output::warning(format!(
            "{problem}. This command moves only the matching streams. The failover from {via} stays in effect until you \
             run `mainstem region adopt --from {via}` in {from}"
        ));
    }
    Ok(())
}

/// Moves the selected streams, including those that are created in the meantime. Updates `region` as it does so.
async fn execute(
    client: &Client,
    client_in: &ClientFactory<'_>,
    selection: &Selection,
    args: &SwitchArgs,
    region: &mut RegionStatus,
) -> Result<Vec<Task>, Failure> {
    let default_parallel = if selection.mode == Mode::Forced {
        FORCED_PARALLEL
    } else {
        PLANNED_PARALLEL
    };
    let permits = &Semaphore::new(args.parallel.unwrap_or(default_parallel).into());
    let mut clients: BTreeMap<String, Client> = BTreeMap::new();
    let mut tasks: BTreeMap<StreamKey, Task> = BTreeMap::new();
    let mut requests = FuturesUnordered::new();
    let (started, mut last_report) = (Instant::now(), Instant::now());
    let mut finished_at: Option<Instant> = None;
    loop {
        let mut ready = Vec::new();
        let is_overdue = started.elapsed() > args.wait;
        let mut unlisted = std::mem::take(&mut tasks);
        for stream in &region.streams {
            let key = (stream.namespace.clone(), stream.name.clone());
            let mut task = match unlisted.remove(&key) {
                Some(task) => task,
                None if selection.includes(stream) => Task::default(),
                None => continue,
            };
            task.stream = stream.clone();
            if let Some(action) = task.advance(selection.next_step(stream), is_overdue) {
                ready.push((key.clone(), action));
            }
            tasks.insert(key, task);
        }
        let promoted = ready.iter().filter(|(_, action)| *action == Action::Promote);
        let promoted: Vec<StreamKey> = promoted.map(|(key, _)| key.clone()).collect();
        let recorded = record(client, selection, region, &promoted).await;
        for (key, action) in ready {
            if let (Action::Promote, Err(error)) = (action, &recorded) {
                tasks.entry(key).or_default().finish_request(action, Err(error.clone()));
                continue;
            }
            if !clients.contains_key(&key.0) {
                clients.insert(key.0.clone(), client_in(&key.0)?);
            }
            let client = clients[&key.0].clone();
            requests.push(async move {
                let _permit = permits.acquire().await;
                let result = send(&client, selection, &key.1, action).await;
                (key, action, result)
            });
        }
        for (key, mut task) in unlisted {
            task.advance(Step::Blocked("the stream is no longer listed".to_owned()), is_overdue);
            tasks.insert(key, task);
        }
        if tasks.values().all(Task::is_finished) {
            // A stream can join the failover until the last promotion, so a failback needs one later status.
            let is_final = finished_at.is_some_and(|at| region.problem.is_empty() || at.elapsed() > LINK_TIMEOUT);
            if is_final || selection.mode != Mode::Failback {
                return Ok(tasks.into_values().collect());
            }
            finished_at.get_or_insert_with(Instant::now);
        } else {
            finished_at = None;
        }
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            report_progress(&tasks);
        }
        let interval = tokio::time::sleep(POLL_INTERVAL);
        // The status covers all streams in both regions, and collecting it competes with the promotions.
        let mut needs_status = tasks.values().any(Task::needs_status);
        let report_at = tokio::time::Instant::from_std(last_report + PROGRESS_INTERVAL);
        while !needs_status
            && let Ok(Some((key, action, result))) = tokio::time::timeout_at(report_at, requests.next()).await
        {
            let task = tasks.entry(key).or_default();
            task.finish_request(action, result);
            needs_status = task.needs_status();
        }
        let mut poll = pin!(async {
            interval.await;
            fetch(client, &selection.query).await
        });
        let polled = loop {
            tokio::select! {
                Some((key, action, result)) = requests.next() => {
                    tasks.entry(key).or_default().finish_request(action, result);
                }
                polled = &mut poll => break polled,
            }
        };
        match polled {
            Ok(current) => *region = current,
            Err(failure) => {
                region.problem = format!("the status is unavailable: {}", failure.message);
                while let Some((key, action, result)) = requests.next().await {
                    tasks.entry(key).or_default().finish_request(action, result);
                }
                for task in tasks.values_mut().filter(|task| !task.is_finished()) {
                    task.fail(format!("its state is unknown: {}", failure.message));
                }
                return Ok(tasks.into_values().collect());
            }
        }
    }
}

fn report_progress(tasks: &BTreeMap<StreamKey, Task>) {
    let done = tasks.values().filter(|task| task.phase == Phase::Done).count();
    let mut text = format!("{done} of {} written here", show_quantity(tasks.len() as u64, "stream"));
    let unfinished = || {
        tasks
            .values()
            .filter(|task| !task.is_finished())
            .map(|task| &task.stream)
    };
    let behind: u64 = unfinished().filter_map(|stream| stream.behind_messages).sum();
    if behind > 0 {
        text += &format!("; {} behind", show_quantity(behind, "message"));
    }
    let mut blocked = tasks.values().filter(|task| task.blocked_since.is_some());
    if let Some(task) = blocked.find(|task| !task.stream.reason.is_empty()) {
        text += &format!("; {}: {}", display_name(&task.stream), task.stream.reason);
    }
    output::status(text);
}

#[derive(Debug, Serialize)]
struct PlannedJson<'a> {
    #[serde(flatten)]
    stream: StreamJson<'a>,
    plan: String,
    loss: String,
}

#[derive(Debug, Serialize)]
struct ResultJson<'a> {
    namespace: &'a str,
    stream: &'a str,
    done: bool,
    error: &'a str,
    aside: &'a str,
    aside_messages: u64,
}

#[derive(Debug, Serialize)]
struct ReportJson<'a, T> {
    cluster: &'a str,
    dry_run: bool,
    streams: Vec<T>,
    not_selected: Vec<StreamJson<'a>>,
    locked_out: &'a [Lockout],
}

fn print_json<T: Serialize>(
    selection: &Selection,
    region: &RegionStatus,
    dry_run: bool,
    streams: Vec<T>,
    locked_out: &[Lockout],
) -> Result<(), Failure> {
    output::json(&ReportJson {
        cluster: &region.cluster,
        dry_run,
        locked_out,
        streams,
        not_selected: selection.left_behind(region).into_iter().map(stream_json).collect(),
    })
}

fn report_result(
    selection: &Selection,
    region: &RegionStatus,
    tasks: &[Task],
    locked_out: &[Lockout],
    is_mutual_failback: bool,
    format: Format,
) -> Result<(), Failure> {
    let failed: Vec<_> = tasks.iter().filter(|task| task.phase != Phase::Done).collect();
    if format == Format::Json {
        let results = tasks.iter().map(|task| ResultJson {
            namespace: &task.stream.namespace,
            stream: &task.stream.name,
            done: task.phase == Phase::Done,
            error: if task.phase == Phase::Done { "" } else { &task.error },
            aside: &task.rejoined.aside,
            aside_messages: task.rejoined.aside_messages,
        });
        print_json(selection, region, false, results.collect(), locked_out)?;
    } else {
        let (done, all) = ((tasks.len() - failed.len()) as u64, tasks.len() as u64);
        output::line(format!(
            "{} of {} written here",
            show_count(done),
            show_quantity(all, "stream")
        ))?;
        if !failed.is_empty() {
            let mut table = output::table(&["NOT MOVED", "REASON"]);
            for task in &failed {
                table.add_row([display_name(&task.stream), task.error.clone()]);
            }
            output::line(table)?;
        }
    }
    if is_mutual_failback {
        // The unselected streams that the local policy protects belong to the other region.
        let mut unprotected = region.clone();
        unprotected.streams.retain(|stream| !stream.in_policy);
        selection.warn_of_left_behind(&unprotected);
    } else {
        selection.warn_of_left_behind(region);
    }
    if failed.is_empty() {
        if selection.mode == Mode::Failback && !region.problem.is_empty() {
            let message = format!(
                "cannot confirm that no stream remains in {}: {}",
                region.cluster, region.problem
            );
            return Err(Failure::new(Exit::Unhealthy, message).hint("repeat the command"));
        }
        return Ok(());
    }
    let message = format!("{} could not be moved", show_quantity(failed.len() as u64, "stream"));
    Err(Failure::new(Exit::Unhealthy, message)
        .hint("fix the causes and repeat the command, which skips finished streams; --except omits a stream"))
}

pub(super) async fn run(
    client: &Client,
    client_in: &ClientFactory<'_>,
    selection: &Selection,
    args: &SwitchArgs,
) -> Result<(), Failure> {
    let here = client.server_info().await?.cluster;
    if here == args.from {
        let message = format!("this cluster is {here}, nothing was changed");
        return Err(Failure::usage(message)
            .hint("run the command in the region that is to become the writer; --from names the current writer"));
    }
    let mut region = initial_status(client, selection).await?;
    if selection.mode == Mode::Failback {
        check_failback_order(client, selection, &region).await?;
    }
    let selected: Vec<_> = region.streams.iter().filter(|s| selection.includes(s)).collect();
    if selected.is_empty() {
        selection.warn_of_left_behind(&region);
        let from = &args.from;
        let hint = if !args.patterns.is_empty() {
            "`mainstem region status --all` lists the streams".to_owned()
        } else if selection.mode == Mode::Failback {
            format!(
                "this cluster is {here}, and none of its streams has failed over to {from}. To return streams to {from}, \
                 run `mainstem region failback --from {here}` there"
            )
        } else if region.policy.is_none() {
            "this cluster has no policy for that cluster; pass patterns, such as '*/*' for all streams".to_owned()
        } else {
            "`mainstem region status --all` lists the streams".to_owned()
        };
        let message = format!("no stream of {from} is selected, nothing was changed");
        return Err(Failure::new(Exit::NotFound, message).hint(hint));
    }
    let is_done = selected.iter().all(|stream| selection.next_step(stream) == Step::Done);
    let done_before = is_done.then_some(selected.len());
    let mut movable = selected.clone();
    movable.retain(|stream| !matches!(selection.next_step(stream), Step::Done | Step::Impossible(_)));
    if args.dry_run {
        let locked_out = lockouts::warn(client, selection, &movable).await;
        if args.format.format == Format::Json {
            let planned = selected.iter().map(|stream| PlannedJson {
                stream: stream_json(stream),
                plan: selection.describe(stream),
                loss: selection.loss(stream),
            });
            print_json(selection, &region, true, planned.collect(), &locked_out)?;
        } else {
            output::line(selection.table(&selected))?;
        }
        output::status(selection.risk(&region, &selected));
        selection.warn_of_left_behind(&region);
        output::status("dry run: nothing was changed");
        return Ok(());
    }
    let mut locked_out = Vec::new();
    if !movable.is_empty() {
        if !args.yes || (selection.mode == Mode::Forced && selected.iter().any(|stream| stream.mirrored_durability)) {
            output::status(selection.table(&selected));
        }
        output::status(selection.risk(&region, &selected));
        locked_out = lockouts::warn(client, selection, &movable).await;
        let streams = show_quantity(movable.len() as u64, "stream");
        confirm(
            args.yes,
            &format!("Move {streams} from {} to this cluster, {here}?", args.from),
        )?;
    }
    let tasks = execute(client, client_in, selection, args, &mut region).await?;
    if done_before == Some(tasks.len()) {
        output::status(format!(
            "nothing was moved: this cluster, {here}, already writes every selected stream"
        ));
    }
    let is_mutual_failback = selection.mode == Mode::Failback
        && region.policy.is_some()
        && client
            .protection(&args.from)
            .await
            .is_ok_and(|theirs| theirs.policy.is_some());
    report_result(
        selection,
        &region,
        &tasks,
        &locked_out,
        is_mutual_failback,
        args.format.format,
    )
}
