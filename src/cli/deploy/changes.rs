//! Compares a deployment with the configurations of earlier runs.

use std::collections::{BTreeMap, BTreeSet};

use super::config::Config;
use super::file::{Deployment, Node, Region};
use crate::failure::Failure;

/// Configurations by node name.
pub(super) type Configs = BTreeMap<String, Config>;

/// Rejects changes that a node's data directory cannot follow, and selects the nodes that may create a cluster.
pub(super) fn reconcile(deployment: &mut Deployment, previous: &Configs) -> Result<(), Failure> {
    for region in &mut deployment.regions {
        let bootstrapped = |node: &Node| previous.get(&node.name).is_some_and(Config::bootstraps);
        // Without any of its initial nodes, a destroyed region could not be created again.
        let has_initial_node = region.nodes.iter().any(bootstrapped);
        for node in &mut region.nodes {
            node.bootstraps = !has_initial_node || bootstrapped(node);
            let name = &node.name;
            if let Some(config) = previous.get(name)
                && config.region() != region.name
            {
                let message = format!(
                    "node {name} belongs to region {}, and cannot move to {}",
                    config.region(),
                    region.name
                );
                return Err(deployment.source.error(node.offset, message).hint(format!(
                    "if the node has never run, or was removed and erased, delete nodes/{name} in the output directory"
                )));
            }
        }
    }
    Ok(())
}

/// Returns warnings about the changes to a region that copying the files does not apply.
pub(super) fn warnings(region: &Region, previous: &Configs, current: &Configs) -> BTreeSet<String> {
    let (name, mut warnings) = (&region.name, BTreeSet::new());
    if region.nodes.len() == 2 {
        warnings.insert(format!(
            "{name} has two nodes, and is unavailable if either fails; use three"
        ));
    }
    let existed = previous.values().any(|config| config.region() == name.as_str());
    if existed && !region.nodes.iter().any(|node| previous.contains_key(&node.name)) {
        warnings.insert(format!(
            "{name} has none of its previous nodes, so the new nodes will create an empty cluster; to keep the data, \
             list the previous nodes until the new ones have joined"
        ));
    }
    for node in &region.nodes {
        let (Some(old), Some(new)) = (previous.get(&node.name), current.get(&node.name)) else {
            continue;
        };
        if old.get("node", "data_dir") != new.get("node", "data_dir") {
            warnings.insert(format!(
                "node.data_dir has changed in {name}; move each node's data before it starts again"
            ));
        }
        for (other, link) in old.links() {
            warnings.insert(match new.links().get(other) {
                Some(new_link) if *new_link == link => continue,
                Some(_) => format!(
                    "if {name} is already running, its link to {other} keeps its addresses and policy; change them \
                     there with `mainstem gateway add {other}`, `region protect` or `region unprotect`"
                ),
                None => format!("{name} stays linked to {other} until you run `mainstem gateway rm {other}` there; first move its streams and users with `region failover` and `region adopt --users`"),
            });
        }
    }
    warnings
}
