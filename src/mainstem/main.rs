//! The `mainstem` binary: the server and the command-line client.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use mainstem::cli;
use mainstem::node::{self, DevArgs, RescueArgs, ServerArgs, build_info};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A Raft-replicated stream store
#[derive(Debug, Parser)]
#[command(name = "mainstem", version = build_info::version(), max_term_width = 110, arg_required_else_help = true)]
struct Mainstem {
    #[command(flatten)]
    globals: cli::Globals,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a local node or cluster for development, and print example commands
    Dev(Box<DevArgs>),
    /// Run a node
    Server(Box<ServerArgs>),
    /// Recover the catalog from a stopped node, after a majority of its voters is permanently lost
    Rescue(RescueArgs),
    /// Same as --version
    #[command(hide = true)]
    Version,
    #[command(flatten)]
    Client(Box<cli::Command>),
}

fn main() -> ExitCode {
    // The Makefile sets this variable, because a source archive has no Git history.
    build_info::set_commit(option_env!("MAINSTEM_COMMIT").unwrap_or_default());
    let tree = cli::with_shorthands(Mainstem::command());
    let matches = match tree.clone().try_get_matches() {
        Ok(matches) => matches,
        Err(error) => return cli::report_parse_error(&tree, error),
    };
    let Mainstem { globals, command } = Mainstem::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let runs_a_node = !matches!(command, Command::Client(_) | Command::Version);
    if let Some(flag) = globals.given().filter(|_| runs_a_node) {
        let text = format!("{flag} applies only to client commands; set a node's address with --listen");
        Mainstem::command().error(ErrorKind::ArgumentConflict, text).exit();
    }
    match command {
        Command::Dev(args) => node::dev(&args, cli::default_server_is_overridden()),
        Command::Server(args) => node::server(&args),
        Command::Rescue(args) => node::rescue(&args).into(),
        Command::Version => {
            print!("{}", tree.render_version());
            ExitCode::SUCCESS
        }
        Command::Client(command) => cli::run(*command, &globals, tree, &matches),
    }
}
