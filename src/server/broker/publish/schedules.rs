//! Parses and validates the headers of scheduled messages.

use super::validate::check_subject;
use crate::base::clock::Clock;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::machine::Timing;
use crate::model::batch::RecordView;
use crate::model::instruction::span_text;
use crate::model::rollup::ROLLUP;
use crate::model::schedule::{SCHEDULE, TARGET, When, value_of};
use crate::model::subject::validate_subject;

/// Minimum interval of a recurring schedule. Shorter intervals are not supported, because deadlines are checked only a
/// few times per second.
const REPEAT_INTERVAL_MIN_US: u64 = 1_000_000;

fn bad(why: String) -> PublishError {
    PublishError::BadMessage(why)
}

/// Returns the subject on which a scheduled message is delivered, if it differs from its stored subject `own`.
fn target_of<'a>(record: &RecordView<'a>, own: &str) -> Result<Option<&'a str>, PublishError> {
    let Some(value) = value_of(record.headers, TARGET) else {
        return Ok(None);
    };
    let target = std::str::from_utf8(value).map_err(|error| bad(format!("the header {TARGET}: {error}")))?;
    validate_subject(target).map_err(|error| bad(format!("the header {TARGET}: {error}")))?;
    Ok((target != own).then_some(target))
}

/// Checks that an unscheduled message has no target header.
pub(crate) fn check_no_target(record: &RecordView<'_>) -> Result<(), PublishError> {
    match value_of(record.headers, TARGET) {
        Some(_) => Err(bad(format!("the header {TARGET} requires the header {SCHEDULE}"))),
        None => Ok(()),
    }
}

/// Parses the schedule of a message. `own` is the subject under which the message is stored.
pub(crate) fn parse_schedule(
    stream: &StreamView,
    record: &RecordView<'_>,
    own: &str,
) -> Result<Option<Timing>, PublishError> {
    let Some(value) = value_of(record.headers, SCHEDULE) else {
        return Ok(None);
    };
    let text = std::str::from_utf8(value).unwrap_or_default();
    let when = When::parse(text).ok_or_else(|| {
        bad(format!(
            "the header {SCHEDULE} is {text:?}; write `at 2026-12-24T18:00:00Z`, `in 10m`, `every 5m` or \
             `every 24h from 2026-12-24T09:00:00Z`"
        ))
    })?;
    let target = target_of(record, own)?;
    // With key partitioning, a subject spans several shards, so no shard can find and replace the subject's last
    // message.
    let can_replace = stream.keeps_subject_together();
    let (at_us, after_us) = match when {
        When::At(us) => (Some(us), 0),
        When::In(us) => (None, us),
        When::Every(us) | When::EveryFrom { interval_us: us, .. } if us < REPEAT_INTERVAL_MIN_US => {
            return Err(bad(format!(
                "the header {SCHEDULE} is {text:?}; the shortest interval is `every 1s`"
            )));
        }
        When::Every(_) | When::EveryFrom { .. } if target.is_none() => {
            return Err(bad(format!(
                "a recurring message must be delivered on a different subject; set the header {TARGET}"
            )));
        }
        When::Every(_) | When::EveryFrom { .. } if !can_replace => {
            return Err(bad(format!(
                "stream {:?} is partitioned by key, so the recurring schedule `{text}` could not be replaced by a \
                 later message on its subject; use `at` or `in`",
                stream.spec.name
            )));
        }
        When::Every(us) => (None, us),
        When::EveryFrom { interval_us, start_us } => (Some(start_us), interval_us),
    };
    Ok(Some(Timing {
        at_us,
        after_us,
        repeats: matches!(when, When::Every(_) | When::EveryFrom { .. }),
        replaces: target.is_some() && can_replace,
        ttl_us: 0,
    }))
}

/// Checks that a scheduled message can be delivered. Its target subject must be in the same shard, and the message must
/// be due before the stream's age limit removes it.
pub(crate) fn check_schedule(
    stream: &StreamView,
    record: &RecordView<'_>,
    own: &str,
    wait: &Timing,
    clock: &Clock,
) -> Result<(), PublishError> {
    if value_of(record.headers, ROLLUP).is_some() {
        return Err(bad(format!(
            "a scheduled message cannot be a rollup: it has both the {SCHEDULE} and {ROLLUP} headers"
        )));
    }
    let age = stream.spec.limits.unwrap_or_default().max_age_us;
    let until_then = |age: &u64| match wait.at_us {
        Some(at) => at.saturating_sub(clock.now_us()).max(wait.after_us) >= *age,
        None => wait.after_us >= *age,
    };
    if let Some(age) = age.filter(until_then) {
        return Err(bad(format!(
            "stream {:?} removes messages after {}, so this message would expire before it is delivered",
            stream.spec.name,
            span_text(age)
        )));
    }
    let Some(target) = target_of(record, own)? else {
        return Ok(());
    };
    check_subject(stream, target)?;
    let shard = |subject: &str| {
        let slot = stream.partitioning.slot(subject, record.key);
        slot.map(|slot| stream.map.shard(slot))
            .map_err(|error| bad(error.to_string()))
    };
    let (here, there) = (shard(own)?, shard(target)?);
    if here == there {
        Ok(())
    } else {
        Err(bad(format!(
            "subject {own:?} is in shard {here} and {target:?} is in shard {there}, but a scheduled message must be \
             delivered in the shard that stores it; omit {TARGET}, use a stream with one shard, or partition by a \
             token or key that both subjects share"
        )))
    }
}
