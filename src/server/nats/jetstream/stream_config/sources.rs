//! Maps JetStream's sources, mirrors and subject transforms to native sources and transforms.
//!
//! A start time scans the source from its beginning. A start sequence does not apply to a source that was recreated
//! after copying began. `lag` includes messages that the filter will skip. `active` is near 0 while connected, and
//! otherwise -1. `mirror_direct` is reported, but the origin serves its own direct gets.
//!
//! Sourced messages have the header `mainstem-via`, and mirrors keep `Nats-Batch-*` headers. After a failover,
//! `external` names the former region, and a creation or an update can still send the original form.

use serde::{Deserialize, Serialize};

use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{Unknown, format_time, is_default, parse_time, reject_unknown};
use crate::model::subject::{Filter, texts_overlap};
use crate::model::transform;
use crate::wire::jetstream;
use crate::wire::{spec, v1};

/// The error codes of a source, which differ from those of a mirror.
pub(super) struct ErrorCodes {
    name: u16,
    two_filters: u16,
    /// For an invalid `src`, and for an invalid `dest`.
    transform: (u16, u16),
    overlap: u16,
}

pub(super) const SOURCE_CODES: ErrorCodes = ErrorCodes {
    name: 10141,
    two_filters: 10144,
    transform: (10145, 10146),
    overlap: 10147,
};
pub(super) const MIRROR_CODES: ErrorCodes = ErrorCodes {
    name: 10142,
    two_filters: 10150,
    transform: (10151, 10154),
    overlap: 10152,
};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Transform {
    pub src: String,
    pub dest: String,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct External {
    pub api: String,
    /// Has no effect, because messages arrive over the link.
    deliver: String,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Source {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_time: String,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subject_transforms: Vec<Transform>,
    #[serde(skip_serializing_if = "is_default")]
    pub external: Option<External>,
    /// Most clients convert this field to `external`.
    #[serde(skip_serializing_if = "is_default")]
    domain: String,
    #[serde(flatten)]
    unknown: Unknown,
}

impl Transform {
    pub(super) fn derive(filter: &str, subject: &str) -> Self {
        let mut wildcards = 0;
        let tokens = subject.split('.').map(|token| {
            wildcards += u32::from(token == "*");
            if token == "*" {
                format!("{{{{wildcard({wildcards})}}}}")
            } else {
                token.to_owned()
            }
        });
        Self {
            src: filter.to_owned(),
            dest: tokens.collect::<Vec<_>>().join("."),
            unknown: Unknown::new(),
        }
    }

    fn filter(&self) -> &str {
        if self.src.is_empty() { ">" } else { &self.src }
    }

    /// Enables JetStream's rules in `spec` if the transform has no plain native form.
    pub(super) fn to_native(&self, spec: &mut v1::StreamSpec, codes: (u16, u16)) -> ApiResult<v1::SubjectTransform> {
        reject_unknown(&self.unknown, ApiError::bad_stream)?;
        Filter::parse(self.filter())
            .map_err(|error| ApiError::new(400, codes.0, format!("subject transform: src: {error}")))?;
        transform::Transform::with_functions(&self.src, &self.dest)
            .map_err(|error| ApiError::new(400, codes.1, format!("subject transform: dest: {error}")))?;
        let (mut tokens, mut next) = (Vec::new(), 1);
        for token in self.dest.split('.') {
            let function = token.replace(' ', "").to_lowercase();
            if function == format!("{{{{wildcard({next})}}}}") || function == format!("${next}") {
                next += 1;
                tokens.push("*".to_owned());
            } else if transform::is_function(token) {
                jetstream::enable_rules(spec);
                tokens.push(function);
            } else {
                tokens.push(token.to_owned());
            }
        }
        Ok(v1::SubjectTransform {
            filter: self.src.clone(),
            subject: tokens.join("."),
        })
    }
}

impl Source {
    /// Describes native sources that differ only in their filters and subjects. `parts` must not be empty.
    pub(super) fn derive(spec: &v1::StreamSpec, parts: &[v1::StreamSource]) -> Self {
        let first = &parts[0];
        let start = jetstream::start(spec, first);
        let mut derived = Self {
            name: first.stream.clone(),
            opt_start_seq: start.sequence,
            opt_start_time: match start.time_us {
                0 => String::new(),
                time_us => format_time(time_us),
            },
            external: (!first.cluster.is_empty()).then(|| External {
                api: format!("$JS.{}.API", first.cluster),
                ..External::default()
            }),
            ..Self::default()
        };
        if parts.len() == 1 && first.subject.is_empty() {
            derived.filter_subject.clone_from(&first.filter);
        } else {
            derived.subject_transforms = parts
                .iter()
                .map(|part| Transform::derive(&part.filter, &part.subject))
                .collect();
        }
        derived
    }

    /// Returns the source's cluster, which is empty for the stream's own. Returns `None` if `external` is not a domain.
    pub fn cluster(&self) -> Option<&str> {
        match &self.external {
            Some(external) => external.api.strip_circumfix("$JS.", ".API"),
            None => Some(&self.domain),
        }
    }

    /// Returns `true` if a region failover turns this source into `moved`. It names the former cluster in `external`, and
    /// replaces the start with a stored position.
    pub fn is_before_failover(&self, moved: &Self) -> bool {
        let expected = Self {
            external: moved.external.clone(),
            opt_start_seq: 0,
            opt_start_time: String::new(),
            ..self.clone()
        };
        self.external.is_none() && expected == *moved
    }

    /// Returns `true` if `native` is one of the native sources that implement this source.
    pub fn includes(&self, native: &v1::StreamSource) -> bool {
        let has_filter = if self.subject_transforms.is_empty() {
            self.filter_subject == native.filter
        } else {
            self.subject_transforms
                .iter()
                .any(|transform| transform.src == native.filter)
        };
        has_filter && self.name == native.stream && self.cluster() == Some(native.cluster.as_str())
    }

    /// Adds one native source for each filter to `spec`.
    pub(super) fn add_to(&self, spec: &mut v1::StreamSpec, codes: &ErrorCodes) -> ApiResult<()> {
        let invalid = |code, why: &str| ApiError::new(400, code, format!("source {:?}: {why}", self.name));
        for unknown in self
            .external
            .iter()
            .map(|external| &external.unknown)
            .chain([&self.unknown])
        {
            reject_unknown(unknown, |text| ApiError::bad_stream(format!("sources: {text}")))?;
        }
        spec::check_name(&self.name).map_err(|error| invalid(codes.name, &error.to_string()))?;
        let cluster = self.cluster().ok_or_else(|| {
            ApiError::bad_stream("external.api is not supported unless it is $JS.CLUSTER.API for a linked cluster")
        })?;
        let time_us = match self.opt_start_time.as_str() {
            "" => 0,
            time => parse_time("opt_start_time", time)?,
        };
        let mut parts = Vec::new();
        if self.subject_transforms.is_empty() {
            parts.push((self.filter_subject.clone(), String::new()));
        } else if !self.filter_subject.is_empty() {
            return Err(invalid(
                codes.two_filters,
                "filter_subject cannot be combined with subject_transforms",
            ));
        }
        for (index, transform) in self.subject_transforms.iter().enumerate() {
            let native = transform.to_native(spec, codes.transform)?;
            // A mirror can store only one copy of a message.
            let is_mirror = jetstream::settings(spec).is_some_and(|settings| settings.mirror);
            let overlaps = |other: &Transform| {
                other.src == transform.src || (is_mirror && texts_overlap(other.filter(), transform.filter()))
            };
            if self.subject_transforms[..index].iter().any(overlaps) {
                return Err(invalid(codes.overlap, "the filters of subject_transforms overlap"));
            }
            parts.push((native.filter, native.subject));
        }
        if spec.sources.iter().any(|native| self.includes(native)) {
            return Err(invalid(10140, "the source is listed twice"));
        }
        for (filter, subject) in parts {
            let source = v1::StreamSource {
                cluster: cluster.to_owned(),
                stream: self.name.clone(),
                filter,
                subject,
            };
            if self.opt_start_seq > 0 {
                jetstream::set_start(spec, &source, |start| &mut start.sequence, self.opt_start_seq);
            } else {
                jetstream::set_start(spec, &source, |start| &mut start.time_us, time_us);
            }
            spec.sources.push(source);
        }
        Ok(())
    }
}
