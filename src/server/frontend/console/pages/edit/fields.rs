//! Binds form fields to the fields of a request.

use std::error::Error;

use maud::{Markup, html};

use crate::console::bad_request;
use crate::console::call::Fields;
use crate::console::pages::position;
use crate::console::view::format;
use crate::model::{date, size};
use crate::service::ServiceError;
use crate::wire::v1;

type ParseResult<T> = Result<T, Box<dyn Error>>;

/// A form field that edits one value of a `T`.
pub struct Field<T> {
    /// The name in the form, and the path in an update mask.
    path: &'static str,
    label: &'static str,
    hint: &'static str,
    value: fn(&mut T) -> Value<'_>,
}

pub const fn field<T>(
    path: &'static str,
    label: &'static str,
    hint: &'static str,
    value: fn(&mut T) -> Value<'_>,
) -> Field<T> {
    Field {
        path,
        label,
        hint,
        value,
    }
}

/// A value with its text format. The empty text stands for `None`, or for a count of 0.
pub enum Value<'a> {
    Name(&'a mut String),
    Text(&'a mut String),
    List(&'a mut Vec<String>),
    Count(&'a mut u32),
    Limit(&'a mut Option<u64>),
    Size(&'a mut Option<u64>),
    SmallSize(&'a mut Option<u32>),
    Duration(&'a mut Option<u64>),
    Durations(&'a mut Vec<u64>),
    Time(&'a mut Option<u64>),
    /// Only for new requests: an existing position is not displayed.
    Start(&'a mut Option<v1::StartPosition>),
    Switch(&'a mut bool),
    /// A protocol enum, with the names of its values from 1. The value 0 means the same as 1.
    Choice(&'a mut i32, &'static [&'static str]),
}

const SWITCH: &[&str] = &["no", "yes"];

impl Value<'_> {
    fn text(&self) -> String {
        let text = match self {
            Self::Name(text) | Self::Text(text) => Some(text.to_string()),
            Self::List(items) => Some(items.join(" ")),
            Self::Count(count) => (**count > 0).then(|| count.to_string()),
            Self::Limit(count) => count.map(format::count),
            Self::Size(bytes) => bytes.map(exact_size),
            Self::SmallSize(bytes) => bytes.map(|bytes| exact_size(bytes.into())),
            Self::Duration(us) => us.map(format::exact_duration),
            Self::Durations(steps) => Some(format::durations(steps)),
            Self::Time(us) => us.map(format::time),
            Self::Start(_) => None,
            Self::Switch(is_on) => Some(SWITCH[usize::from(**is_on)].to_owned()),
            Self::Choice(number, names) => names.get((**number).max(1) as usize - 1).map(ToString::to_string),
        };
        text.unwrap_or_default()
    }

    fn set(self, text: &str) -> ParseResult<()> {
        let given = (!text.is_empty()).then_some(text);
        let index = |names: &[&str]| names.iter().position(|name| *name == text).ok_or("unknown choice");
        let narrow = |number: u64| u32::try_from(number).map_err(|_| "the number is too large");
        let time = |text| date::parse_lenient_us(text).ok_or("expected a time such as `2026-12-24 18:00`");
        match self {
            // Browsers submit every line break as CRLF.
            Self::Name(value) | Self::Text(value) => *value = text.replace("\r\n", "\n"),
            Self::List(items) => {
                let words = text.split_ascii_whitespace();
                if words
                    .clone()
                    .any(|word| word.contains(',') && !items.iter().any(|item| item == word))
                {
                    return Err("separate the values with spaces, not commas".into());
                }
                *items = words.map(str::to_owned).collect();
            }
            Self::Count(count) => *count = narrow(given.map_or(Ok(0), size::parse_count)?)?,
            Self::Limit(count) => *count = given.map(size::parse_count).transpose()?,
            Self::Size(bytes) => *bytes = given.map(size::parse).transpose()?,
            Self::SmallSize(bytes) => *bytes = given.map(size::parse).transpose()?.map(narrow).transpose()?,
            Self::Duration(us) => *us = given.map(duration_us).transpose()?,
            Self::Durations(steps) => *steps = text.split_terminator(',').map(duration_us).collect::<Result<_, _>>()?,
            Self::Time(us) => *us = given.map(time).transpose()?,
            Self::Start(start) => {
                let at = given.map(|text| position::parse(text).ok_or(position::EXPECTED));
                *start = at.transpose()?.map(|at| v1::StartPosition { at: Some(at) });
            }
            Self::Switch(is_on) => *is_on = index(SWITCH)? == 1,
            Self::Choice(number, names) => *number = index(names)? as i32 + 1,
        }
        Ok(())
    }

    fn control(&self, name: &str, text: &str) -> Markup {
        let select = |choices: &[&str]| {
            html! { select name=(name) { @for choice in choices { option selected[*choice == text] { (choice) } } } }
        };
        html! {
            @if let Self::Choice(_, choices) = self {
                (select(choices))
            } @else if matches!(self, Self::Switch(_)) {
                (select(SWITCH))
            } @else if matches!(self, Self::Text(_)) {
                textarea name=(name) rows="2" { (text) }
            } @else {
                input.mono name=(name) value=(text) required[matches!(self, Self::Name(_))];
            }
        }
    }
}

fn duration_us(text: &str) -> ParseResult<u64> {
    let duration = humantime::parse_duration(text.trim()).ok();
    let us = duration.and_then(|duration| u64::try_from(duration.as_micros()).ok());
    Ok(us.ok_or("expected a duration such as `500ms`, `10m` or `7d`")?)
}

fn exact_size(bytes: u64) -> String {
    let rounded = format::bytes(bytes);
    if size::parse(&rounded) == Ok(bytes) {
        rounded
    } else {
        format::count(bytes)
    }
}

/// Renders the fields with their submitted values, or else with the values in `current`.
pub fn render<T: Clone>(fields: &[Field<T>], current: &T, form: &Fields) -> Markup {
    let mut current = current.clone();
    html! {
        div.fields.settings {
            @for field in fields {
                @let value = (field.value)(&mut current);
                label.full[matches!(value, Value::Text(_) | Value::List(_) | Value::Start(_))] {
                    (field.label)
                    (value.control(field.path, form.find(field.path).unwrap_or(&value.text())))
                    @if !field.hint.is_empty() { small { (field.hint) } }
                }
            }
        }
    }
}

/// Copies the values that the user changed into `target`, and returns their paths.
pub fn apply<T>(fields: &[Field<T>], target: &mut T, form: &Fields) -> Result<Vec<String>, ServiceError> {
    let mut paths = Vec::new();
    for field in fields {
        let value = (field.value)(target);
        // Browsers alter the line breaks of a field that was not edited.
        if let Some(text) = form.find(field.path)
            && !text.split_whitespace().eq(value.text().split_whitespace())
        {
            let parsed = value.set(text.trim());
            parsed.map_err(|error| bad_request(format!("{}: {error}", field.label)))?;
            paths.push(field.path.to_owned());
        }
    }
    Ok(paths)
}
