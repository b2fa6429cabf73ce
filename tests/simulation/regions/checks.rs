//! The invariants that are checked against the stored data, once the faults have stopped.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mainstem_core::wire::v1;
use v1::MirrorRole;

use super::api::{Api, CallError, Region};
use super::clients::is_poison;
use super::history::{Contents, History, Token, identify};
use super::operator::{self, BUCKET, CONSUMED, CONSUMER, JOBS, ORDERS, STREAMS};
use super::{lifecycle, new_consumers, rescue, retention};
use crate::invariants::{Verdict, Violation, violation};

pub const CONVERGENCE: &str = "the regions converge";
pub const INDEPENDENCE: &str = "regions are independent";
pub const EQUAL_COPIES: &str = "a mirror equals its origin";
pub const DURABILITY: &str = "an acknowledged message is not lost";
pub const AT_MOST_ONCE: &str = "a message is stored at most once";
pub const HONEST_ERRORS: &str = "a rejected message is not stored";
pub const DENSE: &str = "sequences are dense";
pub const NO_SKIP: &str = "every message is delivered";
pub const DEAD_LETTERS: &str = "dead letters are kept";
pub const FOLLOWING: &str = "a consumer follows its mirror";

/// The least number of sequences that a forced promotion leaves unused.
const PROMOTION_GAP_MIN: u64 = 100_000;
/// Time within which the regions must converge.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(45);

impl From<CallError> for Violation {
    fn from(error: CallError) -> Self {
        violation(CONVERGENCE, error.to_string())
    }
}

/// Checks that each region can create a stream and publish to it. The caller has cut the link.
pub async fn regions_are_independent(api: Api) -> Verdict {
    for region in Region::BOTH {
        let name = format!("local-{region}");
        operator::retry(&api, INDEPENDENCE, || operator::declare(&api, region, &name)).await?;
        operator::retry(&api, INDEPENDENCE, || operator::probe(&api, region, &name)).await?;
    }
    Ok(())
}

/// Exports the quarantined shards, and checks all streams.
pub async fn converge(api: Api) -> Verdict {
    eventually(|| rescue::export_quarantined(&api)).await?;
    check_streams(&api).await
}

/// Waits until every stream passes its checks.
pub async fn check_streams(api: &Api) -> Verdict {
    for stream in STREAMS {
        eventually(|| check_stream(api, stream)).await?;
    }
    eventually(|| lifecycle::check(api)).await
}

/// Repeats a check until it passes. Returns the last violation if it does not pass in time.
pub async fn eventually<F: Future<Output = Verdict>>(check: impl Fn() -> F) -> Verdict {
    let (deadline, mut delay) = (Instant::now() + CONVERGE_TIMEOUT, Duration::from_millis(250));
    while let Err(violation) = check().await {
        if Instant::now() > deadline {
            return Err(violation);
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(Duration::from_secs(2));
    }
    Ok(())
}

async fn check_stream(api: &Api, stream: &'static str) -> Verdict {
    let writer = find_writer(api, stream).await?;
    let has_consumer = CONSUMED.contains(&stream);
    let was_split = api.history().was_split(stream, 0);
    if has_consumer && was_split {
        // A forced promotion may have preceded the arrival of the consumer.
        operator::create_consumer(api, writer, stream).await?;
    }
    let stored = read(api, writer, stream).await?;
    let mut mirrored = read(api, writer.other(), stream).await?;
    if was_split {
        // While both regions were writers, each expired messages by its own clock. A rejoin does not restore them.
        let history = api.history();
        let is_expired = |token: &Token| retention::may_have_expired(&history, &history.messages[token]);
        for (position, token) in stored.iter().filter(|(_, token)| is_expired(token)) {
            mirrored.entry(*position).or_insert(*token);
        }
    }
    let mut quarantined = api.history().exported.clone();
    for region in Region::BOTH {
        for copy in api
            .list_mirrors(region, v1::ListMirrorsRequest::default())
            .await?
            .mirrors
        {
            if copy.role() == MirrorRole::Aside && copy.name.starts_with(stream) {
                quarantined.push(read(api, region, &copy.name).await?);
            }
        }
    }
    check_contents(&api.history(), stream, &stored, &quarantined)?;
    if stored != mirrored {
        let only = |a: &Contents, b: &Contents| {
            let differing = a.iter().filter(|(position, token)| b.get(*position) != Some(*token));
            format!("{:?}", differing.take(8).collect::<Vec<_>>())
        };
        let (missing, extra) = (only(&stored, &mirrored), only(&mirrored, &stored));
        let what = format!(
            "the mirror of {stream} in {} is missing {missing}, and has {extra}",
            writer.other()
        );
        return Err(violation(EQUAL_COPIES, what));
    }
    if has_consumer {
        check_consumer(api, writer, stream, &stored).await?;
    }
    if stream == ORDERS {
        new_consumers::check(api, writer, &stored).await?;
    }
    Ok(())
}

/// Returns the writer if the other region mirrors it. Rejoins a fenced copy.
pub async fn find_writer(api: &Api, stream: &'static str) -> Result<Region, Violation> {
    let mut roles = Vec::new();
    for region in Region::BOTH {
        if api.scenario.rescue && region == Region::Eu {
            rescue::replace_lost_mirror(api, stream).await?;
        }
        let copy = operator::copy_of(api, region, stream).await?;
        // A rescue that loses a promotion leaves a mirror with messages that its origin does not have.
        let may_have_diverged = api.scenario.rescue
            && copy.role() == MirrorRole::Mirror
            && copy.shards.iter().any(|shard| shard.problem.contains("has diverged"));
        if copy.role() == MirrorRole::Fenced || may_have_diverged {
            operator::rejoin(api, region, stream).await;
        }
        roles.push((copy.role(), copy.promoting));
    }
    let has_writer = roles.iter().any(|(role, _)| *role == MirrorRole::Writer);
    if api.scenario.rescue && !has_writer {
        // The rescue has rolled back a promotion.
        operator::promote(api, Region::Eu, stream, true).await;
    }
    match roles[..] {
        [(MirrorRole::Writer, _), (MirrorRole::Mirror, false)] => Ok(Region::Eu),
        [(MirrorRole::Mirror, false), (MirrorRole::Writer, _)] => Ok(Region::Us),
        _ => Err(violation(CONVERGENCE, format!("the roles of {stream} are {roles:?}"))),
    }
}

pub async fn read(api: &Api, region: Region, stream: &str) -> Result<Contents, CallError> {
    read_with(api, region, stream, v1::Consistency::Unspecified).await
}

pub async fn read_with(
    api: &Api,
    region: Region,
    stream: &str,
    consistency: v1::Consistency,
) -> Result<Contents, CallError> {
    let (mut contents, mut start) = (Contents::new(), v1::start_position::At::Beginning(v1::Beginning {}));
    loop {
        let request = v1::FetchRequest {
            stream: stream.to_owned(),
            start: Some(v1::StartPosition { at: Some(start) }),
            max_messages: 1_000,
            consistency: consistency.into(),
            ..v1::FetchRequest::default()
        };
        let page = api.fetch(region, request).await?;
        contents.extend(
            page.messages
                .iter()
                .map(identify)
                .map(|(token, position)| (position, token)),
        );
        if page.caught_up {
            return Ok(contents);
        }
        start = v1::start_position::At::Cursor(page.cursor);
    }
}

/// Compares the writer's messages, and the messages that rejoins have quarantined, with the publishers' history.
pub fn check_contents(history: &History, stream: &str, stored: &Contents, quarantined: &[Contents]) -> Verdict {
    let mut seen = BTreeSet::new();
    for (&(shard, sequence), token) in stored {
        let at = format!("m{token} of {stream} at ({shard}, {sequence})");
        if !seen.insert(token) {
            return Err(violation(AT_MOST_ONCE, at));
        }
        if !history.messages[token].may_be_stored {
            return Err(violation(HONEST_ERRORS, at));
        }
        let previous = stored.range((shard, 0)..(shard, sequence)).next_back();
        let unused = sequence - previous.map_or(0, |((_, previous), _)| *previous) - 1;
        let was_forced = history.has_standby_taken_over || history.was_split(ORDERS, 0);
        let is_promotion_gap = unused >= PROMOTION_GAP_MIN && was_forced;
        if stream == ORDERS && unused > 0 && !is_promotion_gap {
            return Err(violation(DENSE, format!("there is a gap before {at}")));
        }
    }
    let copies = || std::iter::once(stored).chain(quarantined);
    for (token, message) in history.messages.iter().filter(|(_, message)| message.stream == stream) {
        let Some((region, position)) = message.ack else {
            continue;
        };
        let is_superseded = |copy: &Contents| {
            let mut later = copy.iter().filter(|(at, _)| **at > position);
            later.any(|(_, other)| history.messages[other].subject == message.subject)
        };
        let is_kept = copies().any(|copy| copy.get(&position) == Some(token))
            || (stream == JOBS && message.is_processed)
            || (stream == BUCKET && copies().any(is_superseded))
            || retention::may_have_expired(history, message);
        if !is_kept {
            let what = format!("{region} acknowledged m{token} of {stream} at {position:?}");
            return Err(violation(DURABILITY, what));
        }
    }
    Ok(())
}

async fn check_consumer(api: &Api, writer: Region, stream: &str, stored: &Contents) -> Verdict {
    for (position, token) in stored {
        if !api.history().message(*token).is_processed {
            return Err(violation(
                NO_SKIP,
                format!("m{token} of {stream} at {position:?} in {writer}"),
            ));
        }
    }
    if stream == JOBS && !stored.is_empty() {
        let what = format!("the work queue in {writer} retains processed jobs: {stored:?}");
        return Err(violation(CONVERGENCE, what));
    }
    let request = v1::ListDeadLettersRequest {
        stream: stream.to_owned(),
        name: CONSUMER.to_owned(),
        max_messages: 1_000,
        ..v1::ListDeadLettersRequest::default()
    };
    let letters = api.list_dead_letters(writer, request).await?.letters;
    let letters = letters.iter().filter_map(|letter| letter.message.as_ref());
    let listed: BTreeSet<Token> = letters.map(|letter| identify(letter).0).collect();
    let expected: BTreeSet<Token> = stored
        .values()
        .copied()
        .filter(|token| is_poison(stream, *token))
        .collect();
    if listed != expected {
        let what = format!("{writer} lists {listed:?} of {stream} instead of {expected:?}");
        return Err(violation(DEAD_LETTERS, what));
    }
    let original = progress(api, writer, stream).await?;
    let standby = progress(api, writer.other(), stream).await;
    if standby.as_ref().ok() != Some(&original) {
        let what =
            format!("the consumer of {stream} is at {original:?} in {writer}, but its standby is at {standby:?}");
        return Err(violation(FOLLOWING, what));
    }
    Ok(())
}

/// Returns the consumer's next sequence and its numbers of pending messages and dead letters, for each shard.
async fn progress(api: &Api, region: Region, stream: &str) -> Result<Vec<[u64; 3]>, CallError> {
    let request = v1::GetConsumerRequest {
        stream: stream.to_owned(),
        name: CONSUMER.to_owned(),
        ..v1::GetConsumerRequest::default()
    };
    let shards = api
        .get_consumer(region, request)
        .await?
        .consumer
        .unwrap_or_default()
        .shards;
    Ok(shards
        .iter()
        .map(|shard| [shard.next, shard.pending, shard.dead_letters])
        .collect())
}
