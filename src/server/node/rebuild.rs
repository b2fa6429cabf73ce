//! Rebuilds a damaged or removed node from the other nodes of its cluster, under a new node id.
//!
//! All groups on a node share one log, so after corruption it is unknown which groups have lost votes or entries. None
//! of the node's replicas may vote again under its old ID. A rebuild has three steps:
//!
//! 1. The node asks the cluster to remove its old identity. Nothing changes until the cluster agrees.
//! 2. The node writes `RENEWAL`, and moves its data to `damaged-TIME/`. Nothing is deleted.
//! 3. The node joins under the same name, receives new replicas, and removes `RENEWAL`.
//!
//! The cluster rejects the request while the removal would cost any group its quorum, including the groups of removed
//! streams that can still be restored. It also waits until a majority of each group's other replicas is caught up, and
//! another node has read its whole copy of each group without an error.
//!
//! In some cases, the node exits with code 6 instead. A missing subdirectory is more likely an unmounted volume than
//! corruption, and a subdirectory on a separate volume cannot be moved. With a corrupt `IDENTITY` or `cluster` file,
//! the node cannot tell the cluster which identity to remove.

use std::future::pending;
use std::io;
use std::time::Duration;

use super::cluster;
use super::engine::{Context, StartError};
use super::start::{LEADERSHIP_TRANSFER_TIMEOUT, facts};
use super::store_tasks::STORE_CHECK_INTERVAL;
use crate::base::blocking::run_blocking;
use crate::base::{AlarmKind, Backoff};
use crate::control::Control;
use crate::storage::{self, Identity, Rebuild, Store, held_and_free, recorded_damage};

/// Maximum time that startup waits for the cluster to agree to a rebuild, if an earlier run recorded damage. The node
/// can run without the agreement, and keeps asking in the background.
const STARTUP_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one rebuild request while the node runs, and the minimum and maximum backoff between requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const REQUEST_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Minimum and maximum interval at which a damaged node tries to transfer leadership of its Raft groups. It backs off
/// because the other nodes may be damaged too.
const TRANSFER_INTERVAL_MIN: Duration = Duration::from_secs(1);
const TRANSFER_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A damaged node cannot be rebuilt now.
#[derive(Debug, thiserror::Error)]
pub(super) enum RebuildError {
    #[error("cannot record the damage in the data directory: {0}")]
    RecordDamage(io::Error),
    #[error("cannot determine the size of the data directory: {0}")]
    MeasureSize(io::Error),
    #[error(
        "the previous data is quarantined rather than deleted, so the new copy needs extra space: {needed} \
         bytes must be free, but only {free} are"
    )]
    NoSpace { needed: u64, free: u64 },
    #[error("cannot move files in the data directory: {0}")]
    MoveFiles(io::Error),
    #[error(transparent)]
    Membership(#[from] cluster::MembershipError),
    #[error(transparent)]
    Request(#[from] StartError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Resumes a rebuild that an earlier run started, or requests one if an earlier run recorded damage. Returns the
/// description of the damage if the cluster does not agree to a rebuild now.
pub(super) async fn resume(context: &Context) -> Result<Option<String>, StartError> {
    if complete(context).await? {
        return Ok(None);
    }
    let dir = context.config.node.data_dir.clone();
    let recorded = run_blocking(move || recorded_damage(&dir)).await;
    let Some(why) = recorded.map_err(|e| StartError::Failed(e.to_string()))? else {
        return Ok(None);
    };
    let reason = match tokio::time::timeout(STARTUP_REQUEST_TIMEOUT, request_rebuild(context, &why)).await {
        Ok(Ok(())) => {
            complete(context).await?;
            return Ok(None);
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no agreement within {STARTUP_REQUEST_TIMEOUT:?}"),
    };
    tracing::warn!(
        reason,
        "starting with damaged data; the node keeps asking the cluster to rebuild it"
    );
    Ok(Some(why))
}

/// Moves the damaged data into quarantine if the cluster has agreed to a rebuild and the data has not been moved yet.
/// Returns `true` if this call moved the data.
pub(super) async fn complete(context: &Context) -> Result<bool, StartError> {
    let dir = &context.config.node.data_dir;
    let rebuild = Rebuild::load(dir).map_err(|e| StartError::Failed(e.to_string()))?;
    match rebuild.filter(|rebuild| rebuild.needs_quarantine(dir)) {
        Some(rebuild) => quarantine(context, rebuild).await.map(|()| true),
        None => Ok(false),
    }
}

/// Completes when the node's data is damaged and the cluster has agreed to rebuild the node, which must then restart.
/// Never completes if no other node has the data.
///
/// Until the cluster agrees, the node keeps running, because its Raft votes may be needed. It never serves the damaged
/// data, and it transfers leadership of every group that another node can lead.
pub(super) async fn wait_for_agreement(context: &Context, store: &Store, control: &Control, known: Option<String>) {
    if context.peer_listener.is_none() {
        return pending().await;
    }
    let why = match known {
        Some(why) => why,
        None => loop {
            if let Some(damage) = store.first_damage() {
                break damage.what;
            }
            tokio::time::sleep(STORE_CHECK_INTERVAL).await;
        },
    };
    context.alarms.raise(AlarmKind::Damaged, why.clone());
    let transfer_leadership = async {
        let mut backoff = Backoff::new(TRANSFER_INTERVAL_MIN, TRANSFER_INTERVAL_MAX);
        loop {
            control.transfer_all_leadership(LEADERSHIP_TRANSFER_TIMEOUT).await;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    let ask = async {
        let mut backoff = Backoff::new(REQUEST_RETRY_DELAY_MIN, REQUEST_RETRY_DELAY_MAX);
        loop {
            let outcome = tokio::time::timeout(REQUEST_TIMEOUT, record_and_request(context, &why)).await;
            let reason = match outcome {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no agreement within {REQUEST_TIMEOUT:?}"),
            };
            tracing::error!(reason, "the node continues with damaged data: it cannot be rebuilt now");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    tokio::select! {
        () = transfer_leadership => {}
        () = ask => {}
    }
}

async fn record_and_request(context: &Context, why: &str) -> Result<(), RebuildError> {
    record_damage(context, why.to_owned()).await?;
    Ok(request_rebuild(context, why).await?)
}

/// Checks that the disk has space for a new copy of the data in addition to the damaged copy, which is kept in
/// quarantine.
async fn check_free_space(context: &Context) -> Result<(), RebuildError> {
    let config = &context.config;
    let dir = config.node.data_dir.clone();
    let sizes = run_blocking(move || held_and_free(&dir)).await;
    let (held, free) = sizes?.map_err(RebuildError::MeasureSize)?;
    let needed = held.saturating_add(config.storage.min_free.0);
    if free < needed {
        return Err(RebuildError::NoSpace { needed, free });
    }
    Ok(())
}

/// Writes a description of the damage to the data directory, so that the next start requests a rebuild.
pub(super) async fn record_damage(context: &Context, what: String) -> Result<(), RebuildError> {
    let dir = context.config.node.data_dir.clone();
    let recorded = run_blocking(move || storage::record_damage(&dir, &what)).await;
    recorded?.map_err(RebuildError::RecordDamage)
}

/// Asks the cluster to remove this node and rebuild it from the other nodes. The cluster agrees only if no group would
/// lose its quorum, and nothing changes locally until it agrees. The agreement cannot be undone, so free space is
/// checked first.
pub(super) async fn request_rebuild(context: &Context, why: &str) -> Result<(), StartError> {
    let Some(rebuild) = plan(context) else {
        return Err(StartError::Damaged(why.to_owned()));
    };
    let kept =
        |e: RebuildError| StartError::Damaged(format!("{why}; the node cannot be rebuilt from the other nodes: {e}"));
    preflight(context, &rebuild).await.map_err(kept)?;
    tracing::error!(
        "this node's data is damaged: {why}. Asking the cluster to rebuild its replicas; nothing is changed here \
         until the cluster agrees"
    );
    context.alarms.raise(AlarmKind::Damaged, why.to_owned());
    request_new_identity(context, &rebuild).await.map_err(kept)?;
    begin(context, rebuild).await
}

/// With `cluster.rejoin`, completes when the node was started with the data of a removed member, and the cluster has
/// admitted it under a new identity. The node must then restart. A node that is removed while it runs stays removed,
/// because it would otherwise undo the operator's command.
pub(super) async fn rejoin_if_removed(context: &Context, store: &Store, control: &Control) {
    context.alarms.watch().any_of(&[AlarmKind::Removed]).await;
    let identity = store.identity();
    let record = control.view().node(identity.node_id);
    // Every start registers its incarnation, and the catalog rejects that for a removed node.
    let was_member_in_this_run = record.is_some_and(|record| record.incarnation == identity.incarnation);
    if !context.config.cluster.rejoin || was_member_in_this_run {
        return pending().await;
    }
    let Some(rebuild) = plan(context) else {
        return pending().await;
    };
    tracing::warn!("this data directory belongs to a removed node; rejoining as a new node");
    let mut backoff = Backoff::new(REQUEST_RETRY_DELAY_MIN, REQUEST_RETRY_DELAY_MAX);
    while let Err(error) = rejoin(context, &rebuild).await {
        tracing::error!(%error, "cannot rejoin the cluster yet");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn rejoin(context: &Context, rebuild: &Rebuild) -> Result<(), RebuildError> {
    preflight(context, rebuild).await?;
    request_new_identity(context, rebuild).await?;
    Ok(begin(context, rebuild.clone()).await?)
}

fn plan(context: &Context) -> Option<Rebuild> {
    context.peer_listener.as_ref()?;
    Rebuild::plan(&context.config.node.data_dir, context.clock.now_us() / 1_000_000)
}

async fn preflight(context: &Context, rebuild: &Rebuild) -> Result<(), RebuildError> {
    check_free_space(context).await?;
    let (rebuild, dir) = (rebuild.clone(), context.config.node.data_dir.clone());
    let checked = run_blocking(move || rebuild.preflight(&dir)).await;
    checked?.map_err(RebuildError::MoveFiles)
}

async fn request_new_identity(context: &Context, rebuild: &Rebuild) -> Result<(), RebuildError> {
    let identity = Identity {
        store_id: rebuild.store_id,
        cluster_id: None,
        node_id: rebuild.former_node,
        incarnation: 0,
        starts: Vec::new(),
    };
    let node = facts(context, &identity).join_node();
    Ok(cluster::request_replacement(context, rebuild, node).await?)
}

async fn begin(context: &Context, rebuild: Rebuild) -> Result<(), StartError> {
    let dir = context.config.node.data_dir.clone();
    let recorded = run_blocking(move || rebuild.begin(&dir)).await;
    let recorded = recorded.map_err(|e| StartError::Failed(e.to_string()))?;
    recorded.map_err(|e| StartError::Failed(format!("cannot record the rebuild: {e}")))
}

async fn quarantine(context: &Context, rebuild: Rebuild) -> Result<(), StartError> {
    let dir = context.config.node.data_dir.clone();
    let aside = run_blocking(move || rebuild.quarantine(&dir)).await;
    let aside = aside.map_err(|e| StartError::Failed(e.to_string()))?;
    let aside =
        aside.map_err(|e| StartError::Failed(format!("cannot quarantine the damaged data: {e}; restart the node")))?;
    tracing::warn!(
        aside = %aside.display(),
        "the previous data was quarantined; you can delete it when the cluster is healthy again, unless `cluster recover` \
         removed this node: it may then have the only copy of messages, which `mainstem extract` exports"
    );
    context.alarms.clear(AlarmKind::Damaged);
    Ok(())
}

/// Restarts the process with `exec`, because tasks of the failed start may still hold the store open. Returns only on
/// failure, with an error message.
pub(super) fn restart_process() -> String {
    use std::os::unix::process::CommandExt as _;
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(e) => return format!("restart the node manually; cannot locate its binary: {e}"),
    };
    tracing::warn!("restarting the node to complete its recovery");
    let error = std::process::Command::new(program)
        .args(std::env::args_os().skip(1))
        .exec();
    format!("restart the node manually; the automatic restart failed: {error}")
}
