//! Validates consumer specs, fills in their defaults, and compares them.

use mainstem_protocol::feature::Feature;

use super::options::{self, CONSUMER, SpecOption};
use super::spec::{SpecError, check_name, check_pairs, editable_paths, namespace, shortened};
use super::spec_details::{Bounded, Details, OutOfRange, differences, invalid, out_of_range};
use super::v1::{AckPolicy, ConsumerSharing, ConsumerSpec, ReplayPolicy};
use crate::model::Filter;
use crate::model::limits::{
    ACK_WAIT_DEFAULT_US, ACK_WAIT_MIN_US, BACKOFF_MAX, DESCRIPTION_BYTES_MAX, READ_FILTERS_MAX,
};

/// Minimum inactivity timeout of a consumer. It must not be shorter, because active clients contact the server only
/// every few seconds.
pub const INACTIVE_MIN_US: u64 = 10_000_000;
/// Number of consumers to request from a shard at once. A record can exceed 40 KiB, and the response must fit in one
/// frame between nodes.
pub const RECORDS_PER_QUERY: u32 = 250;

fn bounded(spec: &ConsumerSpec) -> Vec<Bounded> {
    vec![
        (
            "backoff_us",
            spec.backoff_us.iter().min().copied(),
            ACK_WAIT_MIN_US..=u64::MAX,
        ),
        ("ack_wait_us", spec.ack_wait_us, ACK_WAIT_MIN_US..=u64::MAX),
        ("inactive_us", spec.inactive_us, INACTIVE_MIN_US..=u64::MAX),
    ]
}

/// The mask of an update that replaces all settings. Options that are added later are not listed, so that such an
/// update keeps them.
pub const UPDATABLE: &[&str] = &[
    "description",
    "ack_wait_us",
    "backoff_us",
    "max_deliver",
    "max_ack_pending",
    "inactive_us",
    "paused_until_us",
    "metadata",
    "bytes_per_second",
    "replay",
    "filters",
    "headers_only",
];

/// Validates a spec and fills in its defaults. This is idempotent.
pub fn normalise(spec: &ConsumerSpec) -> Result<ConsumerSpec, SpecError> {
    check_name(&spec.name)?;
    if spec.description.len() > DESCRIPTION_BYTES_MAX {
        let why = format!("at most {DESCRIPTION_BYTES_MAX} bytes are allowed");
        return Err(SpecError::new("description", why));
    }
    super::spec::check_total_length("filters", &spec.filters)?;
    if spec.filters.len() > READ_FILTERS_MAX {
        let why = format!(
            "there are {}; at most {READ_FILTERS_MAX} are allowed",
            spec.filters.len()
        );
        return Err(SpecError::new("filters", why));
    }
    let mut filters = spec.filters.clone();
    for filter in &filters {
        Filter::parse(filter).map_err(|error| SpecError::new("filters", format!("{filter:?}: {error}")))?;
    }
    filters.sort_unstable();
    filters.dedup();
    if filters.iter().any(|filter| filter == ">") {
        filters.clear();
    }
    if spec.last_per_subject && spec.start.is_some() {
        let why = "a start position cannot be combined with last_per_subject";
        return Err(SpecError::new("start", why.to_owned()));
    }
    match out_of_range(bounded(spec)).next() {
        // Only durations have no maximum.
        Some(OutOfRange {
            field,
            value,
            min,
            max: u64::MAX,
        }) => {
            let why = format!("it is {value}; at least {min} ({} ms) is needed", min / 1_000);
            return Err(SpecError::new(field, why));
        }
        Some(range) => return Err(range.into()),
        None => {}
    }
    if spec.backoff_us.len() > BACKOFF_MAX {
        let why = format!("there are {}; at most {BACKOFF_MAX} are allowed", spec.backoff_us.len());
        return Err(SpecError::new("backoff_us", why));
    }
    check_pairs("metadata", &spec.metadata)?;
    let ack = match AckPolicy::try_from(spec.ack) {
        Ok(AckPolicy::Unspecified | AckPolicy::Explicit) => AckPolicy::Explicit,
        Ok(other) => other,
        Err(_) => return Err(SpecError::new("ack", format!("unknown value {}", spec.ack))),
    };
    let sharing = match ConsumerSharing::try_from(spec.sharing) {
        Ok(ConsumerSharing::Unspecified | ConsumerSharing::Shared) => ConsumerSharing::Shared,
        Ok(other) => other,
        Err(_) => return Err(SpecError::new("sharing", format!("unknown value {}", spec.sharing))),
    };
    let replay = match ReplayPolicy::try_from(spec.replay) {
        Ok(ReplayPolicy::Unspecified | ReplayPolicy::Instant) => ReplayPolicy::Instant,
        Ok(other) => other,
        Err(_) => return Err(SpecError::new("replay", format!("unknown value {}", spec.replay))),
    };
    if sharing == ConsumerSharing::Keyed && ack != AckPolicy::Explicit {
        let why = "a keyed consumer needs explicit acks, because the next message of a key waits for the previous ack";
        return Err(SpecError::new("ack", why.to_owned()));
    }
    if spec.strict_order && (sharing != ConsumerSharing::Exclusive || ack == AckPolicy::None) {
        let why = "it needs an exclusive consumer with acks; a keyed consumer always keeps the order of each key";
        return Err(SpecError::new("strict_order", why.to_owned()));
    }
    let is_repeated = spec.max_deliver > 0 || !spec.backoff_us.is_empty() || spec.ack_wait_us.is_some();
    if ack == AckPolicy::None && is_repeated {
        let why =
            "without acks, messages are never redelivered, so ack_wait_us, backoff_us and max_deliver have no effect";
        return Err(SpecError::new("ack", why.to_owned()));
    }
    let spec = ConsumerSpec {
        namespace: namespace(&spec.namespace)?,
        filters,
        ack: ack.into(),
        sharing: sharing.into(),
        replay: replay.into(),
        ..spec.clone()
    };
    check_kafka_group(&spec)?;
    Ok(spec)
}

/// Rejects delivery settings for the consumer of a Kafka group, on which they would have no effect.
fn check_kafka_group(spec: &ConsumerSpec) -> Result<(), SpecError> {
    let group = &spec.kafka_group;
    if group.is_empty() {
        return Ok(());
    }
    if group.len() > super::kafka::GROUP_BYTES_MAX || spec.name != super::kafka::consumer_name(group) {
        return Err(SpecError::new(
            "kafka_group",
            "it is too long, or does not match the consumer's name",
        ));
    }
    let plain = normalise(&ConsumerSpec {
        name: spec.name.clone(),
        ..ConsumerSpec::default()
    })?;
    let (names, _) = differing(&plain, spec, |name| {
        !["description", "start", "metadata", "kafka_group"].contains(&name)
    });
    match names.first() {
        Some(name) => Err(SpecError::new(
            name,
            "it does not apply to the consumer of a Kafka group, which only stores offsets",
        )),
        None => Ok(()),
    }
}

/// Returns each user-visible setting as text. An absent setting is formatted as its default.
fn fields(spec: &ConsumerSpec) -> Vec<(&'static str, String)> {
    options::texts(CONSUMER, spec)
}

/// Returns whether a request differs from a consumer in a setting that cannot be edited.
pub fn differs_immutably(current: &ConsumerSpec, requested: &ConsumerSpec) -> bool {
    !differing(current, &as_declared(CONSUMER, requested, current), is_fixed)
        .0
        .is_empty()
}

/// Compares two normalised specs. Returns the names of the differing settings, and a description with both values.
///
/// Released command-line clients parse the description, so its format must not change.
fn differing(
    current: &ConsumerSpec,
    requested: &ConsumerSpec,
    among: impl Fn(&str) -> bool,
) -> (Vec<&'static str>, String) {
    let both = fields(current).into_iter().zip(fields(requested));
    let differing = both.filter(|((name, current), (_, requested))| among(name) && current != requested);
    let text = |((name, current), (_, requested)): ((&'static str, String), (&str, String))| {
        let text = format!(
            "{name} ({} there, {} asked)",
            shortened(&current),
            shortened(&requested)
        );
        (name, text)
    };
    let (names, texts): (Vec<_>, Vec<_>) = differing.map(text).unzip();
    (names, texts.join("; "))
}

/// Describes the settings in which a consumer differs from a request, for example "ack_wait_us (30000000 there,
/// 5000000 asked)". Returns `None` if there is no difference.
pub fn difference(current: &ConsumerSpec, requested: &ConsumerSpec) -> Option<String> {
    let (names, text) = differing(current, &as_declared(CONSUMER, requested, current), |_| true);
    let fixed: Vec<&str> = names.iter().copied().filter(|name| is_fixed(name)).collect();
    match (names.is_empty(), fixed.is_empty()) {
        (true, _) => None,
        (false, true) => Some(text),
        (false, false) => Some(format!("{text}; {} cannot be changed", fixed.join(", "))),
    }
}

/// Returns the spec to compare with the `current` one when a client asks to create a consumer that already exists.
///
/// A pause is ignored unless the request sets one, because a client that creates a consumer need not know that an
/// operator has paused it. So is an added option, which the client may not know at all.
fn as_declared(table: &[SpecOption<ConsumerSpec>], requested: &ConsumerSpec, current: &ConsumerSpec) -> ConsumerSpec {
    let mut spec = requested.clone();
    spec.paused_until_us = requested.paused_until_us.or(current.paused_until_us);
    options::inherit(table, &mut spec, current, |_| false);
    spec
}

/// Returns whether `name` is an option that is immutable after a consumer is created.
fn is_fixed(name: &str) -> bool {
    options::find(CONSUMER, name).is_some_and(|option| !option.is_editable)
}

/// Describes why `requested` is invalid, or how it differs from the `current` consumer.
pub fn create_details(current: Option<&ConsumerSpec>, requested: &ConsumerSpec) -> Option<Details> {
    Some(match normalise(requested) {
        Err(error) => invalid(error, bounded(requested)),
        Ok(spec) => {
            let requested = as_declared(CONSUMER, &spec, current?);
            differences(fields(current?), fields(&requested), |_| true, is_fixed)
        }
    })
}

/// Describes why an update of the `current` consumer is invalid.
pub fn update_details(current: &ConsumerSpec, wanted: &ConsumerSpec, paths: &[String]) -> Details {
    match merge(current, wanted, paths) {
        Err(error) => invalid(error, bounded(wanted)),
        Ok(spec) => differences(fields(current), fields(&spec), is_fixed, is_fixed),
    }
}

fn mask_error(field: &str, why: &str) -> SpecError {
    let editable = editable_paths(UPDATABLE, CONSUMER);
    SpecError::new(field, format!("{why}; {editable} may be changed"))
}

/// Like [`apply_mask`], but also changes immutable fields.
fn merge(current: &ConsumerSpec, wanted: &ConsumerSpec, paths: &[String]) -> Result<ConsumerSpec, SpecError> {
    if paths.is_empty() {
        return Err(mask_error("paths", "no field is named"));
    }
    let mut spec = current.clone();
    for path in paths {
        let option = options::find(CONSUMER, path).ok_or_else(|| mask_error(path, "there is no such setting"))?;
        option.copy(wanted, &mut spec);
        // These two fields together define the start position.
        if path == "start" || path == "last_per_subject" {
            spec.start.clone_from(&wanted.start);
            spec.last_per_subject = wanted.last_per_subject;
        }
    }
    normalise(&spec)
}

/// Returns `current` with the fields in `paths` taken from `wanted`. The result is validated and normalised.
pub fn apply_mask(current: &ConsumerSpec, wanted: &ConsumerSpec, paths: &[String]) -> Result<ConsumerSpec, SpecError> {
    let spec = merge(current, wanted, paths)?;
    let (fixed, text) = differing(current, &spec, is_fixed);
    if fixed.is_empty() {
        return Ok(ConsumerSpec {
            start: current.start.clone(),
            ..spec
        });
    }
    let why = format!("immutable after the consumer is created: {text}");
    Err(mask_error(&fixed.join(", "), &why))
}

/// Returns the value of `independent_ack_wait` for a new consumer, or after an edit of the ack wait or the backoff.
///
/// JetStream defines the ack wait as the first step of the backoff, so its consumers keep their meaning.
pub fn needs_independent_ack_wait(spec: &ConsumerSpec, level: u32) -> bool {
    let first_step = spec.backoff_us.first().copied();
    if Feature::OrderedConsumers.is_active(level) {
        let ack_wait = spec.ack_wait_us.unwrap_or(ACK_WAIT_DEFAULT_US);
        spec.ack_wait_us != first_step && spec.backoff_us.iter().any(|step| *step < ack_wait)
    } else {
        first_step.is_some() && spec.ack_wait_us > first_step
    }
}

/// Sets `independent_ack_wait`; see [`needs_independent_ack_wait`].
pub fn with_ack_wait_rule(mut spec: ConsumerSpec, level: u32) -> ConsumerSpec {
    spec.independent_ack_wait = needs_independent_ack_wait(&spec, level);
    spec
}

/// Returns whether `new` may match a subject that `old` does not match.
pub fn adds_subjects(old: &ConsumerSpec, new: &ConsumerSpec) -> bool {
    let parse = |text: &String| Filter::parse(text).ok();
    let known: Vec<Filter> = old.filters.iter().filter_map(parse).collect();
    let is_added = |filter: Filter| !known.iter().any(|known| known.covers(&filter));
    !known.is_empty() && (new.filters.is_empty() || new.filters.iter().filter_map(parse).any(is_added))
}

/// Returns the redelivery delay for a nak that does not specify one. This is the entry of `backoff_us` for this
/// attempt, or 0 if the consumer has no backoff.
pub fn retry_delay_us(spec: &super::v1::ConsumerSpec, attempt: u32) -> u64 {
    let step = spec.backoff_us.get(attempt.saturating_sub(1) as usize);
    step.or(spec.backoff_us.last()).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1::StartPosition;
    use crate::wire::v1::start_position::At;

    fn spec() -> ConsumerSpec {
        ConsumerSpec {
            name: "billing".into(),
            ..ConsumerSpec::default()
        }
    }

    #[test]
    fn defaults_are_filled_in_once() {
        let filters = vec!["b".to_owned(), "a".to_owned(), "b".to_owned()];
        let normal = normalise(&ConsumerSpec { filters, ..spec() }).expect("valid");
        assert_eq!(normal.filters, ["a", "b"]);
        assert_eq!(
            (normal.ack(), normal.namespace.as_str()),
            (AckPolicy::Explicit, "default")
        );
        assert_eq!(normalise(&normal).expect("valid"), normal);
        let all = ConsumerSpec {
            filters: vec!["a".into(), ">".into()],
            ..spec()
        };
        assert!(normalise(&all).expect("valid").filters.is_empty());
    }

    #[test]
    fn backoff_shortens_only_the_ack_wait_of_jetstream() {
        let level = Feature::OrderedConsumers.version();
        for (ack_wait_us, level, shortest) in [
            (None, level, ACK_WAIT_DEFAULT_US),
            (Some(4_000), level, 4_000),
            (Some(5_000), level, 2_000),
            (None, level - 1, 2_000),
        ] {
            let spec = ConsumerSpec {
                ack_wait_us,
                backoff_us: vec![5_000, 2_000],
                ..spec()
            };
            assert_eq!(with_ack_wait_rule(spec, level).shortest_ack_wait_us(), shortest);
        }
    }

    #[test]
    fn validation_error_names_the_field() {
        let field = |spec: ConsumerSpec| normalise(&spec).expect_err("the spec is invalid").field;
        assert_eq!(field(ConsumerSpec::default()), "name");
        let name = "x".repeat(256);
        assert_eq!(field(ConsumerSpec { name, ..spec() }), "name");
        let ack_wait_us = Some(5);
        assert_eq!(field(ConsumerSpec { ack_wait_us, ..spec() }), "ack_wait_us");
        let filters = vec!["a..b".into()];
        assert_eq!(field(ConsumerSpec { filters, ..spec() }), "filters");
        assert_eq!(field(ConsumerSpec { ack: 9, ..spec() }), "ack");
        assert_eq!(field(ConsumerSpec { replay: 9, ..spec() }), "replay");
    }

    #[test]
    fn full_update_names_the_released_editable_options() {
        for option in CONSUMER {
            let is_listed = option.is_editable && !option.is_added();
            assert_eq!(UPDATABLE.contains(&option.path), is_listed, "{}", option.path);
        }
    }

    #[test]
    fn unset_added_option_matches_any_value() {
        let mut table = CONSUMER.to_vec();
        let row = table.iter_mut().find(|option| option.path == "max_deliver");
        row.expect("the option exists").since = Some(options::BASE_VERSION + 1);
        let limited = |max_deliver| ConsumerSpec { max_deliver, ..spec() };
        assert_eq!(as_declared(&table, &spec(), &limited(3)), limited(3));
        assert_eq!(as_declared(&table, &limited(5), &limited(3)), limited(5));
        assert_eq!(as_declared(CONSUMER, &spec(), &limited(3)), spec());
    }

    #[test]
    fn differences_include_both_values() {
        let current = normalise(&spec()).expect("valid");
        // The defaults, set explicitly.
        let same = ConsumerSpec {
            ack_wait_us: Some(30_000_000),
            max_ack_pending: 10_000,
            start: Some(StartPosition {
                at: Some(At::Beginning(super::super::v1::Beginning {})),
            }),
            ..spec()
        };
        assert_eq!(difference(&current, &normalise(&same).expect("valid")), None);
        let paused = ConsumerSpec {
            paused_until_us: Some(7),
            ..current.clone()
        };
        assert_eq!(difference(&paused, &current), None, "an operator has paused it");
        assert_eq!(
            difference(&current, &paused).as_deref(),
            Some("paused_until_us (none there, 7 asked)")
        );
        let other = ConsumerSpec {
            ack_wait_us: Some(5_000_000),
            filters: vec!["b".into(), "a".into()],
            ack: AckPolicy::All.into(),
            ..spec()
        };
        let other = normalise(&other).expect("valid");
        let text = "filters (all there, a,b asked); ack (explicit there, all asked); ack_wait_us (30000000 there, \
             5000000 asked); ack cannot be changed";
        assert_eq!(difference(&current, &other).as_deref(), Some(text));

        // An update may name an immutable setting if it keeps the value.
        let paths = ["filters".into(), "ack".into(), "ack_wait_us".into()];
        assert_eq!(apply_mask(&other, &other, &paths), Ok(other.clone()));
        let fixed = apply_mask(&current, &other, &paths).expect_err("the spec is invalid");
        assert_eq!(fixed.field, "ack");
        assert!(fixed.problem.contains("ack (explicit there, all asked)"), "{fixed}");
        let unknown = apply_mask(&current, &other, &["filter".into()]).expect_err("the spec is invalid");
        assert!(unknown.problem.contains("no such setting"), "{unknown}");
    }
}
