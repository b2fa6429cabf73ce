//! What a cluster heals by itself, and what an operator does where it cannot: take the node out, let another one join.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use mainstem::wire::v1;

use crate::harness::damage::Damage;
use crate::harness::{Api, Cluster, TIMEOUT, until};

/// A node ends with this code when its data is damaged and a restart does not help.
const BEYOND_HELP: i32 = 6;
/// How long a cluster may take to get well. A damaged node that was refused asks the others again after up to 30 s, and they
/// refuse while any group is weak; then it starts again, and gets everything that it held from them.
const HEAL_MAX: Duration = Duration::from_secs(240);

/// Nodes whose disks are damaged. They heal by themselves (docs/decisions/0047), but for those that cannot tell any more who
/// they were: nobody knows whom to give up then, and an operator replaces them.
#[derive(Default)]
pub struct Victims {
    all: Vec<usize>,
    nameless: BTreeSet<usize>,
}

impl Victims {
    pub fn new(all: &[usize]) -> Self {
        Self {
            all: all.to_vec(),
            nameless: BTreeSet::new(),
        }
    }

    /// A node's disk was emptied.
    pub fn wiped(&mut self, i: usize) {
        self.nameless.insert(i);
    }

    /// A file of a node was damaged; tells how.
    pub fn hit(&mut self, i: usize, data: &Path, damage: Option<Damage>) -> String {
        let Some(Damage { file, what }) = damage else {
            return "nothing there".into();
        };
        let tells_who = ["IDENTITY", "cluster"].iter().any(|name| file == data.join(name));
        // One that starts over is in no cluster until it has joined: damaged once more before, it has nobody to ask.
        if tells_who || data.join("RENEWAL").exists() {
            self.nameless.insert(i);
        }
        what
    }

    /// Whether an operator has to replace it.
    pub fn need_help(&self, i: usize) -> bool {
        self.nameless.contains(&i)
    }

    /// Whether a node may end by itself, and like that.
    pub fn may_end(&self, i: usize, status: ExitStatus) -> bool {
        self.all.contains(&i) && (self.need_help(i) || status.code() != Some(BEYOND_HELP))
    }
}

/// Takes node `i` out of the cluster by force, and lets a new node with an empty disk join.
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
    let through = *awake.first().expect("a node to ask");
    cluster.join_through(through).await;
    println!(
        "{name} was replaced by node {} after {:.1?}",
        cluster.nodes.len() - 1,
        begun.elapsed()
    );
}

/// Waits until the cluster is well. Victims that end are started again, as a supervisor does; only those that cannot heal by
/// themselves are replaced. Tells what is still wrong when it takes too long.
pub async fn get_well(cluster: &mut Cluster, victims: &Victims) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let wrong = cluster.wrong().await;
        if wrong.is_empty() {
            return Ok(());
        }
        for &i in &victims.all {
            let ended = cluster[i].ended().await;
            if let Some(status) = ended {
                println!("node {i} has ended, {status}: {}", cluster[i].last_words());
                if !victims.may_end(i, status) {
                    return Err(format!(
                        "node {i} does not heal by itself, {status}\n{}",
                        cluster[i].log()
                    ));
                }
            }
            match (ended, victims.need_help(i) && !cluster[i].is_retired()) {
                (Some(_), true) => replace(cluster, i).await,
                (Some(_), false) => cluster[i].launch(),
                (None, true) if begun.elapsed() > TIMEOUT / 3 => {
                    println!("node {i} is not let in, and is replaced: {wrong}");
                    replace(cluster, i).await;
                }
                (None, _) => {}
            }
        }
        if begun.elapsed() > HEAL_MAX {
            let logs: String = victims.all.iter().map(|i| cluster[*i].log()).collect();
            return Err(format!("not well after {:.0?}:\n{wrong}{logs}", begun.elapsed()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
