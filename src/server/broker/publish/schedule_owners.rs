//! Records the publisher of each repeating schedule, whose deliveries need that user's right to publish.
//!
//! The shard keeps the owner in the schedule's timer. Timers are not copied, so the message also has it in a header.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::error::PublishError;
use crate::machine::shard::positions;
use crate::model::access::former_owner;
use crate::model::batch::{BatchBuilder, BatchView, Codec, RecordView};
use crate::model::schedule::{OWNER, TARGET, value_of};
use crate::wire::internal as pb;

/// Returns whether a batch with these instructions has a repeating schedule.
pub fn has_repetitions(instructions: &pb::Instructions) -> bool {
    instructions.schedules.iter().any(|schedule| schedule.repeats)
}

fn header(record: &RecordView<'_>, name: &str) -> Option<String> {
    value_of(record.headers, name).map(|value| String::from_utf8_lossy(value).into_owned())
}

/// Returns the owner that the header of a stored schedule names.
pub(super) fn stored_owner(record: &RecordView<'_>) -> Option<String> {
    header(record, OWNER)
}

/// Sets the owner of each repeating schedule in a valid batch.
pub fn set_owners(
    instructions: &mut pb::Instructions,
    batch: &Bytes,
    owner_of: impl Fn(&RecordView<'_>) -> Option<String>,
) {
    let Ok(batch) = BatchView::trusted(batch.clone()) else {
        return;
    };
    let records = Vec::from_iter(batch.records().map_while(Result::ok));
    let owner = |position: u32| {
        let record = records.get(position as usize)?;
        Some(pb::ScheduleOwner {
            user: owner_of(record)?,
            target: header(record, TARGET)?,
        })
    };
    for mut schedule in std::mem::take(&mut instructions.schedules) {
        if !schedule.repeats {
            instructions.schedules.push(schedule);
            continue;
        }
        let runs = std::mem::take(&mut schedule.runs);
        instructions
            .schedules
            .extend(positions(&runs, batch.len()).map(|position| pb::Schedule {
                runs: vec![position, 1],
                owner: owner(position),
                ..schedule.clone()
            }));
    }
}

/// Applies [`former_owner`] to the schedules of a valid batch that `cluster` restores from another cluster.
pub fn separate_owners(batch: &mut pb::MirroredBatch, cluster: &str) {
    let Some(instructions) = &mut batch.instructions else {
        return;
    };
    let mut is_changed = false;
    for schedule in &mut instructions.schedules {
        if let Some(owner) = &mut schedule.owner
            && let Some(former) = former_owner(&owner.user, cluster)
        {
            owner.user = former;
            is_changed = true;
        }
    }
    let owner_of = |record: &RecordView<'_>| former_owner(&stored_owner(record)?, cluster);
    // Mirrors and later backups take the owner from the header. A batch at the size limit is restored with its old headers.
    if is_changed && let Ok(changed) = replace_owner_headers(&batch.batch, instructions, owner_of) {
        batch.batch = changed;
    }
}

/// Returns a valid batch in which the header of each repeating schedule names `owner`.
pub fn with_owner_header(batch: &Bytes, instructions: &pb::Instructions, owner: &str) -> Result<Bytes, PublishError> {
    replace_owner_headers(batch, instructions, |_| Some(owner.to_owned()))
}

/// Like [`with_owner_header`], but a schedule for which `owner_of` returns `None` keeps its header.
fn replace_owner_headers(
    batch: &Bytes,
    instructions: &pb::Instructions,
    owner_of: impl Fn(&RecordView<'_>) -> Option<String>,
) -> Result<Bytes, PublishError> {
    let bad = |error: &dyn std::fmt::Display| PublishError::BadBatch(error.to_string());
    let view = BatchView::trusted(batch.clone()).map_err(|error| bad(&error))?;
    let repeating = instructions.schedules.iter().filter(|schedule| schedule.repeats);
    let repeating = BTreeSet::from_iter(repeating.flat_map(|schedule| positions(&schedule.runs, view.len())));
    let mut builder = BatchBuilder::new();
    for record in view.records() {
        let record = record.map_err(|error| bad(&error))?;
        let owner = if repeating.contains(&record.position) {
            owner_of(&record)
        } else {
            None
        };
        let mut headers = Vec::from_iter(record.headers);
        if let Some(owner) = &owner {
            headers.retain(|(name, _)| !name.eq_ignore_ascii_case(OWNER));
            headers.push((OWNER, owner.as_bytes()));
        }
        builder
            .push(&record.with_headers(&headers))
            .map_err(|error| bad(&error))?;
    }
    Ok(builder.build(Codec::None).unwrap_or_default())
}
