//! Opens the gRPC stream of a session, preferably at the stream's leader.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{In, Out, Session, connection_lost};
use crate::config::GRPC_MESSAGE_BYTES_MAX;
use crate::connection::Inbox;
use crate::consumer::transport::{Transport, request};
use crate::error::ClientError;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::consumer_service_client::ConsumerServiceClient;

/// Capacity of the outgoing frame queue.
const FRAME_QUEUE_LEN: usize = 16;

impl Session {
    /// A session at the leader saves two network hops per delivery. Only the first session looks for the leader, because
    /// probing a leader that has just failed would delay the acks that a later session must resend.
    pub(super) async fn connect(&mut self) -> Result<(Transport, v1::ConsumeOpened), ClientError> {
        let mut prefer_leader = self.consumer_id == 0 && self.connection.config.learn_nodes;
        loop {
            match self.send_open(prefer_leader).await? {
                (transport, In::Opened(opened)) => return Ok((transport, opened)),
                (_, In::GoAway(away)) if prefer_leader => {
                    prefer_leader = false;
                    if let Some(leader) = away.addresses.first()
                        && let Some(index) = self.connection.probe(leader).await
                    {
                        self.connection.prefer(&self.stream, index);
                    }
                }
                _ => {
                    return Err(ClientError::bad_response(
                        "the first frame of the session was not `opened`",
                    ));
                }
            }
        }
    }

    /// Starts a session, and returns the server's first frame.
    async fn send_open(&mut self, prefer_leader: bool) -> Result<(Transport, In), ClientError> {
        let connection = &self.connection;
        let (address, channel) = connection.session_channel(&self.stream)?;
        let (probe_channel, used) = (channel.clone(), channel.clone());
        let open = message!(v1::ConsumeOpen {
            namespace: connection.config.namespace.clone(),
            stream: self.stream.clone(),
            consumer: self.name.clone(),
            priority: self.options.priority,
            min_behind: self.options.min_behind,
            min_ack_pending: self.options.min_ack_pending,
            client: self.options.client.clone(),
            prefer_leader,
            resume_token: self.resume_token.clone(),
            credit: Some(message!(v1::ReadCredit {
                messages: if self.is_on_demand() {
                    u64::from(self.has_requested)
                } else {
                    self.credit.messages.saturating_sub(self.buffered.messages)
                },
                bytes: self.credit.bytes.saturating_sub(self.buffered.bytes),
            })),
        });
        let opening = async {
            let (requests, receiver) = mpsc::channel(FRAME_QUEUE_LEN);
            requests
                .try_send(request(Out::Open(open)))
                .expect("the channel is empty");
            let mut client = ConsumerServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            let frames = client.consume_session(ReceiverStream::new(receiver)).await?;
            let mut frames = Inbox::new(frames.into_inner(), used);
            match frames.message(None).await?.and_then(|response| response.frame) {
                Some(opened) => {
                    let transport = Transport {
                        requests,
                        frames,
                        address,
                    };
                    Ok((transport, opened))
                }
                None => Err(connection_lost("the server closed the session before opening it")),
            }
        };
        let opening = connection.unless_unresponsive(probe_channel.clone(), opening);
        let opened = match tokio::time::timeout(connection.config.call_timeout, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(connection_lost("timed out while opening the session")),
        };
        let (transport, opened) = match connection.verify_session(address, &probe_channel, opened).await {
            Ok(opened) => opened,
            Err(error) => {
                connection.discover_and_fail_over(address, probe_channel, &error).await;
                return Err(connection.explain(error));
            }
        };
        connection.mark_reachable(address);
        connection.discover_nodes(address, probe_channel).await;
        Ok((transport, opened))
    }
}
