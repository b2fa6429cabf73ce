//! Keeps the client away from servers of unrelated clusters.
//!
//! Nodes advertise addresses that are valid in their own network. From the client's network, the same address may lead
//! to another cluster or to an unrelated service. A configured address can also pass to another cluster, but may belong
//! to a linked one. Each request names the clusters that it is meant for, so that any other cluster rejects it.

use std::time::Instant;

use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

use super::key::RELOAD_INTERVAL;
use super::{Bearer, Channel, Connection, DISCOVERY_INTERVAL, PROBE_TIMEOUT};
use crate::error::{ClientError, RetryClass, reason};
use crate::wire::v1::server_service_client::ServerServiceClient;
use crate::wire::{
    BATCH_VERSION_HEADER, CLUSTER_HEADER, CLUSTER_ID_HEADER, CODECS_HEADER, KNOWN_CLUSTERS_HEADER, RENEWAL_ID_HEADER,
    v1,
};

/// Maximum number of clusters that a client remembers.
const KNOWN_CLUSTERS_MAX: usize = 8;

/// The clusters that have served the client, oldest first.
#[derive(Debug, Default)]
pub(super) struct KnownClusters {
    /// The ID and the name of each cluster, separated by a comma.
    entries: Vec<String>,
    header: Option<MetadataValue<Ascii>>,
}

impl KnownClusters {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn add(&mut self, info: &v1::GetServerInfoResponse) {
        let entry = format!("{},{}", info.cluster_id, info.cluster);
        if info.cluster_id.is_empty() || self.entries.contains(&entry) {
            return;
        }
        if self.entries.len() == KNOWN_CLUSTERS_MAX {
            self.entries.remove(0);
        }
        self.entries.push(entry);
        self.header = self.entries.join(",").parse().ok();
    }
}

/// The intended recipient of a call and the caller's credential, sent as request headers.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    /// The ID of the cluster that advertised the address. Servers of any other cluster reject the call.
    cluster_id: Option<MetadataValue<Ascii>>,
    /// The value of [`KNOWN_CLUSTERS_HEADER`].
    known: Option<MetadataValue<Ascii>>,
    /// The name of a linked cluster, to which the server forwards the calls.
    linked: Option<MetadataValue<Ascii>>,
    /// The key or token, and its generation when the call was prepared.
    pub(super) credential: Option<(Bearer, u64)>,
    /// The secret by which the server finds a session to renew.
    pub(super) renewal_id: Option<MetadataValue<Ascii>>,
}

impl Destination {
    /// Removes the linked cluster, so that the server at the other end handles the call itself.
    pub(super) fn direct(self) -> Self {
        Self { linked: None, ..self }
    }

    /// Adds a renewal ID if the credential can change.
    pub(super) fn renewable(mut self) -> Self {
        if self.credential.as_ref().is_some_and(|(bearer, _)| bearer.can_change()) {
            let id = uuid::Uuid::new_v4().simple().to_string();
            let mut id: MetadataValue<Ascii> = id.parse().expect("hexadecimal digits are ASCII");
            id.set_sensitive(true);
            self.renewal_id = Some(id);
        }
        self
    }

    /// Returns the destination of a session's `RenewSessions` calls.
    pub(super) fn for_renewal(self) -> Self {
        Self {
            renewal_id: None,
            ..self.direct()
        }
    }
}

impl Interceptor for Destination {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(cluster_id) = &self.cluster_id {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, cluster_id.clone());
        }
        if let Some(known) = &self.known {
            request.metadata_mut().insert(KNOWN_CLUSTERS_HEADER, known.clone());
        }
        if let Some(linked) = &self.linked {
            request.metadata_mut().insert(CLUSTER_HEADER, linked.clone());
        }
        if let Some((bearer, _)) = &self.credential {
            request.metadata_mut().insert("authorization", bearer.header());
        }
        if let Some(id) = &self.renewal_id {
            request.metadata_mut().insert(RENEWAL_ID_HEADER, id.clone());
        }
        request
            .metadata_mut()
            .insert(BATCH_VERSION_HEADER, MetadataValue::from_static("2"));
        request
            .metadata_mut()
            .insert(CODECS_HEADER, MetadataValue::from_static("lz4,zstd"));
        Ok(request)
    }
}

impl Connection {
    /// Returns whether the address was configured. Such an address may belong to a linked cluster.
    fn is_configured(&self, index: usize) -> bool {
        index < self.config.addresses.len()
    }

    pub(super) fn destination(&self, index: usize) -> Destination {
        let cluster = if self.is_configured(index) {
            None
        } else {
            Some(self.discovery.lock().cluster.clone()).filter(|cluster| !cluster.is_empty())
        };
        let bearer = self.bearer.as_ref();
        let credential = bearer.map(|bearer| (bearer.clone(), bearer.reload(RELOAD_INTERVAL)));
        Destination {
            cluster_id: cluster.and_then(|cluster| cluster.parse().ok()),
            known: self.known_clusters.lock().header.clone(),
            linked: self.linked.clone(),
            credential,
            renewal_id: None,
        }
    }

    /// Returns whether the server at `index` belongs to the client's cluster, judging by the cluster ID in its `info`.
    pub(super) fn verify_cluster(&self, index: usize, info: &v1::GetServerInfoResponse) -> bool {
        if info.cluster_id.is_empty() {
            // Accept a server that has just started and does not know its cluster ID yet.
            return true;
        }
        let mut learned = self.discovery.lock();
        if self.is_configured(index) {
            learned.cluster.clone_from(&info.cluster_id);
            self.known_clusters.lock().add(info);
        }
        let is_known = learned.cluster.is_empty() || learned.cluster == info.cluster_id;
        drop(learned);
        if is_known {
            *self.address(index).verified.lock() = Some(Instant::now());
        }
        is_known
    }

    /// Updates the node list from `info` if it describes this client's cluster.
    pub(crate) fn apply_server_info(&self, info: &v1::GetServerInfoResponse) {
        if self.discovery.lock().cluster == info.cluster_id {
            self.set_nodes(&info.nodes);
        }
    }

    async fn is_foreign(&self, index: usize, channel: &Channel) -> bool {
        let is_recent = |at: Instant| at.elapsed() < DISCOVERY_INTERVAL;
        if self.is_configured(index) || self.address(index).verified.lock().is_some_and(is_recent) {
            return false;
        }
        let mut client = ServerServiceClient::new(channel.clone());
        let request = client.get_server_info(v1::GetServerInfoRequest::default());
        match tokio::time::timeout(PROBE_TIMEOUT, request).await {
            Ok(Ok(response)) => !self.verify_cluster(index, response.get_ref()),
            // An unrelated service may not implement this method at all. A node checks the cluster ID before the
            // credential, so a node that rejects the credential belongs to this cluster.
            Ok(Err(status)) => {
                let error = ClientError::from(status);
                (error.retry == RetryClass::CannotWork && !error.is_credential_rejected())
                    || error.reason == reason::NOT_THIS_CLUSTER
            }
            Err(_) => false,
        }
    }

    fn foreign_server_error(&self, index: usize) -> ClientError {
        let message = format!(
            "the server at {} does not belong to this cluster",
            self.address(index).name
        );
        ClientError::local(Code::Unavailable, reason::NOT_THIS_CLUSTER, message)
    }

    /// Replaces a permanent error with the retryable `NOT_THIS_CLUSTER` if the server that sent it does not belong to
    /// the client's cluster.
    pub(crate) async fn verify_error(&self, index: usize, channel: &Channel, error: ClientError) -> ClientError {
        if error.reason == reason::BAD_CREDENTIAL && channel.has_newer_credential() {
            super::renewal::rotated(&error.message).into()
        } else if error.retry == RetryClass::CannotWork && self.is_foreign(index, channel).await {
            self.foreign_server_error(index)
        } else {
            self.check_rejection(index, error)
        }
    }

    /// Makes the rejection of a key retryable if only other servers have accepted the key. The configured addresses can
    /// include another region, in which the key is not valid.
    fn check_rejection(&self, index: usize, error: ClientError) -> ClientError {
        if error.reason != reason::BAD_CREDENTIAL || !self.is_configured(index) {
            return error;
        }
        let address = self.address(index);
        let accepted = self.accepted.lock();
        if accepted.is_empty() || accepted.contains(&address.name) {
            return error;
        }
        let message = format!(
            "the server at {} rejects a key that other servers have accepted: {}",
            address.name, error.message
        );
        ClientError::local(Code::Unavailable, reason::NOT_THIS_CLUSTER, message)
    }

    /// Checks the result of opening a session. Fails with `NOT_THIS_CLUSTER` if the server does not belong to the
    /// client's cluster, even if the session opened.
    pub(crate) async fn verify_session<T>(
        &self,
        index: usize,
        channel: &Channel,
        opened: Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        match opened {
            Ok(_) if self.is_foreign(index, channel).await => Err(self.foreign_server_error(index)),
            Ok(opened) => Ok(opened),
            Err(error) => Err(self.verify_error(index, channel, error).await),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Message;
    use crate::testing::{Fault, MockServer};

    /// The cluster advertises an address that leads to a different server from the client's network.
    #[tokio::test]
    async fn foreign_servers_are_not_used() {
        for rejection in [None, Some((Code::Unimplemented, "no such service"))] {
            let (own, other) = (MockServer::start(1).await, MockServer::start(1).await);
            other.state.lock().cluster = "other".to_owned();
            other.state.lock().reject_open = rejection;
            {
                let mut state = own.state.lock();
                state.cluster = "own".to_owned();
                state.others = vec![own.address.to_string(), other.address.to_string()];
            }
            let client = own.client();
            let publisher = client.publisher("s").open().await.unwrap();
            for n in 0..10 {
                if n % 3 == 0 {
                    own.state.lock().faults.push_back(Fault::Break);
                }
                let ack = publisher.publish(&Message::new("s", n.to_string())).await.unwrap();
                ack.await.unwrap();
            }
            assert_eq!(own.stored()[0].len(), 10);
            assert_eq!(other.stored()[0].len(), 0);
            own.state.lock().break_reads_after = Some(4);
            let mut reader = client.reader("s").stop_at_tail().open().await.unwrap();
            for n in 1..=10 {
                assert_eq!(reader.next().await.unwrap().unwrap().sequence, n);
            }
            assert!(client.connection.discovery.lock().cluster == "own");
        }
    }
}
