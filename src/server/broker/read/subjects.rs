//! Lists the subjects of a shard with their message counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::lookup::Lookups;
use super::reader::{damaged, storage};
use crate::base::boxed;
use crate::error::ReadError;
use crate::machine::shard::{last_of_subject_now, messages_of_subject};
use crate::model::Sequence;
use crate::model::subject::FilterSet;
use crate::raft::ShardHandle;
use crate::wire::{internal as pb, v1};
use crate::{ShardAccess, ShardSource};

/// Time limit for building one page. It is needed because there may be millions of subjects to skip or messages to
/// count.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// One page of a shard's subjects, in ascending order.
#[derive(Debug, Default)]
pub struct SubjectPage {
    pub subjects: Vec<v1::SubjectMessages>,
    /// The last subject that was examined, or `None` if this is the last page.
    pub upto: Option<String>,
}

impl Lookups {
    /// Returns up to `max` subjects that sort after `after` and match any of the filters.
    #[boxed]
    pub async fn subjects(
        &self,
        access: &ShardAccess,
        filters: &[String],
        after: &str,
        max: u32,
    ) -> Result<SubjectPage, ReadError> {
        let request = pb::RelaySubjects {
            filters: filters.to_vec(),
            after: after.to_owned(),
            max,
        };
        let mut page = match &access.source {
            ShardSource::Local { shared, .. } => self.subjects_local(shared, request).await?,
            ShardSource::Remote(remote) => {
                let found = remote.find(pb::relay_lookup::What::Subjects(request)).await?;
                SubjectPage {
                    subjects: found.subjects,
                    upto: found.subjects_upto,
                }
            }
        };
        for subject in &mut page.subjects {
            subject.shard = access.place.index;
        }
        Ok(page)
    }

    /// Like [`subjects`](Self::subjects), but reads the local replica.
    pub(crate) async fn subjects_local(
        &self,
        shared: &Arc<ShardHandle>,
        request: pb::RelaySubjects,
    ) -> Result<SubjectPage, ReadError> {
        let filters = if request.filters.is_empty() {
            None
        } else {
            FilterSet::parse(&request.filters).ok()
        };
        let (state, shard, at) = (self.groups.state().clone(), shared.shard, shared.positions());
        let until = Instant::now() + PAGE_TIMEOUT;
        let count = move || {
            let found = state.subjects(shard, filters.as_ref(), &request.after, (request.max as usize, until));
            let (names, mut upto) = found.map_err(storage)?;
            // If nothing was deleted, skip the lookups of deletion lists.
            let is_dense = at.messages == at.tail.since(at.floor);
            let deleted = (!is_dense).then(BTreeMap::new);
            let mut subjects = Vec::with_capacity(names.len());
            for name in names {
                let mut subject = v1::SubjectMessages::default();
                let counted = messages_of_subject(&state, (shard, at.floor), &name, deleted.as_ref(), |sequence| {
                    subject.first = sequence.get();
                    subject.last = subject.last.max(sequence.get());
                    subject.messages += 1;
                    true
                });
                counted.map_err(damaged)?;
                if subject.messages == 0 {
                    // The message that was examined may have been replaced by a newer one.
                    let last = last_of_subject_now(&state, (shard, at.floor), &name).map_err(damaged)?;
                    subject.last = last.map_or(0, Sequence::get);
                    (subject.first, subject.messages) = (subject.last, u64::from(last.is_some()));
                }
                // Omit subjects whose messages have all been deleted.
                if subject.messages > 0 {
                    subject.subject.clone_from(&name);
                    subjects.push(subject);
                }
                if Instant::now() >= until {
                    upto = Some(name);
                    break;
                }
            }
            Ok::<_, ReadError>(SubjectPage { subjects, upto })
        };
        let page = self.groups.read_disk(shared.group(), count).await??;
        self.ensure_still_local(shared)?;
        Ok(page)
    }
}
