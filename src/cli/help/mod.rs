//! The layout of the help pages.
//!
//! The layout is applied only to print help. Parsing, completions and man pages use the unchanged command tree, so they
//! include every flag.

mod pages;

use clap::{Arg, Args as _, Command};

use super::connect::Connect;
use super::entry;

/// The top-level commands, by task. The client-only build omits the first group.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Server commands", &["dev", "server", "deploy"]),
    ("Messaging commands", &["stream", "pub", "sub", "consumer", "consume"]),
    ("Key-value commands", &["kv", "counter", "lock"]),
    ("Cluster commands", &["info", "cluster", "node", "shard", "client"]),
    ("Multi-region commands", &["gateway", "mirror", "region", "certs"]),
    (
        "Backup and recovery commands",
        &["backup", "import", "rescue", "extract", "quarantine"],
    ),
    (
        "Access control commands",
        &[
            "login", "logout", "access", "user", "role", "grant", "revoke", "key", "issuer", "quota",
        ],
    ),
    (
        "Other commands",
        &["apply", "export", "context", "bench", "completions", "help"],
    ),
];

const FOOTER: &str = "Start with `mainstem dev`. Run `mainstem COMMAND --help` for details.";
const CLIENT_ONLY_FOOTER: &str = "This is the client-only build. `dev`, `server`, `deploy`, `rescue` and `extract` need the full binary.\n\
    Run `mainstem COMMAND --help` for details.";

const DEV_EXAMPLES: &str = "  \
  mainstem dev                  One node, with its data in ./mainstem-data
  mainstem dev --ephemeral      One node whose data is removed on exit
  mainstem dev --nodes 3        A cluster of three nodes
  mainstem dev --regions eu,us  Two linked clusters
  mainstem dev --nats           One node that also serves NATS clients";

/// The flags of `mainstem server` that `mainstem dev --help` shows, with the defaults of `mainstem dev`.
const DEV_SETTINGS: &[(&str, &str)] = &[
    (
        "data-dir",
        "Data directory [default: ./mainstem-data, or a temporary directory for several nodes]",
    ),
    (
        "listen",
        "Address for clients and the console [default: 127.0.0.1:7411]",
    ),
    (
        "monitor-listen",
        "Address for the health checks and metrics of a single node [default: 127.0.0.1:7413]",
    ),
    (
        "log-level",
        "Log filter: off, error, warn, info, debug or trace [default: warn for a single node]",
    ),
];

/// Returns a copy of the command tree that prints help in this layout.
pub(super) fn with_layout(tree: &Command) -> Command {
    // Building the tree adds the `help` command.
    let mut built = tree.clone();
    built.build();
    let (groups, footer) = if entry::is_client_only(tree) {
        (&GROUPS[1..], CLIENT_ONLY_FOOTER)
    } else {
        (GROUPS, FOOTER)
    };
    let groups: String = groups
        .iter()
        .map(|(title, names)| group(&built, title, names))
        .collect();
    let header = tree.get_styles().get_header();
    let connection = connection_options();
    pages::apply(tree.clone())
        .mut_args(|flag| flag.hide(true))
        .help_template(format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{connection}{header}Options:{header:#}\n{{options}}{{after-help}}"
        ))
        .after_help(footer)
        .mut_subcommands(|command| match (command.get_name(), tree.find_subcommand("server")) {
            ("dev", Some(server)) => dev(command, server),
            _ => command,
        })
}

pub(super) fn is_connection_flag(flag: &Arg) -> bool {
    flag.get_help_heading() == Some("Connection")
}

/// Renders the flags that all client commands share.
fn connection_options() -> String {
    let help = Connect::augment_args(Command::new("connection"))
        .mut_args(|flag| flag.help_heading("Connection options, before or after the command"))
        .disable_help_flag(true)
        .max_term_width(110)
        .help_template("{all-args}")
        .render_help();
    format!("{}\n", help.ansi())
}

/// Renders a group as the help of a command of its own, because clap supports only one heading for subcommands.
fn group(tree: &Command, title: &'static str, names: &[&str]) -> String {
    let commands = names.iter().filter_map(|name| tree.find_subcommand(name)).enumerate();
    let help = Command::new(title)
        .subcommands(commands.map(|(index, command)| command.clone().display_order(index)))
        .subcommand_help_heading(title)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .max_term_width(110)
        .help_template("{all-args}")
        .render_help();
    format!("{}\n", help.ansi())
}

fn dev(command: Command, server: &Command) -> Command {
    let shorten = |arg: Arg| {
        if let Some((_, help)) = DEV_SETTINGS.iter().find(|(flag, _)| arg.get_long() == Some(flag)) {
            arg.help(*help).long_help(None).help_heading(None)
        } else if server.get_arguments().any(|shared| shared.get_id() == arg.get_id()) {
            arg.hide(true)
        } else {
            arg
        }
    };
    let header = *command.get_styles().get_header();
    command
        .mut_args(shorten)
        .help_template(format!(
            "{{about}}\n\n{header}Examples:{header:#}\n{DEV_EXAMPLES}\n\n\
             {{usage-heading}} {{usage}}\n\n{{all-args}}{{after-help}}"
        ))
        .after_help("`mainstem dev` also accepts the options that `mainstem server --help` lists.")
}
