//! Purges messages on request: up to a sequence, all but the last N, or by subject.

use super::ShardMachine;
use super::store::read::Keep;
use super::store::trim::Rule;
use crate::machine::migrate::{FrozenRule, check_filter_length};
use crate::machine::outcome::{PurgeOutcome, PurgeRejection};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Sequence;
use crate::model::subject::Filter;
use crate::wire::internal::v1 as pb;

impl ShardMachine {
    /// Applies a purge. A rejected purge returns `Ok(Err(_))` and changes nothing. The work is bounded, so the outcome
    /// may contain a follow-up purge to propose.
    ///
    /// The IDs of purged messages leave the deduplication window, so the messages can be published again. A purge
    /// without a filter also removes the IDs of all older messages.
    pub fn apply_purge(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        purge: &pb::Purge,
    ) -> Result<Result<PurgeOutcome, PurgeRejection>, ViewError> {
        if let Some(denied) = self.check_purge_allowed(purge) {
            return Ok(Err(denied));
        }
        if FrozenRule::MessageDeletion.is_active(level)
            && let Some(sequence) = purge.only_sequence
        {
            return self.delete_one(view, sink, level, sequence).map(Ok);
        }
        let filter = match purge.filter.as_str() {
            "" => None,
            text => match check_filter_length(text.len(), level).and_then(|()| Filter::parse(text)) {
                Ok(filter) => (!filter.is_all()).then_some(filter),
                Err(error) => return Ok(Err(error.into())),
            },
        };
        let mut work = self.store.budget(level);
        let below = purge
            .before_sequence
            .map_or(self.store.tail(), Sequence::new)
            .min(self.store.tail());
        let below = match purge.keep {
            None => below,
            Some(keep) => match self.store.find_kept(view, filter.as_ref(), below, keep, &mut work)? {
                Keep::Below(below) => below,
                Keep::Unfinished { remaining, below } => {
                    return Ok(Ok(PurgeOutcome {
                        messages: 0,
                        next: Some(pb::Purge {
                            before_sequence: Some(below.get()),
                            keep: Some(remaining),
                            ..purge.clone()
                        }),
                    }));
                }
            },
        };
        if purge.keep.is_some_and(|keep| keep > 0) && FrozenRule::CompleteCopies.is_active(level) {
            // The kept messages take the place of the purged ones.
            self.note_replacements(self.store.tail().get());
        }
        let before = self.store.messages();
        let deletes_values =
            FrozenRule::WatchResync.is_active(level) && self.begin_purge(view, filter.as_ref(), below)?;
        let next = match filter {
            None => {
                // Nothing is purged if `keep` covers all messages.
                let purges_any = purge.keep.is_none() || below > self.store.floor();
                let trimmed = self.store.trim(view, sink, Rule::Below(below), &mut work)?;
                let gone = below.min(self.store.floor());
                if FrozenRule::CompleteCopies.is_active(level) && purges_any {
                    self.confirmation.purged_below = self.confirmation.purged_below.max(gone.get());
                }
                if FrozenRule::PurgeForgetsIds.is_active(level) && purges_any {
                    self.dedup
                        .purge_ids(sink, |ids, rewrite| ids.purge_below(gone, rewrite));
                    self.dedup.forget_ids(sink, &self.config);
                }
                trimmed.more.then_some(self.store.floor())
            }
            Some(filter) => {
                let from = purge
                    .from_sequence
                    .map_or(self.store.floor(), Sequence::new)
                    .max(self.store.floor());
                let mut gone = Vec::new();
                let next = self
                    .store
                    .delete_matching(view, sink, &filter, from..below, &mut work, &mut gone)?;
                if FrozenRule::PurgeForgetsIds.is_active(level) {
                    self.dedup.purge_ids(sink, |ids, rewrite| ids.purge(&gone, rewrite));
                }
                next
            }
        };
        if deletes_values && self.store.messages() < before {
            self.invalidate_watches(level);
        }
        self.write(sink);
        Ok(Ok(PurgeOutcome {
            messages: before - self.store.messages(),
            next: next.map(|from| pb::Purge {
                before_sequence: Some(below.get()),
                keep: None,
                from_sequence: Some(from.get()),
                ..purge.clone()
            }),
        }))
    }

    /// Returns the reason why the stream does not allow `purge`, if there is one.
    fn check_purge_allowed(&self, purge: &pb::Purge) -> Option<PurgeRejection> {
        let is_single = purge.only_sequence.is_some();
        match &self.config {
            config if config.sealed => Some(PurgeRejection::Sealed),
            config if config.deny_delete && is_single => Some(PurgeRejection::DeleteDenied),
            config if config.deny_purge && !is_single => Some(PurgeRejection::PurgeDenied),
            _ => None,
        }
    }

    /// Deletes a single message and removes its ID from the deduplication window.
    fn delete_one(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        sequence: u64,
    ) -> Result<PurgeOutcome, ViewError> {
        let before = self.store.messages();
        if sequence < self.store.tail().get() {
            let message = sequence..sequence + 1;
            self.store.delete_ranges(view, sink, vec![message])?;
        }
        if self.store.messages() < before {
            self.invalidate_watches(level);
            let gone = [Sequence::new(sequence)];
            self.dedup.purge_ids(sink, |ids, rewrite| ids.purge(&gone, rewrite));
        }
        self.write(sink);
        Ok(PurgeOutcome {
            messages: before - self.store.messages(),
            next: None,
        })
    }
}
