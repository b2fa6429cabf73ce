//! Records the publisher of each repeating schedule, whose deliveries need that user's right to publish.

use bytes::Bytes;

use crate::model::BatchView;
use crate::model::schedule::{TARGET, value_of};
use crate::wire::internal as pb;

/// Returns whether a batch with these instructions has a repeating schedule.
pub(super) fn has_repetitions(instructions: &pb::Instructions) -> bool {
    instructions.schedules.iter().any(|schedule| schedule.repeats)
}

/// Makes `user` the owner of the repeating schedules in a validated batch. Each of them gets its own timer.
pub(super) fn set_owner(instructions: &mut pb::Instructions, batch: &Bytes, user: &str) {
    let Ok(batch) = BatchView::trusted(batch.clone()) else {
        return;
    };
    let targets: Vec<String> = batch
        .records()
        .map_while(Result::ok)
        .map(|record| String::from_utf8_lossy(value_of(record.headers, TARGET).unwrap_or_default()).into_owned())
        .collect();
    for mut schedule in std::mem::take(&mut instructions.schedules) {
        if !schedule.repeats {
            instructions.schedules.push(schedule);
            continue;
        }
        let runs = std::mem::take(&mut schedule.runs);
        for position in runs
            .as_chunks::<2>()
            .0
            .iter()
            .flat_map(|&[first, count]| first..first + count)
        {
            instructions.schedules.push(pb::Schedule {
                runs: vec![position, 1],
                owner: Some(pb::ScheduleOwner {
                    user: user.to_owned(),
                    target: targets.get(position as usize).cloned().unwrap_or_default(),
                }),
                ..schedule.clone()
            });
        }
    }
}
