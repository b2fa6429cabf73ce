//! `mainstem cluster recover`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::is_transient;
use crate::access::mode_name;
use crate::client::Client;
use crate::client::proto::{
    AccessMode, BetterCopy, RecoverRequest, RecoverResponse, ShardRecovery, ShardRecoveryState as State,
};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_quantity, show_time_ms};

const STEP_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(300);

/// Recover the catalog and the streams from the surviving nodes, after a quorum is permanently lost
///
/// The command needs the role `admin`. It shows a plan, and asks for confirmation. It then removes the lost nodes, and
/// each Raft group without a quorum continues from its best surviving replica. Everything that only the lost nodes had
/// is discarded. Repeat the command after an interruption.
///
/// It changes nothing if a mirror or the tier has later messages, or cannot be checked. It exits with 10 if a shard has
/// no surviving replica.
///
/// The plan counts only the messages that a survivor has applied. It does not check backups, or streams and links that
/// the surviving catalog does not know. A node that joined while the others were offline counts as lost unless it is
/// running.
#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    /// Names or ids of the permanently lost nodes, separated by commas. All other nodes must be running
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    lost: Vec<String>,
    /// Only show the plan
    #[arg(long)]
    dry_run: bool,
    /// Accept the loss without a prompt
    #[arg(long, short = 'y', conflicts_with = "dry_run")]
    yes: bool,
    /// Continue although a mirror or the tier has messages that the survivors are missing, or cannot be checked
    #[arg(long)]
    ignore_copies: bool,
    #[command(flatten)]
    format: FormatArg,
}

impl RecoverArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let request = RecoverRequest {
            lost_nodes: self.lost,
            accept_loss: false,
        };
        let mut state = client.recover(request).await?;
        if !state.is_done {
            if self.format.format == Format::Table {
                output::data(table(&state).as_bytes())?;
            }
            risks(&state).into_iter().for_each(output::warning);
            let objections = objections(&state);
            objections.iter().for_each(output::warning);
            if !self.dry_run {
                if !objections.is_empty() && !self.ignore_copies {
                    let message = "the recovery may discard messages that another copy has; nothing was changed";
                    let hint = "follow the warnings above, or pass --ignore-copies to continue without those messages";
                    return Err(Failure::usage(message).hint(hint));
                }
                confirm(self.yes, &question(&state))?;
                state = perform(client, &state).await?;
            }
        }
        match self.format.format {
            Format::Json => output::json(&to_json(&state))?,
            Format::Table if state.is_done => output::data(table(&state).as_bytes())?,
            Format::Table => {}
        }
        if !state.is_done {
            output::status("nothing was changed");
            return Ok(());
        }
        // A failure of this call must not look like a failed recovery.
        if !matches!(client.tier().await, Ok(None)) {
            output::status(
                "once the lost nodes are stopped, run `mainstem cluster tier claim`; until then, the tier can be shared, \
                 which keeps the cluster unhealthy",
            );
        }
        let lost = stream_names(&state, |shard| shard.state() == State::NoReplica);
        if !lost.is_empty() {
            let message = format!("these streams have a shard without a surviving replica: {lost}");
            let hint = "export their other shards, remove them with `mainstem stream rm --now`, and restore them from a \
                        backup or the tier; see docs/operate/recovery.md";
            return Err(Failure::new(Exit::Unhealthy, message).hint(hint));
        }
        output::status("every Raft group has a quorum; replace any removed nodes, and check `mainstem cluster health`");
        Ok(())
    }
}

/// Repeats the request until no step remains.
async fn perform(client: &Client, plan: &RecoverResponse) -> Result<RecoverResponse, Failure> {
    let request = RecoverRequest {
        // A replacement can take the name of a lost node as soon as that is removed.
        lost_nodes: plan.lost_nodes.keys().map(|id| format!("#{id}")).collect(),
        accept_loss: true,
    };
    let deadline = Instant::now() + TIMEOUT;
    let mut reported = String::new();
    while Instant::now() < deadline {
        let progress = match client.recover(request.clone()).await {
            Ok(state) if state.is_done => return Ok(state),
            Ok(state) if state.catalog.is_some() => "recovering the catalog".to_owned(),
            Ok(state) if !state.lost_nodes.is_empty() => "removing the lost nodes".to_owned(),
            Ok(_) => "recovering the shards".to_owned(),
            Err(error) if is_transient(&error) => format!("waiting: {error}"),
            Err(error) => return Err(error.into()),
        };
        if progress != reported {
            output::status(&progress);
            reported = progress;
        }
        tokio::time::sleep(STEP_INTERVAL).await;
    }
    let message = format!("the recovery has not finished ({reported})");
    Err(Failure::new(Exit::Failed, message).hint("check the logs of the nodes, and repeat the command"))
}

fn question(plan: &RecoverResponse) -> String {
    if plan.lost_nodes.is_empty() {
        return "Discard everything that only the removed nodes have?".to_owned();
    }
    let names = Vec::from_iter(plan.lost_nodes.values().map(String::as_str)).join(", ");
    format!("Permanently remove {names}, and discard everything that only they have?")
}

/// Says what may be missing after the recovery.
fn risks(plan: &RecoverResponse) -> Vec<String> {
    let mut risks = Vec::new();
    if let Some(catalog) = &plan.catalog {
        let missing = match catalog.contact_us {
            0 => "that had not reached that node".to_owned(),
            time => format!("after about {}", show_time_ms(time)),
        };
        risks.push(format!(
            "the catalog continues from {}; changes to streams, users and keys {missing} are lost, also in \
             mirrors, and the earlier retention limits apply immediately",
            catalog.node
        ));
        if plan.access_mode() != AccessMode::Closed {
            let mode = mode_name(plan.access_mode());
            risks.push(format!("access to the cluster is {mode} in that catalog"));
        }
    }
    let planned = plan.shards.iter().filter(|shard| shard.state() == State::Planned);
    if let count @ 1.. = planned.count() {
        risks.push(format!(
            "in {}, acknowledged messages after the listed sequence may be lost, and recent acks and deletions may be undone",
            show_quantity(count as u64, "shard")
        ));
    }
    let protected = stream_names(plan, |shard| {
        shard.state() != State::Recovered && !shard.standby.is_empty()
    });
    if !protected.is_empty() {
        risks.push(format!(
            "a standby has every acknowledged message of {protected}; to lose none, first run `mainstem region failover \
             --force` there"
        ));
    }
    let lost = stream_names(plan, |shard| shard.state() == State::NoReplica);
    if !lost.is_empty() {
        risks.push(format!(
            "shards of {lost} have no surviving replica, and stay unavailable"
        ));
    }
    if !plan.lost_nodes.is_empty() {
        risks.push(
            "make sure that the lost nodes are stopped: if they are only cut off, they keep accepting publishes"
                .to_owned(),
        );
    }
    risks
}

/// Says which copies have, or may have, messages that the plan discards.
fn objections(plan: &RecoverResponse) -> Vec<String> {
    // A shard without a replica stays unavailable, so it loses nothing more.
    let planned = Vec::from_iter(plan.shards.iter().filter(|shard| shard.state() == State::Planned));
    if planned.is_empty() {
        return Vec::new();
    }
    let copies = planned.iter().flat_map(|shard| &shard.better_copies);
    let mut objections = Vec::new();
    for cluster in BTreeSet::from_iter(copies.map(|copy| &copy.cluster)) {
        let streams = stream_names(plan, |shard| {
            shard.state() == State::Planned && shard.better_copies.iter().any(|copy| copy.cluster == *cluster)
        });
        let remedy = if cluster.is_empty() {
            "first run `mainstem cluster tier restore --from` in another cluster"
        } else {
            "first run `mainstem region failover --force` or `mainstem mirror promote --force` there"
        };
        let place = place_name(cluster);
        objections.push(format!(
            "{place} has later messages of {streams}; to keep them, {remedy}"
        ));
    }
    for copy in &plan.unchecked_copies {
        let place = place_name(&copy.cluster);
        objections.push(format!(
            "cannot check whether {place} has later messages: {}",
            copy.problem
        ));
    }
    objections
}

fn place_name(cluster: &str) -> String {
    match cluster {
        "" => "the tier".to_owned(),
        cluster => format!("cluster {cluster}"),
    }
}

fn stream_name(shard: &ShardRecovery) -> String {
    output::qualified_name(&shard.namespace, &shard.stream)
}

fn stream_names(state: &RecoverResponse, select: impl Fn(&ShardRecovery) -> bool) -> String {
    let names = BTreeSet::from_iter(state.shards.iter().filter(|shard| select(shard)).map(stream_name));
    Vec::from_iter(names).join(", ")
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Planned => "planned",
        State::Recovering => "recovering",
        State::Recovered => "recovered",
        State::NoReplica => "no_replica",
        State::Unspecified => "unknown",
    }
}

fn table(state: &RecoverResponse) -> String {
    if state.shards.is_empty() {
        return String::new();
    }
    let mut table = output::table(&[
        "stream",
        ">shard",
        "state",
        "from node",
        ">last sequence",
        "last message",
        ">continues at",
        "better copy",
    ]);
    let unless_zero = |number: u64, show: fn(u64) -> String| if number == 0 { String::new() } else { show(number) };
    let describe = |copy: &BetterCopy| format!("{} up to {}", place_name(&copy.cluster), copy.last_sequence);
    for shard in &state.shards {
        table.add_row([
            stream_name(shard),
            shard.index.to_string(),
            state_name(shard.state()).replace('_', " "),
            shard.node.clone(),
            unless_zero(shard.last_sequence, |sequence| sequence.to_string()),
            unless_zero(shard.last_time_us, show_time_ms),
            unless_zero(shard.next_sequence, |sequence| sequence.to_string()),
            Vec::from_iter(shard.better_copies.iter().map(describe)).join(", "),
        ]);
    }
    format!("{table}\n")
}

fn to_json(state: &RecoverResponse) -> Value {
    let shards = state.shards.iter().map(|shard| {
        let copies = shard.better_copies.iter();
        let copies = copies.map(|copy| json!({"cluster": copy.cluster, "last_sequence": copy.last_sequence}));
        json!({
            "namespace": shard.namespace,
            "stream": shard.stream,
            "shard": shard.index,
            "shard_id": shard.shard_id,
            "state": state_name(shard.state()),
            "node": shard.node,
            "last_sequence": shard.last_sequence,
            "last_time_us": shard.last_time_us,
            "next_sequence": shard.next_sequence,
            "standby": shard.standby,
            "better_copies": Vec::from_iter(copies),
        })
    });
    let catalog = state.catalog.as_ref();
    let unchecked = state.unchecked_copies.iter();
    let unchecked = unchecked.map(|copy| json!({"cluster": copy.cluster, "problem": copy.problem}));
    json!({
        "done": state.is_done,
        "lost_nodes": Vec::from_iter(state.lost_nodes.values()),
        "catalog": catalog.map(|catalog| json!({"node": catalog.node, "contact_us": catalog.contact_us})),
        "access_mode": mode_name(state.access_mode()),
        "shards": Vec::from_iter(shards),
        "unchecked_copies": Vec::from_iter(unchecked),
    })
}
