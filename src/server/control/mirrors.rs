//! Catalog operations for mirrors and region failover. The `failover` module computes the state transitions, and this
//! module commits them.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::streams::{StreamAdmin, stream_of};
use super::view::StreamView;
use super::{AdminError, Origin, unexpected_response};
use crate::base::boxed;
use crate::machine::{MetaOutcome, MetaRejection};
use crate::model::StreamId;
use crate::wire::internal as pb;
use crate::wire::options::{self, Mirroring, STREAM};
use crate::wire::{holds, v1};
use pb::meta_command::Op;

/// Maximum number of attempts to change a stream's failover state when its catalog record changes concurrently.
const MAX_ATTEMPTS: usize = 8;

/// Returns the sources of a remote stream, with their cluster names rewritten to be relative to this cluster. `other`
/// is the name of the remote cluster, and `own` is the name of this cluster.
///
/// This cluster reads the sources only after it becomes the stream's writer. Until then, the sources' messages arrive
/// through the mirror.
pub fn localize_sources(theirs: &v1::StreamSpec, clusters: (&str, &str)) -> Vec<v1::StreamSource> {
    let named = theirs.sources.iter().map(|source| localize_source(source, clusters));
    // Drop a source that would refer to the stream itself. This happens when two streams are each other's source.
    let is_other = |source: &v1::StreamSource| !source.cluster.is_empty() || source.stream != theirs.name;
    named.filter(is_other).collect()
}

pub(crate) fn localize_source(source: &v1::StreamSource, (other, own): (&str, &str)) -> v1::StreamSource {
    let cluster = match source.cluster.as_str() {
        "" => other,
        cluster if cluster == own => "",
        cluster => cluster,
    };
    v1::StreamSource {
        cluster: cluster.to_owned(),
        ..source.clone()
    }
}

/// Removes the state of a newer cluster that a catalog replica of this cluster could drop. The replicas would then differ.
fn storable(mut copy: pb::StreamCopy, level: u32) -> pb::StreamCopy {
    if let Some(epoch) = &mut copy.epoch
        && !Feature::PromotionGap.is_active(level)
    {
        epoch.gap_count = 0;
    }
    copy
}

impl StreamAdmin {
    /// Creates a mirror of another cluster's stream `original` and waits until its shards exist. `spec` must be normalised. The
    /// returned `bool` is true if the mirror already existed.
    #[boxed]
    pub async fn create_mirror(
        &self,
        mut spec: v1::StreamSpec,
        original: &v1::Stream,
        mut copy: pb::StreamCopy,
        origin: Origin,
    ) -> Result<(Arc<StreamView>, bool), AdminError> {
        let inherited = self.inherit_options(&mut spec, None);
        copy.first_origin = copy.cluster.clone();
        let (namespace, name) = (spec.namespace.clone(), spec.name.clone());
        // The mirror of a queue may be promoted before any source has been declared to it.
        let mut expected = [&original.copied_by[..], &original.awaited_copies].concat();
        if !Feature::SourceRetention.is_active(self.local.view.feature_level()) {
            expected.clear();
        }
        let create = pb::CreateStream {
            stream_id: original.stream_id.clone(),
            holds: holds::awaiting(&[], expected),
            spec: Some(spec),
            copy: Some(storable(copy, self.local.view.feature_level())),
            inherited,
            ..pb::CreateStream::default()
        };
        let outcome = self.catalog.propose_as(origin, Op::CreateStream(create)).await?;
        let existed = matches!(outcome, MetaOutcome::StreamExisted(_));
        let is_created = |stream: &StreamView| stream.state != v1::StreamState::Creating;
        Ok((
            self.wait_for_outcome(&namespace, &name, outcome, is_created).await?,
            existed,
        ))
    }

    /// Passes the stream's latest failover state (this cluster's role and the writer epoch) to `decide` and commits the
    /// new state, retrying if the stream changed concurrently. Returns `Ok(Ok(None))` if `decide` makes no change.
    pub async fn change_copy<E>(
        &self,
        stream: StreamId,
        decide: impl Fn(&pb::StreamCopy) -> Result<Option<pb::StreamCopy>, E>,
    ) -> Result<Result<Option<Arc<StreamView>>, E>, AdminError> {
        self.change_copy_as(None, stream, decide).await
    }

    /// Like [`change_copy`](Self::change_copy), and names the caller in the audit log.
    pub async fn change_copy_as<E>(
        &self,
        actor: Option<pb::Actor>,
        stream: StreamId,
        decide: impl Fn(&pb::StreamCopy) -> Result<Option<pb::StreamCopy>, E>,
    ) -> Result<Result<Option<Arc<StreamView>>, E>, AdminError> {
        let origin = Origin::step_of(actor);
        for _ in 0..MAX_ATTEMPTS {
            self.catalog.barrier().await?;
            let Some(now) = self.local.view.stream_by_id(stream) else {
                return Err(AdminError::NotReady("the stream no longer exists".into()));
            };
            let copy = match decide(&now.copy.clone().unwrap_or_default()) {
                Ok(Some(copy)) => copy,
                Ok(None) => return Ok(Ok(None)),
                Err(refused) => return Ok(Err(refused)),
            };
            if let Some(changed) = self.replace_copy(origin.clone(), &now, copy).await? {
                return Ok(Ok(Some(changed)));
            }
        }
        Err(AdminError::NotReady(
            "the stream is being modified concurrently; try again".into(),
        ))
    }

    /// Commits a new failover state without a read barrier. Returns `None` if `stream` is no longer the latest revision.
    pub async fn replace_copy(
        &self,
        origin: Origin,
        stream: &StreamView,
        copy: pb::StreamCopy,
    ) -> Result<Option<Arc<StreamView>>, AdminError> {
        let set = pb::SetCopy {
            stream_id: stream.id.to_string(),
            base_revision: stream.revision.get(),
            copy: Some(storable(copy, self.local.view.feature_level())),
        };
        let outcome = self.catalog.propose_as(origin, Op::SetCopy(set)).await?;
        if matches!(outcome, MetaOutcome::Rejected(MetaRejection::RevisionMismatch { .. })) {
            return Ok(None);
        }
        let (namespace, name) = stream.key();
        self.wait_for_outcome(&namespace, &name, outcome, |_| true)
            .await
            .map(Some)
    }

    /// Sets a stream's data aside under a new name (quarantines it), and creates an empty mirror with the stream's
    /// original name and id.
    pub async fn quarantine_stream(
        &self,
        stream: &StreamView,
        aside_name: String,
        (copy, shards): (pb::StreamCopy, u32),
        actor: Option<pb::Actor>,
    ) -> Result<Arc<StreamView>, AdminError> {
        let set = pb::SetAside {
            shards: if shards < stream.spec.shards { shards } else { 0 },
            stream_id: stream.id.to_string(),
            base_revision: stream.revision.get(),
            aside_id: uuid::Uuid::now_v7().simple().to_string(),
            aside_name,
            copy: Some(storable(copy, self.local.view.feature_level())),
            ..pb::SetAside::default()
        };
        let outcome = self
            .catalog
            .propose_as(Origin::step_of(actor), Op::SetAside(set))
            .await?;
        let (namespace, name) = stream.key();
        let is_created = |stream: &StreamView| stream.state != v1::StreamState::Creating;
        self.wait_for_outcome(&namespace, &name, outcome, is_created).await
    }

    /// Updates a mirror to match the stream's settings in the writer cluster, except for the local ones.
    pub async fn sync_mirror_spec(
        &self,
        stream: &StreamView,
        theirs: &v1::StreamSpec,
        their_level: u32,
        settings_revision: Option<u64>,
        clusters: (&str, &str),
    ) -> Result<(), AdminError> {
        if let Some(what) = stream.unconfirmed_mirror() {
            return Err(AdminError::Refused(MetaRejection::InFlight { what }));
        }
        let mut spec = theirs
            .clone()
            .with_options_of(&stream.spec, |option| option.mirroring == Some(Mirroring::Local));
        spec.sources = localize_sources(theirs, clusters);
        // A forced promotion can lose shards that this mirror has received. They remain until a rejoin, and must not hold up the
        // other settings. A planned promotion names no revision, and needs the exact settings.
        if settings_revision.is_some() && stream.spec.shards > spec.shards {
            (spec.shards, spec.hashed_shards) = (stream.spec.shards, stream.spec.hashed_shards);
        }
        let own = (&stream.spec, self.local.view.feature_level());
        options::merge_from_cluster(STREAM, (&mut spec, their_level), own);
        let inherited = self.inherit_options(&mut spec, Some(stream));
        let has_revision = settings_revision.is_none_or(|theirs| theirs == stream.settings_revision);
        if spec == stream.spec && inherited.is_none() && has_revision {
            return Ok(());
        }
        let update = pb::UpdateStream {
            namespace: spec.namespace.clone(),
            name: spec.name.clone(),
            spec: Some(spec),
            inherited,
            settings_revision,
            base_revision: stream.revision.get(),
            stream_id: stream.id.to_string(),
            ..pb::UpdateStream::default()
        };
        match stream_of(
            self.catalog
                .propose_meta(String::new(), Op::UpdateStream(update))
                .await?,
        ) {
            Ok(_) => Ok(()),
            Err(Some(refusal)) => Err(AdminError::Refused(refusal)),
            Err(None) => Err(unexpected_response()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_count_of_another_cluster_is_stored_only_from_level_7() {
        let copy = |gap_count| pb::StreamCopy {
            epoch: Some(pb::WriterEpoch {
                gap_count,
                ..pb::WriterEpoch::default()
            }),
            ..pb::StreamCopy::default()
        };
        assert_eq!(storable(copy(2), 6), copy(0));
        assert_eq!(storable(copy(2), 7), copy(2));
    }
}
