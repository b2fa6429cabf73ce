//! Builds the shell commands that allow a denied request.

use std::borrow::Cow;

use super::grant::{Actions, CLUSTER_ACTIONS, action_name};
use crate::model::access::{ANONYMOUS, split_user_name};
use crate::wire::spec::DEFAULT_NAMESPACE;
use crate::wire::v1;

/// Quotes a word for a POSIX shell, unless it needs no quotes.
pub fn quote(word: &str) -> Cow<'_, str> {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(word);
    quoted.expect("only NUL cannot be quoted")
}

/// Formats an option. A value that starts with `-` is attached with `=`, so that it is not parsed as another option.
fn option(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!(" --{name}{separator}{}", quote(value))
}

fn create_command(user: &str) -> String {
    let has_no_key = user == ANONYMOUS || split_user_name(user).0.is_some();
    let flag = if has_no_key { " --no-key" } else { "" };
    format!("mainstem user create {}{flag}", quote(user))
}

/// Returns the command line that adds `grant` to a user. If the user does not exist, the command creates it first.
pub fn grant_command(user: &str, user_exists: bool, grant: &v1::Grant) -> String {
    let mut commands = Vec::new();
    if !user_exists {
        commands.push(create_command(user));
    }
    let on_streams: Actions = grant
        .actions()
        .filter(|action| !CLUSTER_ACTIONS.contains(action))
        .collect();
    if on_streams != Actions::default() {
        let mut options = String::new();
        for subject in grant.subjects.iter().filter(|subject| *subject != ">") {
            // The command line splits the value at unescaped commas.
            options += &option("subject", &subject.replace(',', r"\,"));
        }
        if !["", DEFAULT_NAMESPACE].contains(&grant.namespace.as_str()) {
            options += &option("namespace", &grant.namespace);
        }
        let (user, stream) = (quote(user), quote(&grant.stream));
        commands.push(if grant.stream.starts_with('-') {
            format!("mainstem grant {user} {on_streams}{options} -- {stream}")
        } else {
            format!("mainstem grant {user} {on_streams} {stream}{options}")
        });
    }
    for action in grant.actions().filter(|action| CLUSTER_ACTIONS.contains(action)) {
        commands.push(format!("mainstem grant {} {}", quote(user), action_name(action)));
    }
    commands.join(" && ")
}

/// Returns the command line that gives a role to a user. If the user does not exist, the command creates it.
pub fn role_command(user: &str, user_exists: bool, role: &str) -> String {
    if user_exists {
        format!("mainstem user edit {}{}", quote(user), option("add-role", role))
    } else {
        create_command(user) + &option("role", role)
    }
}
