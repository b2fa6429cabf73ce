//! Rules that apply to the arguments of every client command.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Args as _, Command};

use super::connect::Connect;
use super::failure::Failure;
use super::{api_key, entry, help, hints, suggest};
use crate::client::model::access::contains_key;

/// IDs of the arguments that accept an empty string, either as a valid value or because other code validates them.
const MAY_BE_EMPTY: &[&str] = &[
    "message",
    "value",
    "delimiter",
    "description",
    "command",
    "prefix",
    "server",
    "global_server",
    "carried_from",
    "client_id",
    "scope",
];

/// IDs of the arguments that carry the user's own data, which may be anything.
const MAY_HOLD_KEY: &[&str] = &["message", "value", "command", "exec"];

/// Adds `--json` as a shorthand to every command that has `--format`.
pub fn with_shorthands(command: Command) -> Command {
    let command = command.mut_subcommands(with_shorthands);
    let has = |long: &str| command.get_arguments().any(|arg| arg.get_long() == Some(long));
    if !has("format") || has("json") {
        return command;
    }
    let json = Arg::new("json").long("json").action(ArgAction::SetTrue);
    command
        .arg(json.hide(true).conflicts_with("format"))
        .mut_arg("format", |format| format.default_value_if("json", "true", "json"))
}

/// Moves the connection flags that precede the command behind it. `Globals` has some of them, which stay.
pub fn with_command_first(tree: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let connection = Connect::augment_args(Command::new("connection"));
    let (mut kept, mut moved) = (Vec::from_iter(words.first().cloned()), Vec::new());
    let mut rest = words.iter().skip(1);
    while let Some(word) = rest.next() {
        let text = word.to_string_lossy();
        let (name, value) = text
            .split_once('=')
            .map_or((&*text, None), |(name, value)| (name, Some(value)));
        let is_named = |arg: &&Arg| {
            let has_short = arg
                .get_short()
                .is_some_and(|short| name.starts_with(&format!("-{short}")));
            has_short || name.strip_prefix("--").is_some_and(|long| arg.get_long() == Some(long))
        };
        let Some(flag) = connection.get_arguments().find(is_named) else {
            let connects = |command: &Command| command.get_arguments().any(help::is_connection_flag);
            if !tree.find_subcommand(word).is_some_and(connects) {
                break;
            }
            return kept
                .into_iter()
                .chain([word.clone()])
                .chain(moved)
                .chain(rest.cloned())
                .collect();
        };
        let is_global = tree.get_arguments().any(|arg| is_named(&arg));
        let target = if is_global { &mut kept } else { &mut moved };
        target.push(word.clone());
        let has_value = value.is_some() || (!name.starts_with("--") && name.len() > 2);
        if flag.get_action().takes_values() && !has_value {
            target.extend(rest.next().cloned());
        }
    }
    words
}

/// Prints a parse error, or the help or version. If an unknown flag or command exists in another tool, the error
/// names its Mainstem equivalent.
pub fn report_parse_error(tree: &Command, words: &[OsString], mut error: clap::Error) -> ExitCode {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    ) {
        error = help::with_layout(tree)
            .try_get_matches_from(words)
            .err()
            .unwrap_or(error);
    }
    let context = |kind| error.get(kind).map(ToString::to_string);
    let is_unknown = matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
    let unknown = context(ContextKind::InvalidArg).or_else(|| context(ContextKind::InvalidSubcommand));
    let suggested = context(ContextKind::SuggestedArg);
    if error.kind() == ErrorKind::InvalidValue
        && unknown.as_ref().is_some_and(|flag| flag.starts_with("--retention "))
        && let Some(value) = context(ContextKind::InvalidValue)
        && value.starts_with(|first: char| first.is_ascii_digit())
    {
        return Failure::usage("--retention must be limits, interest or work-queue")
            .hint("to limit the age or size of a stream, use `--max-age 7d` or `--max-bytes 10GiB`")
            .report();
    }
    if is_unknown && let Some(unknown) = unknown {
        let (mut command, mut path) = (tree, Vec::new());
        for word in &words[1..] {
            if let Some(subcommand) = command.find_subcommand(word) {
                path.push(subcommand.get_name());
                command = subcommand;
            }
        }
        if path.is_empty()
            && let Err(failure) = entry::require_available(tree, &unknown)
        {
            return failure.report();
        }
        if let Some(advice) = hints::advice(&path, &unknown) {
            let command = [&["mainstem"], &path[..]].concat().join(" ");
            return Failure::usage(format!("`{command}` has no `{unknown}`"))
                .hint(advice)
                .report();
        }
        // Drop clap's suggestion if it merely shares a few letters with the typed flag, such as --source for --storage.
        let is_related = |flag: &str| {
            let (typed, flag) = (unknown.trim_start_matches('-'), flag.trim_start_matches('-'));
            let extends = |long: &str, short: &str| long.starts_with(short) || long.ends_with(short);
            extends(flag, typed) || extends(typed, flag) || suggest::typo_distance(typed, flag).is_some()
        };
        if suggested.is_some_and(|flag| !is_related(&flag)) {
            error.remove(ContextKind::SuggestedArg);
            // Remove the usage line too, because it repeats the suggestion.
            error.remove(ContextKind::Usage);
        }
    }
    let text = error.to_string();
    if api_key::redact(&text) != text {
        let text = text.strip_prefix("error: ").unwrap_or(&text);
        return Failure::usage(text.trim_end()).report();
    }
    error.exit()
}

/// Rejects an API key in an argument. It would be stored or logged as a name, or as the message key of `pub --key`.
pub(super) fn reject_keys(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
        if !MAY_HOLD_KEY.contains(&id) && values.any(|value| contains_key(&value.to_string_lossy())) {
            let hint = match (command.get_name(), id) {
                ("revoke", "id") => "pass only the key's ID, which is the 6 characters after `mst_`",
                _ => "to authenticate, save the key to a file and pass --key-file FILE, or set MAINSTEM_KEY",
            };
            return Err(Failure::usage(format!("{} must not contain an API key", name_of(arg))).hint(hint));
        }
    }
    let subcommand = matches.subcommand();
    match subcommand.and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches))) {
        Some((command, matches)) => reject_keys(command, matches),
        None => Ok(()),
    }
}

fn name_of(arg: &Arg) -> String {
    match arg.get_long() {
        Some(long) => format!("--{long}"),
        None => arg.get_id().as_str().to_uppercase(),
    }
}

/// Rejects empty values. In the protocol, an empty string often means "all" or "any", so an unset shell variable would
/// otherwise make a command affect more than the user intended.
pub(super) fn reject_empty(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        // Without a stream name, the server routes a published message by its subject.
        if MAY_BE_EMPTY.contains(&id) || (command.get_name(), id) == ("pub", "stream") {
            continue;
        }
        let is_given = matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
        if is_given && matches.get_raw(id).into_iter().flatten().any(|value| value.is_empty()) {
            let name = name_of(arg);
            let hint = if arg.is_required_set() {
                "check for an unset shell variable"
            } else {
                "check for an unset shell variable, or omit the argument to get its default"
            };
            return Err(Failure::usage(format!("{name} must not be empty")).hint(hint));
        }
    }
    let subcommand = matches.subcommand();
    match subcommand.and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches))) {
        Some((command, matches)) => reject_empty(command, matches),
        None => Ok(()),
    }
}
