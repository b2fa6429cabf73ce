//! The entry point of both binaries: the full `mainstem`, and the client-only build.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use super::connect::Globals;
use super::failure::Failure;
use super::{Command, arguments};

/// A Raft-replicated stream store
#[derive(Debug, Parser)]
#[command(name = "mainstem", max_term_width = 110, arg_required_else_help = true)]
struct Mainstem<N: Subcommand> {
    #[command(flatten)]
    globals: Globals,
    #[command(subcommand)]
    command: AnyCommand<N>,
}

#[derive(Debug, Subcommand)]
enum AnyCommand<N: Subcommand> {
    #[command(flatten)]
    Node(N),
    /// Same as --version
    #[command(hide = true)]
    Version,
    #[command(flatten)]
    Client(Box<Command>),
}

/// Parses the process's arguments and runs the command. `N` has the commands that run a node, and is
/// `!` in the client-only build.
pub fn main<N: Subcommand>(version: &'static str, run_node: impl FnOnce(N) -> ExitCode) -> ExitCode {
    let mut tree = arguments::with_shorthands(Mainstem::<N>::command().version(version));
    let words = arguments::with_command_first(&tree, std::env::args_os().collect());
    let matches = match tree.clone().try_get_matches_from(&words) {
        Ok(matches) => matches,
        Err(error) => return arguments::report_parse_error(&tree, &words, error),
    };
    let Mainstem { globals, command } = Mainstem::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match command {
        AnyCommand::Node(command) => {
            if let Some(flag) = globals.given() {
                let text = format!("{flag} applies only to client commands; set a node's address with --listen");
                tree.error(ErrorKind::ArgumentConflict, text).exit();
            }
            run_node(command)
        }
        AnyCommand::Version => {
            print!("{}", tree.render_version());
            ExitCode::SUCCESS
        }
        AnyCommand::Client(command) => super::run(*command, &globals, tree, &matches),
    }
}

/// Returns whether this is the command tree of the client-only build.
pub(super) fn is_client_only(tree: &clap::Command) -> bool {
    tree.find_subcommand("server").is_none()
}

/// Fails if a top-level command needs the server, and this build does not have it.
pub(super) fn require_available(tree: &clap::Command, name: &str) -> Result<(), Failure> {
    // `deploy` validates the configurations that it generates with `mainstem server`.
    if is_client_only(tree) && ["dev", "server", "rescue", "extract", "deploy"].contains(&name) {
        let message = format!("`mainstem {name}` needs the server, and this is the client-only build");
        return Err(Failure::usage(message).hint("use the full `mainstem` binary on Linux, or its container image"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::{Exit, help};

    #[test]
    fn client_only_build_explains_the_missing_commands() {
        let tree = Mainstem::<!>::command();
        let help = help::with_layout(&tree).render_help().to_string();
        assert!(help.contains("Messaging commands:") && help.contains("client-only build"));
        assert!(!help.contains("Server commands:") && !help.contains("Start with"));

        assert!(require_available(&tree, "stream").is_ok());
        assert_eq!(
            require_available(&tree, "dev")
                .expect_err("the command needs the full binary")
                .exit,
            Exit::Usage
        );
        let full = tree.subcommand(clap::Command::new("server"));
        assert!(require_available(&full, "deploy").is_ok());
    }
}
