//! Binds form fields to the fields of a request.

use std::error::Error;

use maud::{Html, html};

use crate::console::bad_request;
use crate::console::call::Fields;
use crate::console::pages::position;
use crate::console::view::format;
use crate::model::{date, size};
use crate::service::ServiceError;
use crate::wire::options::{Slot, SpecOption};
use crate::wire::v1;

type ParseResult<T> = Result<T, Box<dyn Error>>;

/// A form field that edits one value of a `T`.
pub struct Field<T> {
    /// The name in the form, and the path in an update mask.
    pub path: &'static str,
    label: &'static str,
    hint: &'static str,
    value: fn(&mut T) -> Slot<'_>,
}

pub const fn field<T>(
    path: &'static str,
    label: &'static str,
    hint: &'static str,
    value: fn(&mut T) -> Slot<'_>,
) -> Field<T> {
    Field {
        path,
        label,
        hint,
        value,
    }
}

/// Returns the fields of the editable options in a table, or those of its fixed options.
pub fn of_options<T>(table: &[SpecOption<T>], is_editable: bool) -> Vec<Field<T>> {
    let mut rows: Vec<_> = table
        .iter()
        .filter(|option| option.is_editable == is_editable)
        .collect();
    rows.sort_by_key(|option| option.form.map(|form| form.position));
    let to_field =
        |option: &SpecOption<T>| Some(field(option.path, option.form?.label, option.form?.hint, option.slot?));
    rows.into_iter().filter_map(to_field).collect()
}

const SWITCH: &[&str] = &["no", "yes"];

fn format_slot(slot: &Slot<'_>) -> String {
    let text = match slot {
        Slot::Name(text) | Slot::Text(text) => Some(text.to_string()),
        Slot::List(items) => Some(items.join(" ")),
        Slot::Count(count) => (**count > 0).then(|| count.to_string()),
        Slot::Limit(count) => count.map(format::count),
        Slot::Size(bytes) => bytes.map(exact_size),
        Slot::SmallSize(bytes) => bytes.map(|bytes| exact_size(bytes.into())),
        Slot::Duration(us) => us.map(format::exact_duration),
        Slot::Durations(steps) => Some(format::durations(steps)),
        Slot::Time(us) => us.map(format::time),
        Slot::Start(_) => None,
        Slot::Switch(is_on) => Some(SWITCH[usize::from(**is_on)].to_owned()),
        Slot::Choice(number, names) => names.get((**number).max(1) as usize - 1).map(ToString::to_string),
    };
    text.unwrap_or_default()
}

fn store(slot: Slot<'_>, text: &str) -> ParseResult<()> {
    let given = (!text.is_empty()).then_some(text);
    let index = |names: &[&str]| names.iter().position(|name| *name == text).ok_or("unknown choice");
    let narrow = |number: u64| u32::try_from(number).map_err(|_| "the number is too large");
    let time = |text| date::parse_lenient_us(text).ok_or("expected a time such as `2026-12-24 18:00`");
    match slot {
        // Browsers submit every line break as CRLF.
        Slot::Name(value) | Slot::Text(value) => *value = text.replace("\r\n", "\n"),
        Slot::List(items) => {
            let words = text.split_ascii_whitespace();
            if words
                .clone()
                .any(|word| word.contains(',') && !items.iter().any(|item| item == word))
            {
                return Err("separate the values with spaces, not commas".into());
            }
            *items = words.map(str::to_owned).collect();
        }
        Slot::Count(count) => *count = narrow(given.map_or(Ok(0), size::parse_count)?)?,
        Slot::Limit(count) => *count = given.map(size::parse_count).transpose()?,
        Slot::Size(bytes) => *bytes = given.map(size::parse).transpose()?,
        Slot::SmallSize(bytes) => *bytes = given.map(size::parse).transpose()?.map(narrow).transpose()?,
        Slot::Duration(us) => *us = given.map(duration_us).transpose()?,
        Slot::Durations(steps) => *steps = text.split_terminator(',').map(step_us).collect::<Result<_, _>>()?,
        Slot::Time(us) => *us = given.map(time).transpose()?,
        Slot::Start(start) => {
            let at = given.map(|text| position::parse(text).ok_or(position::EXPECTED));
            *start = at.transpose()?.map(|at| v1::StartPosition { at: Some(at) });
        }
        Slot::Switch(is_on) => *is_on = index(SWITCH)? == 1,
        Slot::Choice(number, names) => *number = index(names)? as i32 + 1,
    }
    Ok(())
}

fn control(slot: &Slot<'_>, name: &str, text: &str) -> Html {
    let select = |choices: &[&str]| {
        html! { select name=(name) { @for choice in choices { option selected[*choice == text] { (choice) } } } }
    };
    html! {
        @if let Slot::Choice(_, choices) = slot {
            (select(choices))
        } @else if matches!(slot, Slot::Switch(_)) {
            (select(SWITCH))
        } @else if matches!(slot, Slot::Text(_)) {
            textarea name=(name) rows="2" { (text) }
        } @else {
            input.mono name=(name) value=(text) required[matches!(slot, Slot::Name(_))];
        }
    }
}

/// Parses one step of a list. Words that do not decrease, unlike those of `1m 30s`, were meant as separate steps.
fn step_us(text: &str) -> ParseResult<u64> {
    let words = text.split_whitespace().filter_map(|word| duration_us(word).ok());
    if !words.is_sorted_by(|before, after| before > after) {
        return Err("separate the steps with commas".into());
    }
    duration_us(text)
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
pub fn render<T: Clone>(fields: &[Field<T>], current: &T, form: &Fields) -> Html {
    let mut current = current.clone();
    html! {
        div.fields.settings {
            @for field in fields {
                @let value = (field.value)(&mut current);
                label.full[matches!(value, Slot::Text(_) | Slot::List(_) | Slot::Start(_))] {
                    (field.label)
                    (control(&value, field.path, form.find(field.path).unwrap_or(&format_slot(&value))))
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
            && !text.split_whitespace().eq(format_slot(&value).split_whitespace())
        {
            let parsed = store(value, text.trim());
            parsed.map_err(|error| bad_request(format!("{}: {error}", field.label)))?;
            paths.push(field.path.to_owned());
        }
    }
    Ok(paths)
}
