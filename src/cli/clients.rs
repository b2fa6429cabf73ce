//! `mainstem client`: the connected clients.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::client::proto::{ClientConsumer, ConnectedClient, HeldRange};
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{show_count, show_time_s};

#[derive(Debug, Args)]
pub struct ClientArgs {
    #[command(subcommand)]
    command: ClientCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum ClientCommand {
    /// List the connections of all nodes, with the messages that they hold
    ///
    /// Messages from a fetch, from HTTP, from a NATS push consumer or from another region are not listed.
    #[command(visible_alias = "list")]
    Ls {
        /// Text in the protocol, user, token subject, address, name or STREAM/CONSUMER
        filter: Option<String>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Close a connection; the client may reconnect unless you revoke its key
    ///
    /// Its messages are redelivered after their ack wait, unless the client resumes its session first.
    #[command(visible_alias = "kick")]
    Disconnect {
        /// ID from `mainstem client ls`
        id: String,
    },
}

impl ClientArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            ClientCommand::Ls { filter, format } => {
                let list = client.list_clients(&filter.unwrap_or_default()).await?;
                if list.omitted > 0 {
                    output::warning(format!(
                        "{} more clients are not shown; give a filter",
                        show_count(list.omitted)
                    ));
                }
                if !list.silent_nodes.is_empty() {
                    output::warning(format!(
                        "no response from {}, whose clients are missing",
                        list.silent_nodes.join(", ")
                    ));
                }
                match format.format {
                    Format::Json => output::json(&Vec::from_iter(list.clients.iter().map(client_json))),
                    Format::Table => print_table(list.clients),
                }
            }
            ClientCommand::Disconnect { id } => {
                let ConnectedClient { user, address, .. } = client.disconnect_client(&id).await?;
                output::status(format!("disconnected user {user} at {address}"));
                Ok(())
            }
        }
    }
}

fn print_table(clients: Vec<ConnectedClient>) -> Result<(), Failure> {
    let mut table = output::table(&[
        "id",
        "?node",
        "protocol",
        "user",
        "address",
        "name",
        "?connected",
        ">?sessions",
        ">held",
        "consumers",
    ]);
    for client in clients {
        table.add_row([
            client.id,
            client.node,
            client.protocol,
            match client.token_subject.as_str() {
                "" => client.user,
                subject => format!(
                    "{} ({})",
                    client.user,
                    output::printable(subject.as_bytes(), usize::MAX)
                ),
            },
            client.address,
            output::printable(client.name.as_bytes(), 40),
            show_time_s(client.connected_us),
            show_count(client.sessions.into()),
            show_count(client.consumers.iter().map(|consumer| consumer.held).sum()),
            Vec::from_iter(client.consumers.iter().map(ToString::to_string)).join(", "),
        ]);
    }
    output::line(table)
}

fn client_json(client: &ConnectedClient) -> Value {
    let range = |range: &HeldRange| json!({"shard": range.shard, "sequence": range.sequence, "count": range.count});
    let consumer = |consumer: &ClientConsumer| {
        json!({
            "namespace": consumer.namespace,
            "stream": consumer.stream,
            "name": consumer.name,
            "held": consumer.held,
            "ranges": Vec::from_iter(consumer.ranges.iter().map(range)),
        })
    };
    json!({
        "id": client.id,
        "node": client.node,
        "protocol": client.protocol,
        "user": client.user,
        "token_subject": Some(&client.token_subject).filter(|subject| !subject.is_empty()),
        "address": client.address,
        "name": client.name,
        "connected_us": client.connected_us,
        "sessions": client.sessions,
        "consumers": Vec::from_iter(client.consumers.iter().map(consumer)),
    })
}
