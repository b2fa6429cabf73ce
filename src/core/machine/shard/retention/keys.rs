//! The index with which compaction finds the predecessor of a key, whatever the subjects of its messages.
//!
//! Compaction writes one entry for the last message of each key that it has passed. The entries are postings whose names
//! start with [`KEY_INDEX_MARK`], so storage copies and reclaims them like the rest of the subject index.

use super::compaction::{Gone, Target};
use crate::machine::port::{KEY_INDEX_MARK, Location, ShardSink, ShardView, ViewError};
use crate::machine::shard::lookup::cache::MessageLocation;
use crate::machine::shard::store::MessageStore;
use crate::model::Sequence;

/// The index entries of one key.
pub(super) struct KeyIndex<'a> {
    store: &'a MessageStore,
    name: String,
    /// The subject that the key's messages normally have.
    subject: String,
}

impl<'a> KeyIndex<'a> {
    pub fn new(store: &'a MessageStore, prefix: &str, identity: &str) -> Self {
        let prefix = if identity.starts_with('.') { prefix } else { "" };
        Self {
            store,
            name: format!("{KEY_INDEX_MARK}{identity}"),
            subject: [prefix, identity].concat(),
        }
    }

    /// Selects the messages that are obsolete once a scan has passed `messages`, and updates the index.
    pub fn pass(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        target: Target,
        messages: &[MessageLocation],
        gone: &mut Gone,
    ) -> Result<(), ViewError> {
        let shard = self.store.shard();
        let Some((newest, earlier)) = messages.split_last() else {
            return Ok(());
        };
        let mut obsolete = Vec::from_iter(earlier.iter().map(|message| (message.sequence, Some(*message))));
        match target {
            Target::Predecessors => {
                self.store
                    .walk_before(view, &self.name, messages[0].sequence, |message| {
                        obsolete.insert(0, (message.sequence, message.located));
                        sink.drop_posting(shard, &self.name, message.posting);
                        false
                    })?;
                let location = Location {
                    batch_offset: 0,
                    batch_messages: newest.stored,
                    size: newest.size,
                };
                let offset = newest.sequence.since(newest.batch) as u32;
                sink.put_located_posting(shard, &self.name, newest.batch, &[offset], location);
            }
            Target::Markers => {
                obsolete.push((newest.sequence, Some(*newest)));
                sink.drop_posting(shard, &self.name, newest.batch);
            }
        }
        let sequences = Vec::from_iter(obsolete.iter().map(|(sequence, _)| *sequence));
        self.drop_subject_postings(view, sink, &sequences)?;
        for (sequence, location) in obsolete {
            gone.push(sequence, location);
        }
        Ok(())
    }

    /// Drops the entries of the key's subject that list nothing but the `obsolete` messages and deleted ones. Messages
    /// with other keys can have the same subject.
    fn drop_subject_postings(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        obsolete: &[Sequence],
    ) -> Result<(), ViewError> {
        let Some(last) = obsolete.last() else { return Ok(()) };
        let mut unused = Vec::new();
        self.store.walk_before(view, &self.subject, last.plus(1), |message| {
            let is_obsolete = obsolete.binary_search(&message.sequence).is_ok();
            if is_obsolete && message.is_last {
                unused.push(message.posting);
            } else if !is_obsolete {
                unused.pop_if(|posting| *posting == message.posting);
            }
            is_obsolete
        })?;
        for posting in unused {
            sink.drop_posting(self.store.shard(), &self.subject, posting);
        }
        Ok(())
    }
}
