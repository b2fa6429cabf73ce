//! Connects the flags of streams and consumers to their option tables.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use crate::client::model::micros;
use crate::client::wire::options::{Slot, SpecOption};
use crate::units;

/// Hand-written flags for some options of a table.
pub(crate) trait Declared: Args {
    type Spec: Default + 'static;
    const TABLE: &'static [SpecOption<Self::Spec>];
}

/// The flags of `D`, followed by a generated flag for each option that has a help text in the table.
#[derive(Debug)]
pub(crate) struct Flags<D: Declared> {
    pub(crate) declared: D,
    /// The options that the generated flags set.
    pub(crate) spec: D::Spec,
    /// The field paths of all options whose flags were given.
    pub(crate) paths: Vec<String>,
}

impl<D: Declared> Args for Flags<D> {
    fn augment_args(command: Command) -> Command {
        D::augment_args(command).args(D::TABLE.iter().filter_map(generate))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<D: Declared> FromArgMatches for Flags<D> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let (mut spec, mut paths) = (D::Spec::default(), Vec::new());
        for arg in Self::augment_args(Command::new("")).get_arguments() {
            let id = arg.get_id().as_str();
            let is_given = matches.value_source(id) == Some(ValueSource::CommandLine);
            let Some(option) = D::TABLE.iter().find(|o| is_given && o.flag == arg.get_long()) else {
                continue;
            };
            paths.push(option.path.to_owned());
            if let Some(slot) = option.slot.filter(|_| option.help.is_some())
                && let Some(text) = matches.get_raw(id).and_then(|mut values| values.next())
            {
                let stored = store(slot(&mut spec), &text.to_string_lossy());
                stored.map_err(|why| clap::Error::raw(clap::error::ErrorKind::ValueValidation, why))?;
            }
        }
        let declared = D::from_arg_matches(matches)?;
        Ok(Self { declared, spec, paths })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Returns `None` if the option has no help text, or has a type that needs a hand-written flag.
fn generate<S: Default + 'static>(option: &SpecOption<S>) -> Option<Arg> {
    let (flag, slot) = (option.flag?, option.slot?);
    let arg = Arg::new(flag).long(flag).aliases(option.alias).help(option.help?);
    let check = move |text: &str| store(slot(&mut S::default()), text);
    Some(match slot(&mut S::default()) {
        Slot::Switch(_) => arg
            .value_name("BOOL")
            .value_parser(clap::value_parser!(bool))
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true"),
        Slot::Name(_) | Slot::Text(_) => arg.value_name("TEXT"),
        Slot::Count(_) | Slot::Limit(_) => arg.value_name("N").allow_negative_numbers(true).value_parser(check),
        Slot::Size(_) | Slot::SmallSize(_) => arg.value_name("SIZE").allow_negative_numbers(true).value_parser(check),
        Slot::Duration(_) => arg.value_name("DURATION").value_parser(check),
        Slot::Choice(_, words) => arg.value_name("MODE").value_parser(words.to_vec()),
        Slot::List(_) | Slot::Durations(_) | Slot::Time(_) | Slot::Start(_) => return None,
    })
}

/// Parses the value of a generated flag.
fn store(slot: Slot<'_>, text: &str) -> Result<(), String> {
    let narrow = |number: u64| u32::try_from(number).map_err(|_| format!("`{text}` is too large"));
    match slot {
        Slot::Switch(is_on) => *is_on = text == "true",
        Slot::Name(value) | Slot::Text(value) => text.clone_into(value),
        Slot::Count(count) => *count = narrow(maybe_count(text)?.0.unwrap_or(0))?,
        Slot::Limit(count) => *count = maybe_count(text)?.0,
        Slot::Size(bytes) => *bytes = maybe_size(text)?.0,
        Slot::SmallSize(bytes) => *bytes = maybe_size(text)?.0.map(narrow).transpose()?,
        Slot::Duration(us) => *us = maybe_duration(text)?.0,
        Slot::Choice(number, words) => *number = words.iter().take_while(|word| **word != text).count() as i32 + 1,
        Slot::List(_) | Slot::Durations(_) | Slot::Time(_) | Slot::Start(_) => {
            return Err("this type of option needs a hand-written flag".to_owned());
        }
    }
    Ok(())
}

/// A flag value that is either a number or `none`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OrNone(pub(super) Option<u64>);

fn maybe(text: &str, read: impl Fn(&str) -> Result<u64, String>) -> Result<OrNone, String> {
    if matches!(text, "none" | "-1") {
        Ok(OrNone(None))
    } else {
        read(text).map(|v| OrNone(Some(v)))
    }
}

pub(super) fn maybe_duration(text: &str) -> Result<OrNone, String> {
    maybe(text, |t| units::duration(t).map(micros))
}

pub(super) fn maybe_size(text: &str) -> Result<OrNone, String> {
    maybe(text, units::size)
}

pub(super) fn maybe_count(text: &str) -> Result<OrNone, String> {
    maybe(text, units::count)
}

pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .ok_or_else(|| format!("expected KEY=VALUE, got `{text}`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proto::ConsumerSpec;
    use crate::client::wire::options::CONSUMER;

    #[derive(Debug, Args)]
    struct NoFlags {}

    impl Declared for NoFlags {
        type Spec = ConsumerSpec;
        const TABLE: &'static [SpecOption<ConsumerSpec>] = &{
            // Every released flag of a consumer is hand-written, so give some of the rows a help text.
            let mut rows = [CONSUMER[0], CONSUMER[4], CONSUMER[5], CONSUMER[7], CONSUMER[10]];
            let mut index = 0;
            while index < rows.len() {
                rows[index].help = Some("Help");
                index += 1;
            }
            rows
        };
    }

    fn parse(line: &str) -> Result<Flags<NoFlags>, clap::Error> {
        let command = Flags::<NoFlags>::augment_args(Command::new("c").no_binary_name(true));
        Flags::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)
    }

    #[test]
    fn generated_flags_set_their_options_and_paths() {
        let flags = parse("--description d --ack all --ack-wait 2s --max-deliver 3 --headers-only").expect("valid");
        let expected = ConsumerSpec {
            description: "d".into(),
            ack: crate::client::proto::AckPolicy::All.into(),
            ack_wait_us: Some(2_000_000),
            max_deliver: 3,
            headers_only: true,
            ..ConsumerSpec::default()
        };
        assert_eq!((flags.spec, flags.paths.len()), (expected, 5));
        let cleared = parse("--ack-wait none --max-deliver -1 --headers-only=false").expect("valid");
        assert_eq!(cleared.spec, ConsumerSpec::default());
        assert_eq!(cleared.paths, ["ack_wait_us", "max_deliver", "headers_only"]);
        for bad in ["--ack some", "--ack-wait 7", "--max-deliver 5000000000"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
