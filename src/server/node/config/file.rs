//! Parses the TOML configuration file and checks it against the table of settings. Errors carry their line numbers.

use toml::de::{DeTable, DeValue};

use super::table::{SECTIONS, SETTINGS, Setting, find};
use super::value::Kind;

/// A setting found in the file, with its value as text.
#[derive(Debug)]
pub struct FileValue {
    pub setting: &'static Setting,
    pub text: String,
    /// Line number, starting at 1.
    pub line: usize,
}

/// An error in the file.
#[derive(Debug, PartialEq, Eq)]
pub struct FileError {
    /// Line number, starting at 1, if known.
    pub line: Option<usize>,
    pub message: String,
}

/// Parses a configuration file, and reports all errors together.
pub fn read(input: &str) -> Result<Vec<FileValue>, Vec<FileError>> {
    let line = |at: usize| input[..at.min(input.len())].matches('\n').count() + 1;
    let root = match DeTable::parse(input) {
        Ok(root) => root,
        Err(error) => {
            let line = error.span().map(|span| line(span.start));
            return Err(vec![FileError {
                line,
                message: format!("invalid TOML: {}", error.message()),
            }]);
        }
    };
    let mut found = Vec::new();
    let mut errors = Vec::new();
    let mut report = |at: usize, message: String| {
        errors.push(FileError {
            line: Some(line(at)),
            message,
        })
    };
    for (section, content) in root.get_ref() {
        let at = section.span().start;
        let section = section.get_ref().as_ref();
        let known = SECTIONS.iter().any(|(name, _)| *name == section);
        let DeValue::Table(fields) = content.get_ref() else {
            report(at, unknown_key("", section));
            continue;
        };
        if !known {
            report(at, unknown_section(section));
            continue;
        }
        for (field, value) in fields {
            let at = field.span().start;
            let field = field.get_ref().as_ref();
            let Some(setting) = find(section, field) else {
                report(at, unknown_key(section, field));
                continue;
            };
            match text_of(setting.kind, value.get_ref()) {
                Some(text) => found.push(FileValue {
                    setting,
                    text,
                    line: line(at),
                }),
                None => report(
                    at,
                    format!(
                        "{section}.{field} has a value of the wrong type; allowed: {}",
                        form_of(setting.kind)
                    ),
                ),
            }
        }
    }
    // The parser returns keys in alphabetical order, so restore the order of the file.
    errors.sort_by_key(|error| error.line);
    if errors.is_empty() { Ok(found) } else { Err(errors) }
}

/// Converts a TOML value to the text that the equivalent flag takes. Returns `None` if the value has the wrong type.
fn text_of(kind: Kind, value: &DeValue<'_>) -> Option<String> {
    match (kind, value) {
        (
            Kind::Text
            | Kind::Path
            | Kind::Address
            | Kind::Hosts
            | Kind::HostNames
            | Kind::Origins
            | Kind::Pairs
            | Kind::Remotes
            | Kind::Size
            | Kind::Duration
            | Kind::Choice(_),
            DeValue::String(text),
        ) => Some(text.to_string()),
        (Kind::Size | Kind::Count | Kind::Ratio, DeValue::Integer(number)) => {
            Some(i64::from_str_radix(number.as_str(), number.radix()).ok()?.to_string())
        }
        (Kind::Ratio, DeValue::Float(number)) => Some(number.as_str().to_owned()),
        (Kind::Switch, DeValue::Boolean(value)) => Some(value.to_string()),
        (Kind::Hosts | Kind::HostNames | Kind::Origins | Kind::Pairs, DeValue::Array(items)) => {
            join(items.iter().map(|item| string(item.get_ref())), ',')
        }
        (Kind::Remotes, DeValue::Array(items)) => join(items.iter().map(|item| string(item.get_ref())), ';'),
        (Kind::Pairs, DeValue::Table(pairs)) => {
            let pairs = pairs.iter().map(|(key, value)| {
                let value = value.get_ref();
                let value = string(value)
                    .or_else(|| text_of(Kind::Count, value))
                    .or_else(|| text_of(Kind::Switch, value))?;
                Some(format!("{}={value}", key.get_ref()))
            });
            join(pairs, ',')
        }
        (
            Kind::Text
            | Kind::Path
            | Kind::Address
            | Kind::Hosts
            | Kind::HostNames
            | Kind::Origins
            | Kind::Pairs
            | Kind::Remotes
            | Kind::Size
            | Kind::Duration
            | Kind::Count
            | Kind::Ratio
            | Kind::Switch
            | Kind::Choice(_),
            _,
        ) => None,
    }
}

fn string(value: &DeValue<'_>) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// Joins the items of an array or table. Returns `None` if an item is invalid or contains the separator.
fn join(items: impl Iterator<Item = Option<String>>, separator: char) -> Option<String> {
    let items = items.map(|item| item.filter(|item| !item.contains(separator)));
    Some(items.collect::<Option<Vec<_>>>()?.join(&separator.to_string()))
}

fn form_of(kind: Kind) -> String {
    let quotes = if kind.is_quoted() {
        ", in quotes"
    } else {
        ", without quotes"
    };
    kind.allowed() + quotes
}

fn unknown_section(section: &str) -> String {
    let names = SECTIONS.iter().map(|(name, _)| *name);
    match nearest(section, names.clone()) {
        Some(name) => format!("unknown section [{section}]; did you mean [{name}]?"),
        None => format!(
            "unknown section [{section}]; the sections are {}",
            names.collect::<Vec<_>>().join(", ")
        ),
    }
}

fn unknown_key(section: &str, field: &str) -> String {
    let place = if section.is_empty() {
        "outside of any section".to_owned()
    } else {
        format!("in [{section}]")
    };
    if let Some(elsewhere) = SETTINGS.iter().find(|setting| setting.field == field) {
        return format!("unknown key \"{field}\" {place}; it belongs in [{}]", elsewhere.section);
    }
    let here: Vec<_> = SETTINGS
        .iter()
        .filter(|s| s.section == section)
        .map(|s| s.field)
        .collect();
    let flag = SETTINGS
        .iter()
        .find(|setting| setting.flag == field || setting.flag.replace('-', "_") == field);
    match (
        nearest(field, here.iter().copied()),
        flag,
        nearest(field, SETTINGS.iter().map(|s| s.field)),
    ) {
        (Some(name), _, _) => format!("unknown key \"{field}\" {place}; did you mean \"{name}\"?"),
        (None, Some(setting), _) => {
            format!(
                "unknown key \"{field}\" {place}; did you mean \"{}\" in [{}]?",
                setting.field, setting.section
            )
        }
        (None, None, Some(name)) => {
            let section = SETTINGS.iter().find(|s| s.field == name).map_or("", |s| s.section);
            format!("unknown key \"{field}\" {place}; did you mean \"{name}\" in [{section}]?")
        }
        (None, None, None) if here.is_empty() => format!("unknown key \"{field}\" {place}"),
        (None, None, None) => format!("unknown key \"{field}\" {place}; the keys are {}", here.join(", ")),
    }
}

/// Returns the candidate with the smallest edit distance, if it is close enough to be a typo.
pub fn nearest<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    candidates
        .map(|candidate| (strsim::osa_distance(word, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= candidate.len().max(word.len()).div_ceil(4).max(1))
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_finds_only_close_candidates() {
        let nearest = |word| nearest(word, ["listen", "data_dir"].into_iter());
        assert_eq!(nearest("lisetn"), Some("listen"));
        assert_eq!(nearest("data_dirr"), Some("data_dir"));
        assert_eq!(nearest("storage"), None);
    }

    #[track_caller]
    fn single_error(input: &str) -> String {
        let errors = read(input).expect_err("something is wrong");
        let [
            FileError {
                line: Some(line),
                message,
            },
        ] = &errors[..]
        else {
            panic!("{errors:?}")
        };
        format!("{line}: {message}")
    }

    #[test]
    fn unknown_keys_get_a_suggestion_and_line_number() {
        let cases = [
            (
                "[node]\n\ndata_dirr = \"x\"",
                "3: unknown key \"data_dirr\" in [node]; did you mean \"data_dir\"?",
            ),
            (
                "[lisetn]\nclient = \"x\"",
                "1: unknown section [lisetn]; did you mean [listen]?",
            ),
            (
                "[listen]\nclient_ca = \"x\"",
                "2: unknown key \"client_ca\" in [listen]; it belongs in [tls]",
            ),
            (
                "data_dir = \"x\"",
                "1: unknown key \"data_dir\" outside of any section; it belongs in [node]",
            ),
            (
                "[listen]\nprometheus_listen_on = \"x\"",
                "2: unknown key \"prometheus_listen_on\" in [listen]; did you mean \"prometheus\" in [listen]?",
            ),
            (
                "[raft]\nzzz = 1",
                "2: unknown key \"zzz\" in [raft]; the keys are pool_groups, heartbeat, election_min, election_max, snapshot_rate, log_keep",
            ),
            (
                "node.data_dri = \"x\"",
                "1: unknown key \"data_dri\" in [node]; did you mean \"data_dir\"?",
            ),
        ];
        for (input, expected) in cases {
            assert_eq!(single_error(input), expected);
        }
    }

    #[test]
    fn wrong_types_and_syntax_are_reported_with_their_line() {
        assert!(
            single_error("[listen]\ninsecure = \"yes\"")
                .starts_with("2: listen.insecure has a value of the wrong type")
        );
        assert!(single_error("[limits]\nsessions_max = 1.5").contains("a whole number, without quotes"));
        assert!(single_error("[log]\nlevel = 3").contains("in quotes"));
        assert!(single_error("[node]\nname = \"a\"\nname = \"b\"").starts_with("3: invalid TOML: duplicate key"));
        assert!(single_error("[node\n").starts_with("1: invalid TOML"));
    }

    #[test]
    fn all_errors_are_reported_in_file_order() {
        let errors = read("[node]\nzzzz = 1\n[log]\nlevle = \"info\"\n[cluster]\nnmae = \"x\"").expect_err("wrong");
        let lines: Vec<_> = errors.iter().filter_map(|error| error.line).collect();
        assert_eq!(lines, [2, 4, 6]);
    }

    #[test]
    fn sizes_may_be_numbers() {
        let found = read("[limits]\npublish_memory = 0x4000000\nread_memory = \"64MiB\"").expect("fine");
        let mut texts: Vec<_> = found.iter().map(|found| found.text.as_str()).collect();
        texts.sort_unstable();
        assert_eq!(texts, ["64MiB", "67108864"]);
    }
}
