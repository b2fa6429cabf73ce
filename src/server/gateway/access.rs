//! Decides which other clusters may call this one, and with which rights.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::link::LinkSet;
use super::local::LocalCluster;
use super::version::{self, OutdatedCluster, VersionMismatch};
use crate::base::Principal;
use crate::service::LinkOperation;
use crate::wire::v1::RemoteRight;
use crate::wire::{internal as pb, v1};

/// Prefix of the certificate URI that identifies a cluster.
pub const CLUSTER_URI: &str = "mainstem://";
/// Maximum number of rejected callers that a node remembers for its status report.
const MAX_REJECTED_CALLERS: usize = 32;

/// The reason why a caller is rejected. The message is displayed in the caller's cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum AccessError {
    #[error("this port is for other clusters; clients must use the `--listen` address")]
    NotACluster,
    #[error("the forwarded request does not identify its user in a form that this cluster supports")]
    BadCaller,
    #[error("only a cluster itself may call this method, not its clients")]
    InternalMethod,
    #[error(
        "the caller claims to be cluster {caller:?}, but its certificate names {certified}: the certificate needs the \
         URI {CLUSTER_URI}{caller}"
    )]
    NotCertified { caller: String, certified: String },
    #[error("cluster {own:?} has no link to {caller:?}: run `mainstem gateway add {caller}` in that cluster")]
    NotLinked { own: String, caller: String },
    #[error("cluster {own:?} has paused its link to {caller:?}")]
    Paused { own: String, caller: String },
    #[error("{0}")]
    Denied(String),
    #[error("the other cluster has paused or removed the link, or has revoked a right")]
    Revoked,
    #[error("this node of {0:?} has not loaded its catalog yet")]
    NotReady(String),
    #[error("that address belongs to this cluster itself")]
    OwnCluster,
    #[error(transparent)]
    Version(#[from] VersionMismatch),
    #[error(transparent)]
    Outdated(#[from] OutdatedCluster),
    #[error(
        "{caller:?} has linked this address as {expected:?}, but its cluster is called {own:?}: link it only under its \
         own name"
    )]
    WrongName {
        own: String,
        caller: String,
        expected: String,
    },
    #[error(
        "this is not the {own:?} that {caller:?} originally linked; if it was rebuilt, run `mainstem gateway add {own} \
         --renew` in {caller:?}"
    )]
    CalleeRebuilt { own: String, caller: String },
    #[error(
        "{caller:?} is not the cluster that {own:?} originally linked under that name; if it was rebuilt, run \
         `mainstem gateway add {caller} --renew` in {own:?}"
    )]
    CallerRebuilt { own: String, caller: String },
}

/// The cluster names in a caller's certificate. `None` if the listener does not require client certificates.
#[derive(Debug, Clone)]
pub(super) struct CertifiedNames(pub Option<Vec<String>>);

impl CertifiedNames {
    pub(super) fn from_principal(principal: Option<&Principal>) -> Self {
        let Some(Principal::Certificate { names, .. }) = principal else {
            return Self(None);
        };
        let clusters = names.iter().filter_map(|name| name.strip_prefix(CLUSTER_URI));
        Self(Some(clusters.map(str::to_owned).collect()))
    }

    /// Checks that the caller is entitled to identify itself as `cluster`.
    pub(super) fn check(&self, cluster: &str) -> Result<(), AccessError> {
        match &self.0 {
            Some(names) if !names.iter().any(|name| name == cluster) => Err(AccessError::NotCertified {
                caller: cluster.to_owned(),
                certified: match names.as_slice() {
                    [] => "no cluster".to_owned(),
                    names => names.join(", "),
                },
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Authorises calls from other clusters, and tracks the calls in flight and the rejected callers.
pub(super) struct AccessControl {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    rejected: Mutex<VecDeque<v1::RefusedCaller>>,
    /// A cancellation token for each calling cluster. It ends that cluster's calls when the cluster loses a right.
    calls: Mutex<BTreeMap<String, CancellationToken>>,
}

impl AccessControl {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>) -> Self {
        Self {
            local,
            links,
            rejected: Mutex::default(),
            calls: Mutex::default(),
        }
    }

    /// Checks that `caller` may perform `operation`. Returns a token that is cancelled when the caller's calls must
    /// end, for example because it has lost a right.
    pub(super) fn authorize(
        &self,
        caller: &str,
        operation: impl Into<LinkOperation>,
    ) -> Result<CancellationToken, AccessError> {
        self.check_level(caller)?;
        // Lock before reading the rights, so that a revocation after the check still cancels the token.
        let mut calls = self.calls.lock();
        let checked = operation.into().check(&self.local.record(), caller);
        checked.map_err(|error| AccessError::Denied(error.message))?;
        Ok(calls.entry(caller.to_owned()).or_default().clone())
    }

    /// Checks the version that the caller has reported on this cluster's link to it, because its requests have none.
    fn check_level(&self, caller: &str) -> Result<(), OutdatedCluster> {
        let level = self.links.get(caller).and_then(|link| *link.feature_level.lock());
        level.map_or(Ok(()), |level| version::check_level(caller, level))
    }

    /// Returns true if `cluster` has been granted `right`.
    pub(super) fn allows(&self, cluster: &str, right: RemoteRight) -> bool {
        self.linked(&self.local.record(), cluster)
            .is_ok_and(|remote| remote.rights.contains(&right.into()))
    }

    /// Returns the catalog's record of the link to the calling cluster. Fails if there is no link or the link is
    /// paused.
    fn linked<'a>(&self, record: &'a pb::ClusterRecord, caller: &str) -> Result<&'a v1::Remote, AccessError> {
        let own = || self.local.cluster_name.clone();
        match record.remotes.iter().find(|remote| remote.name == caller) {
            None => Err(AccessError::NotLinked {
                own: own(),
                caller: caller.to_owned(),
            }),
            Some(remote) if remote.paused => Err(AccessError::Paused {
                own: own(),
                caller: caller.to_owned(),
            }),
            Some(remote) => Ok(remote),
        }
    }

    /// Cancels in-flight calls from clusters that were removed, were paused, or have lost a right.
    pub(super) fn revoke(&self, before: &[v1::Remote], now: &[v1::Remote]) {
        let mut calls = self.calls.lock();
        for former in before {
            let keeps = |now: &v1::Remote| {
                let keeps_rights = former.rights.iter().all(|right| now.rights.contains(right));
                now.name == former.name && !now.paused && keeps_rights
            };
            if !now.iter().any(keeps)
                && let Some(token) = calls.remove(&former.name)
            {
                token.cancel();
            }
        }
    }

    /// Handles `Hello`, which opens a link and serves as its health check.
    pub(super) fn welcome(&self, hello: &pb::GatewayHello, certified: &CertifiedNames) -> pb::GatewayWelcome {
        let record = self.local.record();
        let rejection = self
            .check_hello(&record, hello, certified)
            .err()
            .map(|error| error.to_string());
        if let Some(reason) = &rejection {
            self.record_rejection(&hello.cluster_name, reason);
        } else if hello.begins {
            self.rejected
                .lock()
                .retain(|caller| caller.cluster != hello.cluster_name);
            if let Some(link) = self.links.get(&hello.cluster_name) {
                link.try_again();
            }
        }
        let nodes = self.local.control.view().nodes();
        let present = nodes.iter().filter(|node| node.state() != pb::NodeState::Removed);
        let addresses = present
            .map(|node| node.gateway_address.clone())
            .filter(|address| !address.is_empty());
        pb::GatewayWelcome {
            cluster_id: record.cluster_id,
            cluster_name: self.local.cluster_name.clone(),
            version: version::NEWEST,
            oldest_version: version::OLDEST,
            node_name: self.local.node_name.clone(),
            addresses: if rejection.is_none() {
                addresses.collect()
            } else {
                Vec::new()
            },
            refused: rejection.unwrap_or_default(),
            cut_off: self.local.control.is_partitioned(),
            enforces_users: true,
            feature_level: self.local.control.view().feature_level(),
        }
    }

    fn check_hello(
        &self,
        record: &pb::ClusterRecord,
        hello: &pb::GatewayHello,
        certified: &CertifiedNames,
    ) -> Result<(), AccessError> {
        let (own, caller) = (self.local.cluster_name.clone(), hello.cluster_name.clone());
        if record.cluster_id.is_empty() || self.local.control.view().awaits_migration() {
            return Err(AccessError::NotReady(own));
        }
        if hello.cluster_id == record.cluster_id {
            return Err(AccessError::OwnCluster);
        }
        version::check((&own, &caller), (hello.oldest_version, hello.version))?;
        certified.check(&caller)?;
        if !hello.callee_name.is_empty() && hello.callee_name != own {
            let expected = hello.callee_name.clone();
            return Err(AccessError::WrongName { own, caller, expected });
        }
        if !hello.callee_id.is_empty() && hello.callee_id != record.cluster_id {
            return Err(AccessError::CalleeRebuilt { own, caller });
        }
        let remote = self.linked(record, &caller)?;
        if !remote.cluster_id.is_empty() && remote.cluster_id != hello.cluster_id {
            return Err(AccessError::CallerRebuilt { own, caller });
        }
        Ok(self.check_level(&caller)?)
    }

    /// Records a rejected caller for the link status report.
    pub(super) fn record_rejection(&self, cluster: &str, reason: &str) {
        let mut rejected = self.rejected.lock();
        // Repeated rejections of a cluster for the same reason are listed once.
        rejected.retain(|known| known.cluster != cluster || known.reason != reason);
        rejected.truncate(MAX_REJECTED_CALLERS - 1);
        rejected.push_front(v1::RefusedCaller {
            cluster: cluster.chars().take(64).collect(),
            reason: reason.to_owned(),
            time_us: self.local.clock.now_us(),
            node: self.local.node_name.clone(),
        });
    }

    /// Returns the most recently rejected callers, newest first.
    pub(super) fn rejected_callers(&self) -> Vec<v1::RefusedCaller> {
        self.rejected.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_authorizes_only_the_clusters_it_names() {
        let certificate = |names: &[&str]| Principal::Certificate {
            subject: "x".into(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        };
        let eu = CertifiedNames::from_principal(Some(&certificate(&["eu1.example", "mainstem://eu"])));
        assert!(eu.check("eu").is_ok() && eu.check("us").is_err());
        assert!(
            CertifiedNames::from_principal(Some(&certificate(&["eu"])))
                .check("eu")
                .is_err()
        );
        assert!(
            CertifiedNames::from_principal(Some(&Principal::Anonymous))
                .check("eu")
                .is_ok(),
            "no certificate is required"
        );
    }
}
