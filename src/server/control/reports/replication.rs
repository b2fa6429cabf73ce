//! Derives problems of replication between streams: former writers that have not rejoined after a region failover,
//! stalled mirrors and sources, and streams that a region policy cannot mirror.

use std::collections::HashMap;
use std::sync::Arc;

use super::NodeReports;
use crate::view::StreamView;
use crate::wire::internal::{CopyRole, PolicyFailureCause};
use crate::wire::v1;

/// Returns at most one problem for each stream that has failed over to another cluster or whose mirror is stalled, and
/// one for each stalled source.
pub(crate) fn problems(gathered: &NodeReports, streams: &[Arc<StreamView>]) -> Vec<v1::Problem> {
    let mut stalled_mirrors: HashMap<&str, &str> = HashMap::new();
    let mut stalled_sources: HashMap<(&str, &str), Vec<&v1::GatheredSource>> = HashMap::new();
    for report in gathered.reports.values() {
        for mirrored in &report.mirrored {
            if let Some(shard) = mirrored.shard.as_ref().filter(|shard| !shard.problem.is_empty()) {
                stalled_mirrors.entry(&mirrored.stream_id).or_insert(&shard.problem);
            }
        }
        for source in report.gathered.iter().filter(|source| !source.problem.is_empty()) {
            let stream = (source.namespace.as_str(), source.name.as_str());
            stalled_sources.entry(stream).or_default().push(source);
        }
    }
    let mut problems = Vec::new();
    for stream in streams {
        let name = &stream.spec.name;
        let see_status = || format!("`mainstem mirror status {name}` and `mainstem gateway ls` show the details");
        if let Some(writer) = stream.taken_over_by() {
            problems.push(problem(
                format!("stream {name} has failed over to cluster {writer}: the local copy is out of date"),
                format!("run `mainstem mirror rejoin {name}` to follow {writer}, or `mainstem mirror failback {name}`"),
            ));
        } else if let Some(copy) = stream.copy.as_ref().filter(|copy| copy.role() == CopyRole::Mirror)
            && let Some(reason) = stalled_mirrors.get(stream.id.to_string().as_str())
        {
            let text = format!("mirror {name} cannot follow cluster {}: {reason}", copy.cluster);
            problems.push(problem(text, see_status()));
        }
        let sources = stalled_sources.get(&(stream.spec.namespace.as_str(), name.as_str()));
        for stalled in sources.into_iter().flatten() {
            let source = stalled.source.clone().unwrap_or_default();
            let text = format!("stream {name} cannot read its source {source}: {}", stalled.problem);
            problems.push(problem(text, see_status()));
        }
    }
    problems
}

/// Returns one problem for each stream that matches a region policy and cannot be mirrored.
pub(crate) fn policy_problems(gathered: &NodeReports) -> Vec<v1::Problem> {
    let mut problems = Vec::new();
    for failure in gathered.reports.values().flat_map(|report| &report.policy_failures) {
        let (cluster, reason) = (&failure.cluster, &failure.reason);
        let stream = format!("{}/{}", failure.namespace, failure.name);
        problems.push(if failure.cause() == PolicyFailureCause::LocalFailover {
            let subject = if failure.name.is_empty() {
                "streams are".to_owned()
            } else {
                format!("stream {stream} is")
            };
            problem(
                format!("{subject} not protected after the failover from cluster {cluster}: {reason}"),
                format!(
                    "run `mainstem region status` in {cluster}; if the move is permanent, run `mainstem region adopt \
                     --from {cluster}` here"
                ),
            )
        } else if failure.name.is_empty() {
            problem(
                format!("the region policy cannot list the streams of cluster {cluster}: {reason}"),
                "new streams are not protected; `mainstem gateway ls` shows the state of the link".to_owned(),
            )
        } else {
            let next = if failure.cause() == PolicyFailureCause::RemoteFailover {
                "fix the cause; until then, a failback cannot move the stream".to_owned()
            } else {
                format!("fix the cause, or exclude the stream: `mainstem region unprotect --from {cluster} {stream}`")
            };
            problem(
                format!("stream {stream} of cluster {cluster} is not protected: {reason}"),
                next,
            )
        });
    }
    problems
}

/// Builds a problem of kind `Alarm` that names no node. Replication problems have no kind of their own because
/// `ProblemKind` is exhaustive in the released Rust client, and so cannot gain a variant.
fn problem(text: String, next: String) -> v1::Problem {
    v1::Problem {
        kind: v1::ProblemKind::Alarm.into(),
        text,
        next,
        node_id: None,
        group_id: None,
        overdue_backup: None,
    }
}
