//! Describes the options of streams and consumers for the server, the client, the command line and the console.
//!
//! The tables [`STREAM`] and [`CONSUMER`] drive field masks, the comparison of specs, version checks, JSON output, the
//! `info` commands, flags, and the console's settings and forms.

/// Starts a row of the type `Row` from a field and a function that reads it. A boolean field needs no function. By
/// default, the option is fixed at creation, has no flag and is not displayed.
macro_rules! option {
    ($field:ident) => {
        option!($field, |spec| Value::Switch(spec.$field)).slot(|spec| Slot::Switch(&mut spec.$field))
    };
    ($field:ident, $value:expr) => {
        Row::new(stringify!($field), $value, |from, to| {
            to.$field.clone_from(&from.$field)
        })
    };
    (limits.$field:ident, $value:expr) => {
        Row::new(concat!("limits.", stringify!($field)), $value, |from, to| {
            limits_mut(to).$field = limits(from).$field;
        })
    };
}

mod added;
mod consumer;
mod display;
mod mirroring;
mod stream;
mod value;

pub use added::{BASE_VERSION, first_inactive, inherit, merge_from_cluster};
pub use consumer::CONSUMER;
use display::Line;
pub use display::{Section, lines};
pub use mirroring::Mirroring;
pub use stream::STREAM;
pub use value::{Slot, Unit, Value};

// The cluster versions that introduced options, but have no `Feature`. Stored log entries and the features that clients
// require depend on these numbers.
#[doc(hidden)]
pub(super) const V2: u32 = 2;
const V4: u32 = 4;
const V5: u32 = 5;
const V6: u32 = 6;

/// A field of a spec of the type `S`, or of a message within that spec.
#[derive(Debug)]
#[non_exhaustive]
pub struct SpecOption<S> {
    /// The path of the field in a field mask and in JSON output.
    pub path: &'static str,
    /// Whether an update may change the option.
    pub is_editable: bool,
    /// The cluster version that is required to set the option.
    pub since: Option<u32>,
    /// `None` for a consumer option, which a mirror receives with its consumer.
    pub mirroring: Option<Mirroring>,
    pub is_in_json: bool,
    /// The flag of the `create` command, without the leading hyphens.
    pub flag: Option<&'static str>,
    /// If set, the command line generates the flag with this help text. Otherwise it declares the flag itself.
    pub help: Option<&'static str>,
    /// Another name for a generated flag.
    pub alias: Option<&'static str>,
    pub form: Option<FormField>,
    /// Where a form or a generated flag stores the option.
    pub slot: Option<fn(&mut S) -> Slot<'_>>,
    /// The number that applies if the option is not set. JSON output does not show it.
    default: Option<u64>,
    value: fn(&S) -> Value<'_>,
    copy: fn(&S, &mut S),
    lines: &'static [Line],
}

// Deriving these would require `S: Copy`.
impl<S> Copy for SpecOption<S> {}

impl<S> Clone for SpecOption<S> {
    fn clone(&self) -> Self {
        *self
    }
}

/// How the console's forms present an option.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct FormField {
    pub position: u8,
    pub label: &'static str,
    pub hint: &'static str,
}

impl<S> SpecOption<S> {
    /// Returns the option's value in `spec`.
    pub fn value<'a>(&self, spec: &'a S) -> Value<'a> {
        (self.value)(spec)
    }

    /// Like [`value`](Self::value), but returns the default of an option that is not set.
    fn effective_value<'a>(&self, spec: &'a S) -> Value<'a> {
        let mut effective = self.value(spec);
        if let Value::Number { value, is_set, .. } = &mut effective
            && !*is_set
        {
            *value = self.default.or(*value);
        }
        effective
    }

    /// Copies the option from one spec to another.
    pub fn copy(&self, from: &S, to: &mut S) {
        (self.copy)(from, to);
    }
}

/// The methods that build a row.
impl<S> SpecOption<S> {
    pub const fn new(path: &'static str, value: fn(&S) -> Value<'_>, copy: fn(&S, &mut S)) -> Self {
        Self {
            path,
            is_editable: false,
            since: None,
            mirroring: None,
            is_in_json: true,
            flag: None,
            help: None,
            alias: None,
            form: None,
            slot: None,
            default: None,
            value,
            copy,
            lines: &[],
        }
    }

    const fn editable(mut self) -> Self {
        self.is_editable = true;
        self
    }

    const fn since(mut self, version: u32) -> Self {
        self.since = Some(version);
        self
    }

    const fn mirror(mut self, mirroring: Mirroring) -> Self {
        self.mirroring = Some(mirroring);
        self
    }

    const fn without_json(mut self) -> Self {
        self.is_in_json = false;
        self
    }

    const fn flag(mut self, flag: &'static str) -> Self {
        self.flag = Some(flag);
        self
    }

    const fn help(mut self, help: &'static str) -> Self {
        self.help = Some(help);
        self
    }

    const fn alias(mut self, alias: &'static str) -> Self {
        self.alias = Some(alias);
        self
    }

    const fn form(mut self, position: u8, label: &'static str, hint: &'static str) -> Self {
        self.form = Some(FormField { position, label, hint });
        self
    }

    const fn slot(mut self, slot: fn(&mut S) -> Slot<'_>) -> Self {
        self.slot = Some(slot);
        self
    }

    const fn default(mut self, default: u64) -> Self {
        self.default = Some(default);
        self
    }

    const fn lines(mut self, lines: &'static [Line]) -> Self {
        self.lines = lines;
        self
    }
}

/// Returns the option with this field path.
pub fn find<'a, S>(table: &'a [SpecOption<S>], path: &str) -> Option<&'a SpecOption<S>> {
    table.iter().find(|option| option.path == path)
}

/// Returns the path of each option with its value as text. Two specs are equivalent if these texts are equal.
pub fn texts<S>(table: &[SpecOption<S>], spec: &S) -> Vec<(&'static str, String)> {
    let text = |option: &SpecOption<S>| (option.path, option.effective_value(spec).to_string());
    table.iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;

    use super::*;
    use crate::wire::DESCRIPTOR_SET;

    /// Returns the paths of a message's fields, except for those in `omitted`.
    fn paths_of(message: &str, prefix: &str, omitted: &[&str]) -> Vec<String> {
        let set = prost_types::FileDescriptorSet::decode(DESCRIPTOR_SET).expect("a valid descriptor");
        let mut messages = set.file.iter().flat_map(|file| &file.message_type);
        let message = messages.find(|m| m.name() == message).expect("the message exists");
        let names = message.field.iter().map(|field| field.name());
        let names = names.filter(|name| !omitted.contains(name));
        names.map(|name| format!("{prefix}{name}")).collect()
    }

    fn check_paths<S>(table: &[SpecOption<S>], fields: &[Vec<String>]) {
        let paths: BTreeSet<_> = table.iter().map(|option| option.path.to_owned()).collect();
        assert_eq!(paths, BTreeSet::from_iter(fields.concat()), "each field needs a row");
    }

    #[test]
    fn tables_list_every_field_of_the_protocol() {
        let stream = [
            // `jetstream` and `republish` are stored, compared and shown as metadata.
            paths_of("StreamSpec", "", &["limits", "jetstream", "republish"]),
            paths_of("Limits", "limits.", &[]),
            // An older client replaces these messages as a whole, so a field that it does not know needs its own row.
            paths_of("Placement", "placement.", &["zones", "tags"]),
            paths_of("StreamSource", "sources.", &["cluster", "stream", "filter", "subject"]),
            paths_of("SubjectTransform", "transform.", &["filter", "subject"]),
        ];
        check_paths(STREAM, &stream);
        check_paths(
            CONSUMER,
            &[paths_of("ConsumerSpec", "", &["namespace", "stream", "name"])],
        );
    }

    #[test]
    fn forms_and_generated_flags_have_slots() {
        fn check<S>(table: &[SpecOption<S>]) {
            for option in table {
                let needs_slot = option.form.is_some() || option.help.is_some();
                assert!(!needs_slot || option.slot.is_some(), "{}", option.path);
            }
        }
        check(STREAM);
        check(CONSUMER);
    }
}
