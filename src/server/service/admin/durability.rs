//! Checks the durability that a request asks for, and fills in the stream's standby.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::wire::successor::is_unfinished;

use super::streams::StreamHandler;
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::control::operations::StandbyNeed;
use crate::control::view::StreamView;
use crate::machine::meta::RequiredStandbys;
use crate::wire::internal as pb;
use crate::wire::options::{self, STREAM};
use crate::wire::spec::{UPDATABLE, changes_confirmed};
use crate::wire::v1::{Durability, StreamSpec};
use crate::{RequestContext, ServiceError};

/// Time that an edit waits for the standby to catch up.
const RAISE_TIMEOUT: Duration = Duration::from_secs(10);
const ENFORCE_RETRIES_MAX: usize = 3;

/// Returns whether an update of `paths` must reach the standby before it succeeds. That includes one without effect, which
/// may be a retry. But NATS programs repeat their whole declaration at startup, and must start during an outage.
pub(super) fn needs_standby(old: Option<&StreamSpec>, new: &StreamSpec, paths: &[String]) -> bool {
    if old.is_none_or(|old| changes_confirmed(old, new) || is_unfinished(old) != is_unfinished(new)) {
        return true;
    }
    let is_declaration = UPDATABLE.iter().all(|name| paths.iter().any(|path| path == name));
    let is_confirmed = |path: &String| {
        path == "limits"
            || path == "subjects"
            || options::find(STREAM, path).is_some_and(|option| option.is_confirmed())
    };
    !is_declaration && paths.iter().any(is_confirmed)
}

/// Returns whether an update names only the level or the standby.
pub(super) fn is_only_durability(paths: &[String]) -> bool {
    !paths.is_empty() && paths.iter().all(|path| path == "durability" || path == "standby")
}

impl StreamHandler {
    /// Completes the spec of a new stream. A region policy overrides the requested level.
    pub(super) async fn with_standby(&self, mut spec: StreamSpec) -> Result<StreamSpec, ServiceError> {
        let view = self.broker.view();
        let namespace = namespace_or_default(&spec.namespace).to_owned();
        let is_new = |spec: &StreamSpec| view.stream(&namespace, &spec.name).is_none();
        if is_new(&spec) && view.cluster().is_some_and(|cluster| !cluster.remotes.is_empty()) {
            // A linked cluster may just have been told that its policy is in force.
            self.control.catch_up().await?;
        }
        if is_new(&spec) {
            if self.required_standby(&spec).is_some() {
                spec.set_durability(Durability::Mirrored);
            }
            self.resolve_standby(&mut spec, "").await?;
            if spec.is_mirrored() {
                self.operations
                    .check_name_is_free(&spec.standby, &namespace, &spec.name)
                    .await?;
            }
        }
        Ok(spec)
    }

    /// Completes an update. Returns whether it asks for a level or a standby that is not in force yet.
    pub(super) async fn update_standby(
        &self,
        spec: &mut StreamSpec,
        paths: &mut Vec<String>,
    ) -> Result<bool, ServiceError> {
        let [has_level, has_standby] = ["durability", "standby"].map(|name| paths.iter().any(|path| path == name));
        if !has_level && !has_standby {
            return Ok(false);
        }
        self.control.catch_up().await?;
        let current = self.resolver.stream(&spec.namespace, &spec.name).await?;
        self.resolver.check_writes(&current)?;
        if !has_level {
            spec.durability = current.spec.durability;
        }
        if !has_standby {
            spec.standby.clear();
        }
        self.resolve_standby(spec, &current.spec.standby).await?;
        // An update that names the current standby would cancel a pending change.
        if !has_standby && spec.standby != current.spec.standby {
            paths.push("standby".to_owned());
        }
        // The request may repeat one that has timed out.
        let change = &current.standby_change;
        // Only the standby itself can tell whether the announcement of a change has reached it.
        let may_be_unannounced = has_standby && current.awaits_standby();
        let is_pending = current.is_being_raised() || may_be_unannounced;
        // A program that repeats its whole declaration must be able to start after a failover or during an outage.
        let asks_for_protection = is_only_durability(paths) && (current.is_lowered() || change.next.is_empty());
        Ok(spec.is_mirrored() && (spec.standby != current.spec.standby || is_pending || asks_for_protection))
    }

    /// Makes the acks of a restored or undeleted stream wait for the standby that a region policy requires, as they would
    /// in a new stream.
    pub(super) async fn enforce_policy(
        &self,
        mut stream: Arc<StreamView>,
        context: &RequestContext,
    ) -> Result<Arc<StreamView>, ServiceError> {
        if self
            .broker
            .view()
            .cluster()
            .is_some_and(|cluster| !cluster.remotes.is_empty())
        {
            self.control.catch_up().await?;
        }
        let mut retries = 0..ENFORCE_RETRIES_MAX;
        loop {
            stream = self.broker.view().stream_by_id(stream.id).unwrap_or(stream);
            let is_held_by_operator = stream.lowered_until_us > Some(0);
            let is_exempt = stream.awaits_standby() || is_held_by_operator || stream.written_elsewhere().is_some();
            let Some(standby) = self.required_standby(&stream.spec).filter(|_| !is_exempt) else {
                return Ok(stream);
            };
            let update = pb::UpdateStream {
                spec: Some(StreamSpec {
                    durability: Durability::Mirrored.into(),
                    standby,
                    ..stream.spec.clone()
                }),
                restore_durability: true,
                standby_change: Some(pb::StandbyChange {
                    is_unverified: true,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let origin = context.origin(String::new());
            match self.control.streams().amend(&stream, update, origin).await {
                Ok(()) => return Ok(self.broker.view().stream_by_id(stream.id).unwrap_or(stream)),
                Err(error) if retries.next().is_none() => return Err(error.into()),
                // The catalog leader may have raised the level concurrently.
                Err(_) => self.control.catch_up().await?,
            }
        }
    }

    fn required_standby(&self, spec: &StreamSpec) -> Option<String> {
        let required = RequiredStandbys::of(&self.broker.view().cluster()?);
        required
            .get(namespace_or_default(&spec.namespace), &spec.name)
            .map(str::to_owned)
    }

    async fn resolve_standby(&self, spec: &mut StreamSpec, current: &str) -> Result<(), ServiceError> {
        let view = self.broker.view();
        // A program names the same standby after the stream has failed over to it.
        let is_own = view.cluster().is_some_and(|own| own.cluster_name == spec.standby);
        if spec.is_mirrored() && (spec.standby.is_empty() || is_own) {
            current.clone_into(&mut spec.standby);
        }
        let is_unchanged = !current.is_empty() && spec.standby == current;
        let why = match self.required_standby(spec) {
            _ if spec.is_mirrored() && is_unchanged => return Ok(()),
            Some(required) if spec.is_mirrored() && (spec.standby.is_empty() || spec.standby == required) => {
                spec.standby = required;
                return Ok(());
            }
            Some(required) => format!(
                "durability: the region policy of cluster {required:?} requires mirrored durability with that standby; \
                 during an outage, run `mainstem region lower-durability --standby {required}`"
            ),
            None if spec.is_mirrored() => {
                let namespace = namespace_or_default(&spec.namespace);
                spec.standby = self
                    .operations
                    .choose_standby(namespace, &spec.name, &spec.standby)
                    .await?;
                return Ok(());
            }
            None if spec.standby.is_empty() || is_unchanged => return Ok(()),
            None => "standby: it applies only to mirrored durability".to_owned(),
        };
        Err(ServiceError::new(reason::BAD_SPEC, why))
    }

    /// Lets a change of the standby continue without the old one, if that is unavailable already.
    async fn record_lost_standby(&self, stream: &StreamView) -> Result<(), ServiceError> {
        let change = &stream.standby_change;
        if (change.next.is_empty() && change.former.is_empty())
            || self.resolver.await_standby(stream, StandbyNeed::Role).await.is_ok()
        {
            return Ok(());
        }
        let current = self.broker.view().stream_by_id(stream.id);
        let Some(current) = current.filter(|current| current.standby_change == *change) else {
            return Ok(());
        };
        let change = pb::StandbyChange {
            replaces_lost: true,
            ..change.clone()
        };
        Ok(self.control.streams().set_standby_change(&current, change).await?)
    }

    /// Waits until an update has put the level or the standby that it names into force.
    pub(super) async fn await_update(
        &self,
        stream: &StreamView,
        paths: &[String],
    ) -> Result<Arc<StreamView>, ServiceError> {
        // Only a request for a standby permits its predecessor to be replaced without being asked.
        if paths.iter().any(|path| path == "standby") {
            self.record_lost_standby(stream).await?;
        }
        let next = Some(&stream.standby_change.next).filter(|next| !next.is_empty());
        self.await_raised(stream, next.unwrap_or(&stream.spec.standby)).await
    }

    /// Waits until every shard of a stream waits for the standby `wanted`, and that cluster can take over.
    pub(super) async fn await_raised(
        &self,
        stream: &StreamView,
        wanted: &str,
    ) -> Result<Arc<StreamView>, ServiceError> {
        let is_raised = |now: &StreamView| {
            let is_announced = now.spec.standby == wanted && now.standby_change.former.is_empty();
            is_announced && now.awaits_standby() && !now.is_lowered() && now.is_applied()
        };
        let now = self
            .broker
            .view()
            .stream_when(stream.id, RAISE_TIMEOUT, is_raised)
            .await;
        if let Some(now) = now.filter(|now| is_raised(now))
            && self
                .operations
                .confirm_standby(&now, StandbyNeed::Everything)
                .await
                .is_ok()
        {
            return Ok(now);
        }
        let message = format!(
            "the change is committed, but acks wait for {wanted} only once its mirror has caught up; `mainstem stream info` \
             shows the current level and standby"
        );
        Err(ServiceError::new(reason::NOT_SETTLED, message))
    }
}
