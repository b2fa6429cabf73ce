//! Lists and disconnects the clients of all nodes and protocols.

mod connection;
pub(crate) mod held;

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

pub use self::connection::ClientConnection;
pub use self::held::HeldMessages;
use crate::base::reason;
use crate::control::Control;
use crate::control::node_calls::Responder;
use crate::raft::transport::PeerMethod;
use crate::wire::{internal as pb, v1};
use crate::{Admission, AuditLog, Permission, RequestContext, ServiceError};

const CLIENTS_SHOWN: usize = 1_000;
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the list of this node's connections.
pub struct ClientHandler {
    control: Arc<Control>,
    admission: Arc<Admission>,
    audit: Arc<AuditLog>,
    connections: Mutex<Vec<Weak<ClientConnection>>>,
}

fn sort_and_limit(list: &mut v1::ListClientsResponse) {
    let held = |client: &v1::ConnectedClient| client.consumers.iter().map(|consumer| consumer.held).sum::<u64>();
    list.clients
        .sort_by_key(|client| (Reverse(held(client)), client.connected_us));
    list.omitted += list.clients.len().saturating_sub(CLIENTS_SHOWN) as u64;
    list.clients.truncate(CLIENTS_SHOWN);
}

impl ClientHandler {
    pub(crate) fn new(control: Arc<Control>, admission: Arc<Admission>, audit: Arc<AuditLog>) -> Arc<Self> {
        let connections = Mutex::default();
        let handler = Arc::new(Self {
            control,
            admission,
            audit,
            connections,
        });
        handler.control.node_calls().serve(&handler);
        handler
    }

    /// Records that `context` belongs to a request on `connection`. The first request sets the protocol and the name.
    pub fn attach(&self, connection: &Arc<ClientConnection>, context: &RequestContext, protocol: &str, name: &[u8]) {
        context.set_connection(connection.clone());
        let mut identity = connection.identity.lock();
        context.user().clone_into(&mut identity.user);
        context.token_subject().clone_into(&mut identity.token_subject);
        if !identity.id.is_empty() {
            return;
        }
        let address = connection
            .address
            .map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
        identity.id = format!("{:012x}", rand::random::<u64>() >> 16);
        identity.address = address.map(|address| address.to_string()).unwrap_or_default();
        (identity.protocol, identity.connected_us) = (protocol.to_owned(), self.admission.now_us());
        drop(identity);
        connection.set_name(&String::from_utf8_lossy(name));
        let mut connections = self.connections.lock();
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
            let live = connections.len();
            connections.reserve(live);
        }
        connections.push(Arc::downgrade(connection));
    }

    /// Like [`attach`](Self::attach), if the listener has put the connection in the extensions of an HTTP request.
    pub fn attach_http(&self, head: &http::request::Parts, context: &RequestContext, protocol: &str) {
        if let Some(connection) = head.extensions.get() {
            let agent = head.headers.get(http::header::USER_AGENT);
            self.attach(
                connection,
                context,
                protocol,
                agent.map_or(&[], |agent| agent.as_bytes()),
            );
        }
    }

    pub async fn list_clients(
        &self,
        context: &RequestContext,
        request: v1::ListClientsRequest,
    ) -> Result<v1::ListClientsResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Admin)?;
        Ok(self.collect(request.filter, false).await)
    }

    pub async fn disconnect_client(
        &self,
        context: &RequestContext,
        request: v1::DisconnectClientRequest,
    ) -> Result<v1::DisconnectClientResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let client = self.find(&request.id, false).await?;
        let detail = format!("user {} at {}", client.user, client.address);
        self.audit
            .record(context, "client.disconnect", client.id, detail)
            .await?;
        let client = Some(self.find(&request.id, true).await?);
        Ok(v1::DisconnectClientResponse { client })
    }

    async fn find(&self, id: &str, disconnect: bool) -> Result<v1::ConnectedClient, ServiceError> {
        let list = self.collect(id.to_owned(), disconnect).await;
        list.clients.into_iter().find(|client| client.id == id).ok_or_else(|| {
            if list.silent_nodes.is_empty() {
                let message = format!("no connected client has the ID {id:?}; list them with `mainstem client ls`");
                return ServiceError::new(reason::CLIENT_NOT_FOUND, message);
            }
            let message = format!(
                "client {id:?} was not found, but {} did not respond",
                list.silent_nodes.join(", ")
            );
            ServiceError::new(reason::NODE_SILENT, message)
        })
    }

    async fn collect(&self, filter: String, disconnect: bool) -> v1::ListClientsResponse {
        let (call, mut all) = (
            pb::ClientsCall { filter, disconnect },
            v1::ListClientsResponse::default(),
        );
        for (node, list) in self.control.node_calls().call_all(self, call, NODE_TIMEOUT).await {
            let Some(mut list) = list else {
                all.silent_nodes.push(node);
                continue;
            };
            list.clients.iter_mut().for_each(|client| client.node.clone_from(&node));
            all.clients.extend(list.clients);
            all.omitted += list.omitted;
        }
        sort_and_limit(&mut all);
        all
    }
}

impl Responder for ClientHandler {
    const METHOD: PeerMethod = PeerMethod::Clients;
    type Call = pb::ClientsCall;
    type Response = v1::ListClientsResponse;

    async fn respond(&self, call: pb::ClientsCall) -> v1::ListClientsResponse {
        let connections = Vec::from_iter(self.connections.lock().iter().filter_map(Weak::upgrade));
        let mut list = v1::ListClientsResponse::default();
        for connection in connections.iter().filter(|connection| !connection.is_closed()) {
            let client = connection.describe(&call.filter);
            let client = client.filter(|client| !call.disconnect || client.id == call.filter);
            if call.disconnect && client.is_some() {
                connection.close();
            }
            list.clients.extend(client);
        }
        sort_and_limit(&mut list);
        list
    }
}
