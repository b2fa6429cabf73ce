//! Moves subjects between an unfinished successor and its predecessor.

use mainstem_protocol::wire::topics::{is_retired, key_prefix_after, retired_subject};

use super::streams::StreamAdmin;
use super::view::StreamView;
use super::{AdminError, Origin};
use crate::base::boxed;
use crate::wire::{holds, internal as pb, v1};

/// The stream that has the subjects after an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubjectOwner {
    Successor,
    Predecessor,
}

fn with_subjects(stream: &StreamView, subjects: Vec<String>) -> v1::StreamSpec {
    let mut spec = v1::StreamSpec {
        subjects,
        ..stream.spec.clone()
    };
    spec.key_prefix = key_prefix_after(&stream.spec, &spec);
    spec
}

impl StreamAdmin {
    /// Gives the subjects to `owner` in one change, unless it has them. The successor also inherits the predecessor's
    /// declaration and holds. Returns when the predecessor's shards have applied the change.
    #[boxed]
    pub async fn exchange_subjects(
        &self,
        successor: &StreamView,
        predecessor: &StreamView,
        owner: SubjectOwner,
        origin: Origin,
    ) -> Result<(), AdminError> {
        if predecessor.rescued_revision != 0 {
            let name = &predecessor.spec.name;
            let why = format!(
                "a rescue may have rolled back its settings: first confirm them with `mainstem stream edit {name}`"
            );
            return Err(AdminError::Invalid(why));
        }
        let (from, to) = match owner {
            SubjectOwner::Successor => (predecessor, successor),
            SubjectOwner::Predecessor => (successor, predecessor),
        };
        match (is_retired(&from.spec), is_retired(&to.spec)) {
            (true, false) => return self.require_applied(predecessor.id).await,
            (false, true) => {}
            (true, true) | (false, false) => {
                let why = "subjects: exactly one of the successor and its predecessor must have the subjects";
                return Err(AdminError::Invalid(why.into()));
            }
        }
        let mut specs = [
            with_subjects(to, from.spec.subjects.clone()),
            with_subjects(from, vec![retired_subject(&from.spec.name)]),
        ];
        if owner == SubjectOwner::Predecessor {
            specs.reverse();
        }
        let [of_successor, of_predecessor] = specs;
        let holds = holds::awaiting(&successor.holds, holds::expected(&predecessor.holds));
        let update = pb::UpdateStream {
            spec: Some(of_successor),
            declaration: predecessor.declaration.clone(),
            holds: Some(pb::SourceHolds { holds }),
            predecessor: Some(pb::PredecessorUpdate {
                stream_id: predecessor.id.to_string(),
                base_revision: predecessor.revision.get(),
                subjects: of_predecessor.subjects,
                key_prefix: of_predecessor.key_prefix,
            }),
            ..pb::UpdateStream::default()
        };
        self.amend(successor, update, origin).await?;
        self.require_applied(predecessor.id).await
    }
}
