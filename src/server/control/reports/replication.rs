//! Derives problems of replication between streams and regions. Findings that one command resolves, such as all effects
//! of a lost region, become one problem.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use mainstem_protocol::wire::successor::{is_unfinished, predecessor_id};
use mainstem_protocol::wire::topics::is_retired;

use super::NodeReports;
use crate::model::StreamId;
use crate::view::{StreamView, View};
use crate::wire::internal::{CopyRole, PolicyFailure, PolicyFailureCause};
use crate::wire::{holds, v1};

/// The kinds of findings, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Standby,
    Fenced,
    StalledMirror,
    /// A stream has failed over from the cluster, which does not mirror it.
    Failover,
    Lowered,
    Other,
}

struct Finding {
    cluster: String,
    cause: Cause,
    text: String,
    next: String,
}

impl Cause {
    fn finding(self, cluster: &str, text: String, next: String) -> Finding {
        Finding {
            cluster: cluster.to_owned(),
            cause: self,
            text,
            next,
        }
    }
}

/// Returns the problems of `streams` and, if `with_policies` is set, those of the region policies.
pub(crate) fn problems(
    view: &View,
    gathered: &NodeReports,
    streams: &[Arc<StreamView>],
    with_policies: bool,
) -> Vec<v1::Problem> {
    let own = view.cluster().unwrap_or_default().cluster_name;
    let mut findings = of_streams(view, gathered, streams);
    for failure in gathered.reports.values().flat_map(|report| &report.policy_failures) {
        let is_named =
            |stream: &Arc<StreamView>| stream.spec.name == failure.name && stream.spec.namespace == failure.namespace;
        if with_policies || (failure.cause() == PolicyFailureCause::Standby && streams.iter().any(is_named)) {
            findings.push(of_failure(&own, failure));
        }
    }
    findings
        .sort_by(|one, other| (&one.cluster, one.cause, &one.text).cmp(&(&other.cluster, other.cause, &other.text)));
    findings.dedup_by(|one, other| one.text == other.text);

    let mut is_up: BTreeMap<&str, bool> = BTreeMap::new();
    for report in gathered.reports.values().flat_map(|report| &report.links) {
        let is_down = |link: &v1::GatewayLink| matches!(link.state(), v1::LinkState::Down | v1::LinkState::Paused);
        *is_up.entry(&report.remote).or_default() |= !report.link.as_ref().is_some_and(is_down);
    }
    let is_lost = |finding: &Finding| is_up.get(finding.cluster.as_str()) == Some(&false);
    let related = findings.chunk_by(|one, next| {
        let shares_command = (one.cause == next.cause && !matches!(one.cause, Cause::StalledMirror | Cause::Other))
            || (one.cause, next.cause) == (Cause::Failover, Cause::Lowered);
        one.cluster == next.cluster && (is_lost(one) || shares_command)
    });
    related.map(|related| combine(related, is_lost(&related[0]))).collect()
}

fn combine(related: &[Finding], is_lost: bool) -> v1::Problem {
    let (first, count) = (&related[0], |cause| {
        related.iter().filter(|one| one.cause == cause).count()
    });
    let (cluster, mut text, mut next) = (&first.cluster, first.text.clone(), first.next.clone());
    if let more @ 1.. = count(first.cause) - 1 {
        text += &format!(" (and {more} more like it)");
    }
    if let Some(lowered) = related
        .iter()
        .find(|one| one.cause == Cause::Lowered && one.cause != first.cause)
    {
        text += &format!("; {}", lowered.text);
    }
    if is_lost {
        text = format!("cluster {cluster} is unreachable: {text}");
        if count(Cause::StalledMirror) > 0 {
            next += &format!("; if {cluster} is lost, run `mainstem region failover --from {cluster} --force`");
        }
    }
    // `ProblemKind` is exhaustive in the released Rust client, so these problems have no kind of their own.
    v1::Problem {
        kind: v1::ProblemKind::Alarm.into(),
        text,
        next,
        ..v1::Problem::default()
    }
}

fn of_streams(view: &View, gathered: &NodeReports, streams: &[Arc<StreamView>]) -> Vec<Finding> {
    let mut stalled_mirrors: HashMap<&str, &str> = HashMap::new();
    let mut stalled_sources: HashMap<(&str, &str), Vec<&v1::GatheredSource>> = HashMap::new();
    for report in gathered.reports.values() {
        for mirrored in &report.mirrored {
            if let Some(shard) = mirrored.shard.as_ref().filter(|shard| !shard.problem.is_empty()) {
                stalled_mirrors.entry(&mirrored.stream_id).or_insert(&shard.problem);
            }
        }
        for source in report
            .gathered
            .iter()
            .filter(|source| !source.problem.is_empty() || source.has_gap)
        {
            let stream = (source.namespace.as_str(), source.name.as_str());
            stalled_sources.entry(stream).or_default().push(source);
        }
    }

    let mut findings = Vec::new();
    for stream in streams {
        let (name, standby) = (&stream.spec.name, &stream.spec.standby);
        let see_status = || format!("`mainstem mirror status {name}` and `mainstem gateway ls` show the details");
        if let Some(writer) = stream.taken_over_by() {
            findings.push(Cause::Fenced.finding(
                writer,
                format!("stream {name} has failed over to cluster {writer}: the local copy is out of date"),
                format!("run `mainstem region failback --from {writer}`, or `mainstem mirror rejoin {name}` to follow {writer}"),
            ));
        } else if let Some(copy) = stream.copy.as_ref().filter(|copy| copy.role() == CopyRole::Mirror)
            && let Some(reason) = stalled_mirrors.get(stream.id.to_string().as_str())
        {
            let text = format!("mirror {name} cannot follow cluster {}: {reason}", copy.cluster);
            findings.push(Cause::StalledMirror.finding(&copy.cluster, text, see_status()));
        } else if stream.is_lowered() {
            let effect = if stream.awaits_standby() {
                format!("cluster {standby} may be missing recent changes")
            } else {
                format!("its acks do not wait for cluster {standby}")
            };
            findings.push(Cause::Lowered.finding(
                standby,
                format!("the durability of stream {name} is lowered, so {effect}"),
                format!(
                    "the level is restored when {standby} has caught up; if it has no mirror any more, run `mainstem stream \
                     edit {name}` with `--standby` or `--durability quorum`"
                ),
            ));
        }
        let sources = stalled_sources.get(&(stream.spec.namespace.as_str(), name.as_str()));
        for stalled in sources.into_iter().flatten() {
            let source = stalled.source.clone().unwrap_or_default();
            if !stalled.problem.is_empty() {
                let text = format!("stream {name} cannot read its source {source}: {}", stalled.problem);
                findings.push(Cause::Other.finding(&source.cluster, text, see_status()));
            }
            if stalled.has_gap {
                let count = stalled.skipped;
                findings.push(Cause::Other.finding(
                    "",
                    format!("stream {name} has skipped up to {count} messages: its source {source} deleted them before they were copied, or it could not store them"),
                    format!("see the log, and raise the limits of {} or {name}; this problem is reported for an hour, or until {name} is edited", source.stream),
                ));
            }
        }
        if stream.written_elsewhere().is_none()
            && let Err(paused) = view.check_republish_owner(stream)
        {
            let text = format!("stream {name} does not republish its messages: {paused}");
            findings.push(Cause::Other.finding("", text, format!("`mainstem stream info {name}` shows the owner")));
        }
        findings.extend(of_switch(view, stream));
        findings.extend(of_awaited_copy(stream));
        findings.extend(of_unconfirmed_source(stream));
    }
    findings
}

/// Reports a source that may delete messages before they are copied.
fn of_unconfirmed_source(stream: &StreamView) -> Option<Finding> {
    let source = stream.unconfirmed_sources.first()?;
    if stream.state != v1::StreamState::Active || stream.written_elsewhere().is_some() {
        return None;
    }
    let name = &stream.spec.name;
    // No cluster is named, so that an outage of the link does not hide the finding.
    Some(Cause::Other.finding(
        "",
        format!("the source {source} of stream {name} has not confirmed that it keeps acknowledged messages until they are copied"),
        format!("check the link with `mainstem gateway ls`, or remove the source with `mainstem stream edit {name}`"),
    ))
}

/// Reports a queue that keeps growing until another stream adds it as a source.
fn of_awaited_copy(queue: &StreamView) -> Option<Finding> {
    let copy = holds::awaited_copies(&queue.holds).into_iter().next()?;
    if queue.state == v1::StreamState::Removed || queue.written_elsewhere().is_some() || is_unfinished(&queue.spec) {
        return None;
    }
    let name = &queue.spec.name;
    Some(Cause::Other.finding(
        "",
        format!("stream {name} keeps its acknowledged messages for {copy}, which has yet to add it as a source"),
        format!(
            "add the source with `mainstem stream edit {copy}`, or stop waiting with `mainstem stream release {name}`"
        ),
    ))
}

/// Reports an unfinished successor whose predecessor no longer has its subjects. Neither accepts publishes.
fn of_switch(view: &View, successor: &StreamView) -> Option<Finding> {
    let predecessor = view.stream_by_id(StreamId::parse(predecessor_id(&successor.spec)?)?)?;
    if successor.written_elsewhere().is_some() || !is_retired(&predecessor.spec) {
        return None;
    }
    let (old, new) = (&predecessor.spec.name, &successor.spec.name);
    Some(Cause::Other.finding(
        "",
        format!("publishes to the subjects of stream {old} wait until its successor {new} is complete"),
        format!("unless the command is still running, repeat `mainstem stream successor {old} {new}` with its flags"),
    ))
}

fn of_failure(own: &str, failure: &PolicyFailure) -> Finding {
    let (cluster, reason) = (&failure.cluster, &failure.reason);
    let stream = format!("{}/{}", failure.namespace, failure.name);
    let unprotected = |next| {
        Cause::Other.finding(
            cluster,
            format!("stream {stream} of cluster {cluster} is not protected: {reason}"),
            next,
        )
    };
    match failure.cause() {
        PolicyFailureCause::Standby => Cause::Standby.finding(
            cluster,
            format!("stream {stream} rejects publishes, because its standby {cluster} is unavailable: {reason}"),
            format!("unless {cluster} has taken over, `mainstem region lower-durability --standby {cluster}` resumes publishes"),
        ),
        // No cluster is named, so that an outage of the link does not hide the finding.
PolicyFailureCause::RevokedKey => Cause::Other.finding(
"",
format!("key {} was revoked in cluster {cluster}, but still works here: {reason}", failure.name),
"the key is revoked as soon as this cluster has another key of an administrator".to_owned(),
),
PolicyFailureCause::LocalFailover => {
            let subject = if failure.name.is_empty() { "streams are".to_owned() } else { format!("stream {stream} is") };
            Cause::Failover.finding(
                cluster,
                format!("{subject} not protected after the failover from cluster {cluster}: {reason}"),
                format!(
                    "run `mainstem region failback --from {own}` in {cluster}; if the move is permanent, run `mainstem region \
                     adopt --from {cluster}` here"
                ),
            )
        }
        PolicyFailureCause::Policy | PolicyFailureCause::RemoteFailover if failure.name.is_empty() => Cause::Other.finding(
            cluster,
            format!("the region policy cannot list the streams of cluster {cluster}: {reason}"),
            "new streams are not protected; `mainstem gateway ls` shows the state of the link".to_owned(),
        ),
        PolicyFailureCause::RemoteFailover => unprotected("fix the cause; until then, a failback cannot move the stream".to_owned()),
        PolicyFailureCause::Policy => unprotected(format!("fix the cause, or exclude the stream: `mainstem region unprotect --from {cluster} {stream}`")),
    }
}
