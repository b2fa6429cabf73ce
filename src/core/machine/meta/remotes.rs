//! Links to other clusters. There are few links, so they are stored in the cluster record.

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::region::apply_policy_change;
use super::stream_table::StreamTable;
use super::{MetaOutcome, MetaRejection, PolicyError};
use crate::machine::port::ShardSink;
use crate::model::limits::{REMOTE_ADDRESSES_MAX, REMOTES_MAX};
use crate::wire::internal::v1 as pb;
use crate::wire::spec::{SpecError, check_label};
use crate::wire::v1::{ProtectRegionRequest, Remote, RemoteRight};

/// Maximum length of an address: the longest host name (255 bytes), a colon and a port.
const ADDRESS_BYTES_MAX: usize = 261;

/// Maximum number of link names from configuration files that the catalog remembers. Remembering a name keeps a
/// restarting node from recreating a configured link that an operator has removed.
const CONFIGURED_MAX: usize = 4 * REMOTES_MAX;

/// The reason why a link to another cluster is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    #[error(transparent)]
    Name(#[from] SpecError),
    #[error("{0} is the name of this cluster")]
    OwnName(String),
    #[error("{0} addresses; at most {max} are allowed, and one is enough", max = REMOTE_ADDRESSES_MAX)]
    TooManyAddresses(usize),
    #[error("{0:?} is not a valid address; use HOST:PORT")]
    Address(String),
    #[error("unknown right {0}")]
    UnknownRight(i32),
}

/// Validates a requested link, sorts its rights and removes duplicate rights.
pub fn normalise_remote(remote: &mut Remote, own_name: &str) -> Result<(), RemoteError> {
    check_label("name", &remote.name)?;
    if remote.name == own_name {
        return Err(RemoteError::OwnName(own_name.to_owned()));
    }
    if remote.addresses.len() > REMOTE_ADDRESSES_MAX {
        return Err(RemoteError::TooManyAddresses(remote.addresses.len()));
    }
    let is_address = |address: &&String| {
        let parts = address.rsplit_once(':');
        let is_host = |host: &str| !host.is_empty() && !host.contains('/');
        let is_whole = parts.is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok_and(|p| p > 0));
        is_whole && address.len() <= ADDRESS_BYTES_MAX && address.chars().all(|c| c.is_ascii_graphic())
    };
    if let Some(bad) = remote.addresses.iter().find(|address| !is_address(address)) {
        return Err(RemoteError::Address(bad.clone()));
    }
    let is_right = |right: &i32| RemoteRight::try_from(*right).is_ok_and(|right| right != RemoteRight::Unspecified);
    if let Some(unknown) = remote.rights.iter().find(|right| !is_right(right)) {
        return Err(RemoteError::UnknownRight(*unknown));
    }
    remote.rights.sort_unstable();
    remote.rights.dedup();
    Ok(())
}

/// Returns the addresses that the catalog stores, out of those that a linked cluster has reported.
pub fn addresses_to_keep(reported: &[String]) -> Vec<String> {
    let fitting = reported.iter().filter(|address| address.len() <= ADDRESS_BYTES_MAX);
    fitting.take(REMOTE_ADDRESSES_MAX).cloned().collect()
}

impl pb::LinkSharing {
    /// Returns the names of the options that are set.
    pub fn words(self) -> Vec<&'static str> {
        let options = [self.names.then_some("names"), self.users.then_some("users")];
        options.into_iter().flatten().collect()
    }
}

impl pb::ClusterRecord {
    /// Returns what this cluster agrees to share with a linked cluster. An option takes effect only if the linked
    /// cluster sets it too.
    pub fn sharing(&self, cluster: &str) -> pb::LinkSharing {
        self.link(cluster).and_then(|link| link.sharing).unwrap_or_default()
    }

    /// Returns the settings that are stored beside a link, if there are any.
    pub fn link(&self, cluster: &str) -> Option<&pb::LinkRecord> {
        self.links.iter().find(|link| link.cluster == cluster)
    }

    pub(super) fn link_mut(&mut self, cluster: &str) -> &mut pb::LinkRecord {
        let at = self.links.partition_point(|link| link.cluster.as_str() < cluster);
        if self.link(cluster).is_none() {
            let link = pb::LinkRecord {
                cluster: cluster.to_owned(),
                ..pb::LinkRecord::default()
            };
            self.links.insert(at, link);
        }
        &mut self.links[at]
    }
}

impl ClusterState {
    pub fn update_link(&self, sink: &mut dyn ShardSink, streams: &mut StreamTable, update: &pb::UpdateLink) -> Applied {
        let known = self.initialised()?.clone();
        if !known.remotes.iter().any(|remote| remote.name == update.cluster) {
            return Err(PolicyError::NoLink(update.cluster.clone()).into());
        }
        let mut cluster = pb::ClusterRecord::clone(&known);
        let link = cluster.link_mut(&update.cluster);
        link.sharing = update.sharing.or(link.sharing);
        if update.protection.is_some() {
            link.protection.clone_from(&update.protection);
        }
        if update.end_failover {
            link.failover = None;
        }
        if let Some(request) = &update.record_failover {
            self.record_failover(sink, streams, &mut cluster, request)?;
        } else if cluster == *known {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(known)));
        }
        Ok(Commit::Cluster(cluster))
    }

    pub fn set_remote(&self, set: &pb::SetRemote) -> Applied {
        let known = self.initialised()?;
        let mut remote = set.remote.clone().unwrap_or_default();
        normalise_remote(&mut remote, &known.cluster_name)
            .map_err(|error| MetaRejection::BadSettings { why: error.to_string() })?;
        let mut cluster = pb::ClusterRecord::clone(known);
        let at = cluster.remotes.binary_search_by(|other| other.name.cmp(&remote.name));
        if set.configured {
            if known.configured_remotes.contains(&remote.name) {
                return Ok(Commit::Done(MetaOutcome::ClusterChanged(known.clone())));
            }
            let too_many = cluster.configured_remotes.len().saturating_sub(CONFIGURED_MAX - 1);
            cluster.configured_remotes.drain(..too_many);
            cluster.configured_remotes.push(remote.name.clone());
            if at.is_ok() {
                return Ok(Commit::Cluster(cluster));
            }
        }
        remote.cluster_id = match at {
            Ok(at) if !set.renew => cluster.remotes[at].cluster_id.clone(),
            Ok(_) | Err(_) => String::new(),
        };
        if set.renew || at.is_ok_and(|at| cluster.remotes[at].addresses != remote.addresses) {
            cluster.reached_remotes.retain(|reached| reached.name != remote.name);
        }
        if set.renew && cluster.link(&remote.name).is_some() {
            cluster.link_mut(&remote.name).protection = None;
        }
        match at {
            Ok(at) if cluster.remotes[at] == remote => {
                return Ok(Commit::Done(MetaOutcome::ClusterChanged(known.clone())));
            }
            Ok(at) => cluster.remotes[at] = remote,
            Err(_) if cluster.remotes.len() >= REMOTES_MAX => {
                return Err(MetaRejection::BadSettings {
                    why: format!("the cluster has reached its limit of {REMOTES_MAX} links"),
                });
            }
            Err(at) => {
                if set.sharing.is_some() {
                    cluster.link_mut(&remote.name).sharing = set.sharing;
                }
                let protect = ProtectRegionRequest {
                    cluster: remote.name.clone(),
                    patterns: set.protect.clone(),
                    ..ProtectRegionRequest::default()
                };
                cluster.remotes.insert(at, remote);
                if !set.protect.is_empty() {
                    apply_policy_change(&mut cluster, &pb::update_region_policy::Change::Protect(protect))?;
                }
            }
        }
        Ok(Commit::Cluster(cluster))
    }

    pub fn remove_remote(&self, name: &str) -> Applied {
        let known = self.initialised()?;
        let mut cluster = pb::ClusterRecord::clone(known);
        cluster.remotes.retain(|remote| remote.name != name);
        cluster.reached_remotes.retain(|reached| reached.name != name);
        cluster.region_policies.retain(|record| record.cluster() != name);
        cluster.links.retain(|link| link.cluster != name);
        // There is no such link, for example because the request was repeated.
        if cluster.remotes.len() == known.remotes.len() {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(known.clone())));
        }
        Ok(Commit::Cluster(cluster))
    }

    /// Records the ID and addresses of the cluster that responded on a link.
    ///
    /// Once recorded, the ID does not change. A node that has reached a different cluster on that link detects the
    /// mismatch at its next handshake.
    pub fn pin_remote(&self, pin: &pb::PinRemote) -> Applied {
        let known = self.initialised()?;
        let mut cluster = pb::ClusterRecord::clone(known);
        let remote = cluster.remotes.iter_mut().find(|remote| remote.name == pin.name);
        let is_meant = |id: &str| !pin.cluster_id.is_empty() && (id.is_empty() || id == pin.cluster_id);
        let Some(remote) = remote.filter(|remote| is_meant(&remote.cluster_id)) else {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(known.clone())));
        };
        remote.cluster_id.clone_from(&pin.cluster_id);
        let addresses = addresses_to_keep(&pin.addresses);
        if !addresses.is_empty() {
            cluster.reached_remotes.retain(|reached| reached.name != pin.name);
            cluster.reached_remotes.push(pb::PinRemote {
                addresses,
                ..pin.clone()
            });
        }
        Ok(Commit::Cluster(cluster))
    }
}
