//! Changes what this cluster's copies of streams are. The decisions are in `takeover.rs`; here they are committed to the
//! catalog.

use std::sync::Arc;

use super::view::StreamView;
use super::{AdminError, Control, odd_answer, stream_of};
use crate::machine::{MetaOutcome, MetaRefusal};
use crate::model::StreamId;
use crate::wire::internal as pb;
use crate::wire::v1;
use pb::meta_command::Op;

/// How often a decision is made again because the stream's record had changed.
const ATTEMPTS: usize = 8;

/// The sources of another cluster's stream as this cluster names them: `clusters` are the other one and this one. They are gathered
/// once this cluster writes the stream; until then their messages come with it.
pub fn sources_here(theirs: &v1::StreamSpec, (other, own): (&str, &str)) -> Vec<v1::StreamSource> {
    let named = theirs.sources.iter().map(|source| {
        let cluster = match source.cluster.as_str() {
            "" => other,
            cluster if cluster == own => "",
            cluster => cluster,
        };
        v1::StreamSource {
            cluster: cluster.to_owned(),
            ..source.clone()
        }
    });
    // The stream itself: two streams that have each other as a source.
    let is_other = |source: &v1::StreamSource| !source.cluster.is_empty() || source.stream != theirs.name;
    named.filter(is_other).collect()
}

impl Control {
    /// Creates a mirror of another cluster's stream, and waits until its shards exist. `spec` is normalised. True: it
    /// existed already.
    pub async fn create_mirror(
        &self,
        spec: v1::StreamSpec,
        stream_id: String,
        copy: pb::StreamCopy,
        request_id: String,
    ) -> Result<(Arc<StreamView>, bool), AdminError> {
        if self.view.feature_level() < 2 {
            let what = "mirrors need every node to run this version: `mainstem cluster info` names those that do not";
            return Err(AdminError::NotReady(what.into()));
        }
        let (namespace, name) = (spec.namespace.clone(), spec.name.clone());
        let create = pb::CreateStream {
            stream_id,
            spec: Some(spec),
            copy: Some(copy),
            ..pb::CreateStream::default()
        };
        let outcome = self.propose_meta(request_id, Op::CreateStream(create)).await?;
        let existed = matches!(outcome, MetaOutcome::StreamExisted(_));
        let is_created = |stream: &StreamView| stream.state != v1::StreamState::Creating;
        Ok((self.changed(&namespace, &name, outcome, is_created).await?, existed))
    }

    /// Changes a copy by a decision from its newest record. `Ok(None)`: the decision is that nothing changes.
    pub async fn change_copy<E>(
        &self,
        stream: StreamId,
        decide: impl Fn(&pb::StreamCopy) -> Result<Option<pb::StreamCopy>, E>,
    ) -> Result<Result<Option<Arc<StreamView>>, E>, AdminError> {
        for _ in 0..ATTEMPTS {
            self.barrier().await?;
            let Some(now) = self.view.stream_by_id(stream) else {
                return Err(AdminError::NotReady("the stream is not there any more".into()));
            };
            let copy = match decide(&now.copy.clone().unwrap_or_default()) {
                Ok(Some(copy)) => copy,
                Ok(None) => return Ok(Ok(None)),
                Err(refused) => return Ok(Err(refused)),
            };
            let set = pb::SetCopy {
                stream_id: stream.to_string(),
                base_revision: now.revision.get(),
                copy: Some(copy),
            };
            let outcome = self.propose_meta(String::new(), Op::SetCopy(set)).await?;
            if matches!(outcome, MetaOutcome::Refused(MetaRefusal::RevisionMismatch { .. })) {
                continue;
            }
            let (namespace, name) = now.key();
            return self
                .changed(&namespace, &name, outcome, |_| true)
                .await
                .map(|stream| Ok(Some(stream)));
        }
        Err(AdminError::NotReady(
            "the stream's record changes all the time; try again".into(),
        ))
    }

    /// Keeps a stream under another name, and creates a mirror with its id in its place.
    pub async fn set_aside(
        &self,
        stream: &StreamView,
        aside_name: String,
        copy: pb::StreamCopy,
    ) -> Result<Arc<StreamView>, AdminError> {
        let set = pb::SetAside {
            stream_id: stream.id.to_string(),
            base_revision: stream.revision.get(),
            aside_id: uuid::Uuid::now_v7().simple().to_string(),
            aside_name,
            copy: Some(copy),
            ..pb::SetAside::default()
        };
        let outcome = self.propose_meta(String::new(), Op::SetAside(set)).await?;
        let (namespace, name) = stream.key();
        let is_created = |stream: &StreamView| stream.state != v1::StreamState::Creating;
        self.changed(&namespace, &name, outcome, is_created).await
    }

    /// Gives a mirror the settings that the stream has in the cluster that writes it. How many replicas there are and where
    /// is this cluster's own affair.
    pub async fn follow_spec(
        &self,
        stream: &StreamView,
        theirs: &v1::StreamSpec,
        clusters: (&str, &str),
    ) -> Result<(), AdminError> {
        if let Some(what) = stream.unconfirmed_mirror() {
            return Err(AdminError::Refused(MetaRefusal::InFlight { what }));
        }
        let spec = v1::StreamSpec {
            replicas: stream.spec.replicas,
            placement: stream.spec.placement.clone(),
            dedicated: stream.spec.dedicated,
            sources: sources_here(theirs, clusters),
            ..theirs.clone()
        };
        if spec == stream.spec {
            return Ok(());
        }
        let update = pb::UpdateStream {
            namespace: spec.namespace.clone(),
            name: spec.name.clone(),
            spec: Some(spec),
            base_revision: stream.revision.get(),
            stream_id: stream.id.to_string(),
            ..pb::UpdateStream::default()
        };
        match stream_of(self.propose_meta(String::new(), Op::UpdateStream(update)).await?) {
            Ok(_) => Ok(()),
            Err(Some(refusal)) => Err(AdminError::Refused(refusal)),
            Err(None) => Err(odd_answer()),
        }
    }
}
