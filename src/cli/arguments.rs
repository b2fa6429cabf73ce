//! Rules that apply to the arguments of every client command.

use clap::{ArgMatches, Command};

use super::failure::Failure;

/// Arguments for which an empty value has a meaning of its own, or is checked elsewhere.
const MAY_BE_EMPTY: &[&str] = &[
    "message",
    "value",
    "delimiter",
    "description",
    "command",
    "prefix",
    "namespace",
    "server",
    "global_server",
];

/// Rejects empty values. In the protocol, an empty string often means "all" or "any", so an unset shell variable would
/// silently widen a command.
pub(super) fn reject_empty(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        // Without a stream name, the server routes a published message by its subject.
        if MAY_BE_EMPTY.contains(&id) || (command.get_name(), id) == ("pub", "stream") {
            continue;
        }
        let is_given = matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
        if is_given && matches.get_raw(id).into_iter().flatten().any(|value| value.is_empty()) {
            let name = arg
                .get_long()
                .map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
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
