//! Rebuilds a node with damaged data from the other nodes of its cluster, under a new node id: docs/decisions/0047.

use std::future::pending;
use std::time::Duration;

use super::cluster;
use super::engine::{Context, StartError};
use super::start::{HAND_OVER_MAX, WATCH_EVERY, facts};
use crate::base::AlarmKind;
use crate::control::Control;
use crate::storage::{Identity, Rebuild, Store, held_and_free, note_damage, noted_damage};

/// How long a start waits for the members to agree, if an earlier run has found damage but this start finds none: the
/// node can run without the agreement, and asks again while it runs.
const ASK_AT_START: Duration = Duration::from_secs(5);
/// How long one attempt may take while the node runs, and the pause after it: the first one, doubling up to the last.
const ASK: Duration = Duration::from_secs(10);
const ASK_AGAIN_MIN: Duration = Duration::from_secs(2);
const ASK_AGAIN_MAX: Duration = Duration::from_secs(30);
/// How often a damaged node checks whether it leads anything that others could lead: the first interval, doubling up to
/// the last, because the others may be damaged, too.
const STAND_BACK_MIN: Duration = Duration::from_secs(1);
const STAND_BACK_MAX: Duration = Duration::from_secs(30);

/// Before a start: continues a rebuild that an earlier run has begun. Returns the damage that it has recorded, if the
/// members do not agree to a rebuild now.
pub(super) async fn go_on(context: &Context) -> Result<Option<String>, StartError> {
    if complete(context).await? {
        return Ok(None);
    }
    let dir = context.config.node.data_dir.clone();
    let recorded = tokio::task::spawn_blocking(move || noted_damage(&dir)).await;
    let Some(why) = recorded.map_err(|e| StartError::Failed(e.to_string()))? else {
        return Ok(None);
    };
    let reason = match tokio::time::timeout(ASK_AT_START, agree(context, &why)).await {
        Ok(Ok(())) => {
            complete(context).await?;
            return Ok(None);
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("they did not agree within {ASK_AT_START:?}"),
    };
    tracing::warn!(
        reason,
        "the node starts on its damaged data, and goes on asking the others"
    );
    Ok(Some(why))
}

/// Carries out an agreed rebuild, unless it is done. Returns whether there was one.
pub(super) async fn complete(context: &Context) -> Result<bool, StartError> {
    let dir = &context.config.node.data_dir;
    let rebuild = Rebuild::load(dir).map_err(|e| StartError::Failed(e.to_string()))?;
    match rebuild.filter(|rebuild| rebuild.is_to_be_set_aside(dir)) {
        Some(rebuild) => set_aside(context, rebuild).await.map(|()| true),
        None => Ok(false),
    }
}

/// Completes when this run or an earlier one has found damage and the members have agreed to rebuild the node: it must
/// then stop and start again. Until they agree it keeps running, because no node serves the damaged data and its votes
/// may be needed; but it leads nothing that another node can lead. Never completes if no other node has the data.
pub(super) async fn given_up(context: &Context, store: &Store, control: &Control, known: Option<String>) {
    if context.peer_listener.is_none() {
        return pending().await;
    }
    let why = match known {
        Some(why) => why,
        None => loop {
            if let Some(damage) = store.first_damage() {
                break damage.what;
            }
            tokio::time::sleep(WATCH_EVERY).await;
        },
    };
    context.alarms.raise(AlarmKind::Damaged, why.clone());
    let stand_back = async {
        let mut pause = STAND_BACK_MIN;
        loop {
            control.hand_over(HAND_OVER_MAX).await;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(STAND_BACK_MAX);
        }
    };
    let ask = async {
        let mut pause = ASK_AGAIN_MIN;
        loop {
            let outcome = tokio::time::timeout(ASK, record_and_agree(context, &why)).await;
            let reason = match outcome {
                Ok(Ok(())) => return,
                Ok(Err(reason)) => reason,
                Err(_) => format!("the others did not agree within {ASK:?}"),
            };
            tracing::error!(reason, "the node goes on with damaged data: it cannot start over now");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(ASK_AGAIN_MAX);
        }
    };
    tokio::select! {
        () = stand_back => {}
        () = ask => {}
    }
}

async fn record_and_agree(context: &Context, why: &str) -> Result<(), String> {
    record_damage(context, why.to_owned()).await?;
    agree(context, why).await.map_err(|e| e.to_string())
}

/// The damaged data is kept, and the new copy is received beside it.
async fn has_space(context: &Context) -> Result<(), String> {
    let config = &context.config;
    let dir = config.node.data_dir.clone();
    let sizes = tokio::task::spawn_blocking(move || held_and_free(&dir)).await;
    let sizes = sizes.map_err(|e| e.to_string())?;
    let (held, free) = sizes.map_err(|e| format!("its size is not known: {e}"))?;
    let needed = held.saturating_add(config.storage.min_free.0);
    match free < needed {
        true => Err(format!(
            "what it has is set aside, not deleted, and is received again beside it: {needed} bytes must be free, {free} are"
        )),
        false => Ok(()),
    }
}

/// Records damage in the data directory, for the next start.
pub(super) async fn record_damage(context: &Context, what: String) -> Result<(), String> {
    let dir = context.config.node.data_dir.clone();
    let recorded = tokio::task::spawn_blocking(move || note_damage(&dir, &what)).await;
    let recorded = recorded.map_err(|e| e.to_string())?;
    recorded.map_err(|e| format!("the damage cannot be noted in the data directory: {e}"))
}

/// Asks the cluster to remove a node with damaged data and to rebuild it from the others, instead of using what is
/// left. The cluster agrees if no group loses its quorum by that; until then nothing is changed here. The agreement is
/// final, so the caller must have checked that there is space for the new copy.
pub(super) async fn agree(context: &Context, why: &str) -> Result<(), StartError> {
    let (config, dir) = (&context.config, context.config.node.data_dir.clone());
    let known = Rebuild::of(&dir, context.clock.now_us() / 1_000_000).filter(|_| context.peer_listener.is_some());
    let Some(rebuild) = known else {
        return Err(StartError::Damaged(why.to_owned()));
    };
    let kept = |e: String| StartError::Damaged(format!("{why}; its replicas are not rebuilt from the others: {e}"));
    has_space(context).await.map_err(kept)?;
    let (trial, place) = (rebuild.clone(), dir.clone());
    let tried = tokio::task::spawn_blocking(move || trial.try_out(&place)).await;
    let tried = tried.map_err(|e| StartError::Failed(e.to_string()))?;
    tried.map_err(|e| kept(format!("the data directory cannot be rearranged: {e}")))?;
    tracing::error!(
        "the data of this node is damaged: {why}. The others of its cluster are asked to rebuild its replicas; until they \
         agree nothing is changed here"
    );
    context.alarms.raise(AlarmKind::Damaged, why.to_owned());
    let identity = Identity {
        store_id: rebuild.store_id,
        cluster_id: None,
        node_id: rebuild.former_node,
        incarnation: 0,
        starts: Vec::new(),
    };
    let node = facts(context, &identity).join_node();
    cluster::give_up(config, context.certificates.as_ref(), &rebuild, node, &context.stop)
        .await
        .map_err(|e| StartError::Damaged(format!("{why}; its replicas cannot be rebuilt from the others: {e}")))?;
    let recorded = tokio::task::spawn_blocking(move || rebuild.begin(&dir)).await;
    let recorded = recorded.map_err(|e| StartError::Failed(e.to_string()))?;
    recorded.map_err(|e| StartError::Failed(format!("that this node starts over cannot be noted: {e}")))
}

async fn set_aside(context: &Context, rebuild: Rebuild) -> Result<(), StartError> {
    let dir = context.config.node.data_dir.clone();
    let aside = tokio::task::spawn_blocking(move || rebuild.set_aside(&dir)).await;
    let aside = aside.map_err(|e| StartError::Failed(e.to_string()))?;
    let aside =
        aside.map_err(|e| StartError::Failed(format!("the damaged data cannot be set aside: {e}; start it again")))?;
    tracing::warn!(
        aside = %aside.display(),
        "the damaged data was set aside; remove it when the cluster is healthy again and you have no use for it"
    );
    context.alarms.clear(AlarmKind::Damaged);
    Ok(())
}

/// Replaces the process by a new one of this program, because parts of the start that found damage may still hold the
/// store. Returns only if that fails, with the reason.
pub(super) fn again() -> String {
    use std::os::unix::process::CommandExt as _;
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(e) => return format!("start the node again; its own program is not found: {e}"),
    };
    tracing::warn!("the node starts again, to start over");
    let error = std::process::Command::new(program)
        .args(std::env::args_os().skip(1))
        .exec();
    format!("start the node again; it cannot do that by itself: {error}")
}
