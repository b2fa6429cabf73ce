//! Helpers that wait for automatic recovery, and replace a node as an operator would when that is impossible.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use mainstem::wire::v1;

use crate::harness::damage::Damage;
use crate::harness::{Api, Cluster, TIMEOUT, until};

/// Exit code for corrupt data that a restart cannot repair.
const EXIT_CORRUPT: i32 = 6;
/// Maximum time for a cluster to recover. A corrupt node's rebuild is rejected while any group is at risk, and is
/// retried after up to 30 s. The node then restarts and copies all its data.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);

/// The nodes whose disks are damaged.
///
/// They recover automatically (see `node::rebuild`), unless they have lost their identity. The cluster then
/// cannot tell which node to remove, so an operator must replace them.
#[derive(Default)]
pub struct Victims {
    all: Vec<usize>,
    lost_identity: BTreeSet<usize>,
}

impl Victims {
    pub fn new(all: &[usize]) -> Self {
        Self {
            all: all.to_vec(),
            lost_identity: BTreeSet::new(),
        }
    }

    /// Records that a node's disk was wiped.
    pub fn wiped(&mut self, i: usize) {
        self.lost_identity.insert(i);
    }

    /// Records damage to a node's file, and returns its description.
    pub fn hit(&mut self, i: usize, data: &Path, damage: Option<Damage>) -> String {
        let Some(Damage { file, what }) = damage else {
            return "no file to damage".into();
        };
        let tells_who = ["IDENTITY", "cluster"].iter().any(|name| file == data.join(name));
        // A node that is being rebuilt is in no cluster until it has rejoined. After more damage it has no peer to
        // contact.
        if tells_who || data.join("RENEWAL").exists() {
            self.lost_identity.insert(i);
        }
        what
    }

    /// Returns true if an operator must replace the node.
    pub fn needs_replacement(&self, i: usize) -> bool {
        self.lost_identity.contains(&i)
    }

    /// Returns true if the node is allowed to exit on its own with this status.
    pub fn may_end(&self, i: usize, status: ExitStatus) -> bool {
        self.all.contains(&i) && (self.needs_replacement(i) || status.code() != Some(EXIT_CORRUPT))
    }
}

/// Forcibly removes node `i` and adds a new node with an empty disk.
pub async fn replace(cluster: &mut Cluster, i: usize) {
    if cluster[i].ended().await.is_none() && cluster[i].was_launched() {
        cluster.kill(i).await;
    }
    cluster[i].retire();
    let name = format!("node-{}", i + 1);
    let begun = Instant::now();
    let mut last_error = String::new();
    let awake = cluster.awake();
    until("the node is removed", async || {
        for at in &awake {
            let asked = async {
                let api = Api::connect(&cluster[*at].client_addr()).await.ok()?;
                let order = v1::RemoveNodeRequest {
                    node: name.clone(),
                    force: true,
                    ..v1::RemoveNodeRequest::default()
                };
                Some(api.cluster().remove_node(order).await)
            };
            match tokio::time::timeout(Duration::from_secs(10), asked).await {
                Ok(Some(Ok(_))) => return true,
                Ok(Some(Err(e))) if last_error != e.message() => {
                    println!("{name} is not removed: {}", e.message());
                    last_error = e.message().to_string();
                }
                Ok(Some(Err(_)) | None) | Err(_) => {}
            }
        }
        false
    })
    .await;
    let through = *awake.first().expect("a running node");
    cluster.join_through(through).await;
    println!(
        "{name} was replaced by node {} after {:.1?}",
        cluster.nodes.len() - 1,
        begun.elapsed()
    );
}

/// Waits until the cluster is healthy. Restarts victims that exit, as a supervisor would, and replaces only those that
/// cannot recover automatically. On timeout, returns the remaining problems.
pub async fn wait_for_recovery(cluster: &mut Cluster, victims: &Victims) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let wrong = cluster.problems().await;
        if wrong.is_empty() {
            return Ok(());
        }
        for &i in &victims.all {
            let ended = cluster[i].ended().await;
            if let Some(status) = ended {
                println!("node {i} exited, {status}: {}", cluster[i].last_error());
                if !victims.may_end(i, status) {
                    return Err(format!(
                        "node {i} did not recover automatically, {status}\n{}",
                        cluster[i].log()
                    ));
                }
            }
            match (ended, victims.needs_replacement(i) && !cluster[i].is_retired()) {
                (Some(_), true) => replace(cluster, i).await,
                (Some(_), false) => cluster[i].launch(),
                (None, true) if begun.elapsed() > TIMEOUT / 3 => {
                    println!("node {i} cannot rejoin and is replaced: {wrong}");
                    replace(cluster, i).await;
                }
                (None, _) => {}
            }
        }
        if begun.elapsed() > RECOVERY_TIMEOUT {
            let logs: String = victims.all.iter().map(|i| cluster[*i].log()).collect();
            return Err(format!("still unhealthy after {:.0?}:\n{wrong}{logs}", begun.elapsed()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
