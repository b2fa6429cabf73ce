//! Changes users, roles, quotas and the access mode, and collects the access state of all nodes.
//!
//! Each node enforces access from its own copy of the catalog, so a committed change is not yet in force everywhere.
//! After a change, [`AccessAdmin`] therefore asks every node to confirm it, and names the nodes that do not.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::catalog::Catalog;
use super::local::LocalNode;
use super::{AdminError, Origin, unexpected_response};
use crate::base::boxed;
use crate::machine::MetaOutcome;
use crate::mode_limits::{ModeConflict, ModeLimits};
use crate::model::micros;
use crate::node_calls::{NodeCalls, Responder};
use crate::raft::transport::PeerMethod;
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};

/// Maximum time that a node takes to apply a change before it counts as unconfirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a call to another node may take in addition to `CONFIRM_TIMEOUT`. A call to a node whose connection is
/// down fails immediately.
const TRANSIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the denials that this node has counted.
type DenialSource = Box<dyn Fn() -> pb::NodeDenials + Send + Sync>;

/// Administers access control through the catalog.
pub struct AccessAdmin {
    local: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    denials: OnceLock<DenialSource>,
    mode_limits: OnceLock<ModeLimits>,
}

impl AccessAdmin {
    /// Creates the API. In a cluster, also serves the access calls of other nodes.
    pub(super) fn new(local: Arc<LocalNode>, catalog: Arc<Catalog>) -> Arc<Self> {
        let admin = Arc::new(Self {
            local,
            catalog,
            denials: OnceLock::new(),
            mode_limits: OnceLock::new(),
        });
        NodeCalls(&admin.local).serve(&admin);
        admin
    }

    /// Registers this node's denial table, which belongs to a higher layer. Only the first call has an effect.
    pub fn set_denial_source(&self, source: impl Fn() -> pb::NodeDenials + Send + Sync + 'static) {
        self.denials.get_or_init(|| Box::new(source));
    }

    /// Restricts the access modes in which this node serves clients. Only the first call has an effect.
    pub fn set_mode_limits(&self, limits: ModeLimits) {
        self.mode_limits.get_or_init(|| limits);
    }

    /// Returns the reason that this node must not serve in `mode`, if there is one.
    pub(super) fn conflict_with(&self, mode: v1::AccessMode) -> Option<&ModeConflict> {
        self.mode_limits.get()?.conflict(mode)
    }

    /// Returns the name and the reason of a node that could not serve in `mode`. A node that does not respond checks the
    /// mode when it returns.
    #[boxed]
    pub async fn find_mode_conflict(&self, mode: v1::AccessMode) -> Option<(String, String)> {
        let call = pb::AccessCall {
            proposed_mode: mode.into(),
            ..pb::AccessCall::default()
        };
        let states = NodeCalls(&self.local).call_all(self, call, TRANSIT_TIMEOUT).await;
        states
            .into_iter()
            .filter_map(|(name, state)| Some((name, state?.mode_conflict)))
            .find(|(_, conflict)| !conflict.is_empty())
    }

    /// Commits an access command without waiting for the other nodes.
    pub async fn commit(&self, origin: Origin, op: Op) -> Result<Arc<pb::AccessChange>, AdminError> {
        let MetaOutcome::AccessChanged(change) = self.propose(origin, op).await? else {
            return Err(unexpected_response());
        };
        Ok(change)
    }

    /// Commits an access command, and waits until every node has confirmed it or has failed to respond.
    #[boxed]
    pub async fn change(&self, origin: Origin, op: Op) -> Result<(pb::AccessChange, v1::Propagation), AdminError> {
        let change = self.commit(origin, op).await?;
        let revision = change.revision;
        let call = pb::AccessCall {
            revision,
            wait_us: micros(CONFIRM_TIMEOUT),
            ..pb::AccessCall::default()
        };
        let mut states = self.call_all(call).await;
        states.retain(|(_, state)| state.as_ref().is_none_or(|state| state.revision < revision));
        let propagation = v1::Propagation {
            revision,
            unconfirmed_nodes: states.into_iter().map(|(name, _)| name).collect(),
        };
        Ok((Arc::unwrap_or_clone(change), propagation))
    }

    /// Adds an event to the catalog's audit queue.
    pub async fn record_audit(&self, origin: Origin, event: pb::AuditEvent) -> Result<(), AdminError> {
        let op = Op::RecordAudit(pb::RecordAudit { events: vec![event] });
        self.propose(origin, op).await.map(drop)
    }

    /// Removes the events up to and including `id` from the catalog's audit queue.
    pub async fn trim_audit(&self, id: u64) -> Result<(), AdminError> {
        self.propose(Origin::default(), Op::TrimAudit(id)).await.map(drop)
    }

    async fn propose(&self, origin: Origin, op: Op) -> Result<MetaOutcome, AdminError> {
        let outcome = self.catalog.propose_as(origin, op).await?;
        if let MetaOutcome::Rejected(refusal) = outcome {
            return Err(AdminError::Refused(refusal));
        }
        Ok(outcome)
    }

    /// Returns the denial tables of the nodes that respond, and the names of the other nodes.
    pub async fn collect_denials(&self) -> (Vec<pb::NodeDenials>, Vec<String>) {
        // A node omits the denials that its grants allow, so it must first catch up with this node.
        let call = pb::AccessCall {
            revision: self.local.view.access().revision(),
            wait_us: micros(CONFIRM_TIMEOUT),
            denials: true,
            ..pb::AccessCall::default()
        };
        let (mut tables, mut silent) = (Vec::new(), Vec::new());
        for (name, state) in self.call_all(call).await {
            match state {
                Some(state) => tables.extend(state.denials),
                None => silent.push(name),
            }
        }
        (tables, silent)
    }

    async fn call_all(&self, call: pb::AccessCall) -> Vec<(String, Option<pb::AccessState>)> {
        NodeCalls(&self.local)
            .call_all(self, call, CONFIRM_TIMEOUT + TRANSIT_TIMEOUT)
            .await
    }
}

impl Responder for AccessAdmin {
    const METHOD: PeerMethod = PeerMethod::Access;
    type Call = pb::AccessCall;
    type Response = pb::AccessState;

    async fn respond(&self, call: pb::AccessCall) -> pb::AccessState {
        let mut state = pb::AccessState::default();
        if call.proposed_mode() != v1::AccessMode::Unspecified {
            let conflict = self.conflict_with(call.proposed_mode());
            state.mode_conflict = conflict.map(ToString::to_string).unwrap_or_default();
            return state;
        }
        let timeout = Duration::from_micros(call.wait_us).min(CONFIRM_TIMEOUT);
        let is_confirmed = self.local.confirm_access(call.revision, timeout).await;
        if is_confirmed {
            state.revision = call.revision;
        }
        if call.denials {
            state.denials = self.denials.get().map(|source| source());
        }
        state
    }
}
