//! The conventions of JetStream's JSON, and the storage of settings that only this frontend knows.
//!
//! The configuration that NATS clients see is derived from the native settings. A field that cannot be derived is
//! stored under the metadata key `nats.config`, as `{"field": [value, fingerprint]}`. The fingerprint is the CRC-32 of
//! the derived value's JSON, or 0 if there is none. Existing streams depend on this derivation, so never change it for
//! an existing field.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::error::{ApiError, ApiResult};

pub(super) type Metadata = BTreeMap<String, String>;
/// The fields of a request that its type does not declare.
pub(super) type Unknown = Map<String, Value>;

/// The metadata key under which a stream or consumer stores its [overrides](save_overrides).
pub(super) const OVERRIDES_KEY: &str = crate::service::NATS_CONFIG_KEY;
/// Go's zero time, which stands for "never".
pub(super) const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Removes the fields that have their zero value. To nats-server, such a field is the same as an absent one.
fn strip_zeros(value: &mut Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !*flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == ZERO_TIME,
        Value::Array(items) => {
            for item in &mut *items {
                strip_zeros(item);
            }
            items.is_empty()
        }
        Value::Object(fields) => {
            let needs_time = fields
                .get("deliver_policy")
                .is_some_and(|policy| policy == "by_start_time");
            fields.retain(|name, field| {
                (name == "metadata" && field.is_object())
                    || (needs_time && name == "opt_start_time" && *field == ZERO_TIME)
                    || !strip_zeros(field)
            });
            fields.is_empty()
        }
    }
}

/// Parses a request. An empty body is an empty object.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> ApiResult<T> {
    let invalid = |error| ApiError::new(400, 10025, format!("invalid JSON: {error}"));
    let mut value = if body.trim_ascii().is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(body).map_err(invalid)?
    };
    strip_zeros(&mut value);
    serde_json::from_value(if value.is_null() { json!({}) } else { value }).map_err(invalid)
}

/// Rejects the first unknown field by name.
pub(super) fn reject_unknown(fields: &Unknown, error: fn(String) -> ApiError) -> ApiResult<()> {
    let Some(name) = fields.keys().next() else {
        return Ok(());
    };
    Err(error(format!("{name} is not supported")))
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Converts a limit, for which -1 and 0 mean that there is none.
pub(super) fn limit(value: i64) -> Option<u64> {
    u64::try_from(value).ok().filter(|value| *value > 0)
}

pub(super) fn from_limit(limit: Option<u64>) -> i64 {
    limit
        .filter(|limit| *limit > 0)
        .map_or(-1, |limit| i64::try_from(limit).unwrap_or(i64::MAX))
}

pub(super) fn saturate(value: u64) -> u32 {
    value.try_into().unwrap_or(u32::MAX)
}

/// Converts a duration in nanoseconds, for which 0 means that it is not set.
pub(super) fn to_micros(nanos: u64) -> Option<u64> {
    (nanos > 0).then(|| nanos.div_ceil(1_000))
}

pub(super) fn to_nanos(micros: u64) -> u64 {
    micros.saturating_mul(1_000).min(i64::MAX as u64)
}

pub(super) fn format_time(time_us: u64) -> String {
    /// The end of the year 9999.
    const TIME_US_MAX: u64 = 253_402_300_799_000_000;
    humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(time_us.min(TIME_US_MAX))).to_string()
}

/// Rounds up to microseconds, so that a start time never selects an earlier message.
pub(super) fn parse_time(field: &str, text: &str) -> ApiResult<u64> {
    let time =
        OffsetDateTime::parse(text, &Rfc3339).map_err(|error| ApiError::bad_request(format!("{field}: {error}")))?;
    Ok(u64::try_from((time.unix_timestamp_nanos() + 999) / 1_000).unwrap_or(0))
}

pub(super) fn now_us() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64)
}

/// Returns the metadata without the keys that belong to a server.
pub(super) fn user_metadata(metadata: &Metadata) -> Metadata {
    let mut metadata = metadata.clone();
    metadata.retain(|key, _| key != OVERRIDES_KEY && !key.starts_with("_nats.") && !key.starts_with("mainstem."));
    metadata
}

/// Adds the server's version, and the API level that the settings need, to the configuration in a response.
pub(super) fn add_server_metadata(config: &mut Value, required_level: u32) {
    let metadata = &mut config["metadata"];
    metadata["_nats.ver"] = json!(crate::VERSION);
    metadata["_nats.level"] = json!(super::API_LEVEL.to_string());
    metadata["_nats.req.level"] = json!(required_level.to_string());
}

fn fingerprint(value: &Value) -> u32 {
    if value.is_null() {
        0
    } else {
        crc32fast::hash(value.to_string().as_bytes())
    }
}

/// Stores the fields in which the `requested` configuration differs from the one `derived` from its native settings.
///
/// Each field is stored with a fingerprint of the derived value. If the native setting is edited later, the override no
/// longer applies.
pub(super) fn save_overrides<T: Serialize>(requested: &T, derived: &T, metadata: &mut Metadata) {
    let (requested, derived) = (json!(requested), json!(derived));
    let names = [&requested, &derived]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(Map::keys);
    let differing = names.filter(|name| requested[name] != derived[name]);
    let overrides: BTreeMap<_, _> = differing
        .map(|name| (name, (&requested[name], fingerprint(&derived[name]))))
        .collect();
    if !overrides.is_empty() {
        metadata.insert(OVERRIDES_KEY.to_owned(), json!(overrides).to_string());
    }
}

/// Reverses [`save_overrides`]. Overrides that are malformed have no effect.
pub(super) fn apply_overrides<T: Serialize + DeserializeOwned>(derived: T, metadata: &Metadata) -> T {
    let stored = metadata.get(OVERRIDES_KEY);
    let Some(Ok(overrides)) = stored.map(|text| serde_json::from_str::<BTreeMap<String, (Value, u32)>>(text)) else {
        return derived;
    };
    let mut config = json!(derived);
    for (name, (value, replaced)) in overrides {
        if fingerprint(&config[&name]) == replaced {
            config[name] = value;
        }
    }
    strip_zeros(&mut config);
    serde_json::from_value(config).unwrap_or(derived)
}
