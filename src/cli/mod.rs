//! The command line. Uses only the client; `main.rs` adds the commands that run a server.

mod annotations;
mod arguments;
mod bench;
mod certs;
mod cluster;
mod confirm;
mod connect;
mod consume;
mod consumer;
mod context;
mod copying;
mod counter;
mod equivalents;
mod failure;
mod flag_names;
mod gateway;
mod info;
mod input;
mod kv;
mod lock;
mod markdown;
mod mirror;
mod node;
mod output;
mod publish;
mod scheduled;
mod shard;
mod signals;
mod stream;
mod subscribe;
mod suggest;
mod table;
mod units;

use std::process::ExitCode;

use clap::Subcommand;

pub use arguments::{report_parse_error, with_shorthands};
pub use connect::Globals;
pub use failure::{Exit, Failure};

/// Every command but those that run a server.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create, list, change and remove streams, and look into them
    #[command(visible_alias = "str")]
    Stream(stream::StreamArgs),
    /// Publish messages: an argument, the lines of a file or of the standard input
    #[command(visible_alias = "publish")]
    Pub(Box<publish::PubArgs>),
    /// Read messages, and follow a stream
    #[command(visible_alias = "subscribe")]
    Sub(subscribe::SubArgs),
    /// Create, list, change and remove consumers: the cluster remembers what they have got and acknowledged
    #[command(visible_alias = "con")]
    Consumer(consumer::ConsumerArgs),
    Kv(kv::KvArgs),
    Counter(counter::CounterArgs),
    Lock(lock::LockArgs),
    /// Get the messages of a consumer, and acknowledge them
    Consume(consume::ConsumeArgs),
    /// Inspect the cluster: nodes, leaders, replicas, quorums, and changes in progress
    Cluster(cluster::ClusterArgs),
    /// List shards, and move their leaders and replicas
    Shard(shard::ShardArgs),
    /// List nodes, take them out of use, and back in
    Node(node::NodeArgs),
    /// Link this cluster to others, so that their streams are reached from here
    Gateway(gateway::GatewayArgs),
    /// Copy streams of other clusters, and fail over to this cluster when theirs is lost
    Mirror(mirror::MirrorArgs),
    /// Make certificates to try gateways with TLS
    Certs(certs::CertsArgs),
    /// Measure publishing and reading
    Bench(bench::BenchArgs),
    /// Keep the addresses of clusters, so that they are typed once
    #[command(visible_alias = "ctx")]
    Context(context::ContextArgs),
    /// Show a server's version, features, limits and alarms
    Info(info::InfoArgs),
    /// Print a completion script for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the reference of the command line as Markdown
    #[command(hide = true)]
    HelpMarkdown,
}

/// Whether a command without a server uses another one than that of `mainstem dev`: from a context or the environment.
pub fn goes_elsewhere() -> bool {
    connect::goes_elsewhere()
}

/// Runs a command to completion. `globals` are the flags before the command, `tree` is the definition of the whole
/// command line, and `matches` is the result of parsing with it.
pub fn run(command: Command, globals: &Globals, tree: clap::Command, matches: &clap::ArgMatches) -> ExitCode {
    match arguments::reject_empty(&tree, matches).and_then(|()| execute(command, globals, tree)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn execute(command: Command, globals: &Globals, mut tree: clap::Command) -> Result<(), Failure> {
    match command {
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut tree, "mainstem", &mut script);
            output::data(&script)
        }
        Command::HelpMarkdown => output::data(markdown::reference(&mut tree).as_bytes()),
        Command::Context(args) => args.run(),
        Command::Certs(args) => args.run(),
        Command::Stream(args) => block_on(args.run(globals)),
        Command::Pub(args) => block_on(args.run(globals)),
        Command::Sub(args) => block_on(args.run(globals)),
        Command::Consumer(args) => block_on(args.run(globals)),
        Command::Kv(args) => block_on(args.run(globals)),
        Command::Counter(args) => block_on(args.run(globals)),
        Command::Lock(args) => block_on(args.run(globals)),
        Command::Consume(args) => block_on(args.run(globals)),
        Command::Bench(args) => block_on(args.run(globals)),
        Command::Cluster(args) => block_on(args.run(globals)),
        Command::Shard(args) => block_on(args.run(globals)),
        Command::Node(args) => block_on(args.run(globals)),
        Command::Gateway(args) => block_on(args.run(globals)),
        Command::Mirror(args) => block_on(args.run(globals)),
        Command::Info(args) => block_on(args.run(globals)),
    }
}

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::new(Exit::Failed, format!("cannot start: {e}")))?;
    let ended = runtime.block_on(command);
    // A thread may wait for input that never arrives.
    runtime.shutdown_background();
    ended
}
