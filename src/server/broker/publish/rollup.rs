//! Parses the rollup header, with which a message replaces earlier messages.

use super::instructions::push_run;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::model::batch::RecordView;
use crate::model::rollup::{ROLLUP, Rollup};
use crate::model::schedule::value_of;
use crate::wire::internal as pb;

/// The positions of the rollup messages in a batch, as `(first position, count)` pairs.
#[derive(Default)]
pub(crate) struct Rollups {
    subject: Vec<u32>,
    all: Vec<u32>,
}

impl Rollups {
    /// Parses the rollup header of the next record. Fails if the stream does not allow it.
    pub fn add(&mut self, stream: &StreamView, record: &RecordView<'_>) -> Result<(), PublishError> {
        let Some(value) = value_of(record.headers, ROLLUP) else {
            return Ok(());
        };
        let name = &stream.spec.name;
        if !stream.spec.allow_rollup {
            return Err(PublishError::NotAllowed {
                header: ROLLUP,
                stream: name.clone(),
                setting: "--allow-rollup",
            });
        }
        let text = String::from_utf8_lossy(value);
        let shards = stream.shards.len();
        match Rollup::parse(&text) {
            Some(Rollup::Subject) => push_run(&mut self.subject, record.position),
            Some(Rollup::All) if shards == 1 => push_run(&mut self.all, record.position),
            Some(Rollup::All) => {
                return Err(PublishError::BadMessage(format!(
                    "the header {ROLLUP} is \"all\", but stream {name:?} has {shards} shards, and a rollup only \
                     replaces messages in its own shard; use \"subject\", or a stream with one shard"
                )));
            }
            None => {
                return Err(PublishError::BadMessage(format!(
                    "the header {ROLLUP} is {text:?}; expected \"subject\" (replace earlier messages of the same \
                     subject) or \"all\""
                )));
            }
        }
        Ok(())
    }

    /// Adds the collected rollups to the instructions that are stored in the log with the batch.
    pub fn fill(self, instructions: &mut pb::Instructions) {
        instructions.replace_subject = self.subject;
        instructions.replace_all = self.all;
    }
}
