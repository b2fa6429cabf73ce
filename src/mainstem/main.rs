//! The `mainstem` binary: the server and the command-line client.

use std::process::ExitCode;

use clap::Subcommand;
use mainstem::cli;
use mainstem::node::{self, DevArgs, ExtractArgs, RescueArgs, ServerArgs, build_info};
use rustix::fs::Mode;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Start a local node or cluster for development, and print example commands
    Dev(Box<DevArgs>),
    /// Run a node
    Server(Box<ServerArgs>),
    Rescue(RescueArgs),
    Extract(ExtractArgs),
}

fn main() -> ExitCode {
    // The Makefile sets this variable, because a source archive has no Git history.
    build_info::set_commit(option_env!("MAINSTEM_COMMIT").unwrap_or_default());
    cli::main(build_info::version(), run_node)
}

fn run_node(command: NodeCommand) -> ExitCode {
    // These commands write messages and secrets, also through RocksDB, which has no option for the mode of its files.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    match command {
        NodeCommand::Dev(args) => node::dev(&args, cli::default_server_is_overridden()),
        NodeCommand::Server(args) => node::server(&args),
        NodeCommand::Rescue(args) => node::rescue(&args).into(),
        NodeCommand::Extract(args) => node::extract(&args, cli::message_line).into(),
    }
}
