//! JetStream across linked clusters.
//!
//! A connection's [`Router`] passes the operations that may belong to another cluster to its [`Forwarder`], whose task
//! sends them through tunnels. The other cluster executes them in an ordinary [`Session`](super::Session).
//!
//! - **Order.** The forwarder keeps each publish until its outcome arrives. A cluster that is not the writer redirects
//!   the publish, and all later ones until the sender has none in flight. The sender then resends them in order.
//! - **Acks** return to the cluster that delivered the message. Acks from another connection are routed by the stream's
//!   name.
//! - **Pull requests** follow a failover. The old writer returns each request to its forwarder, which requests the
//!   remaining batch, bytes and expiry from the new writer as the same user.
//! - **Pull requests that cannot be rerouted** end with status 408 and their unused counts, so that the client pulls
//!   again. nats-py 2.17 does so only after its fetch has timed out. This applies to a lost tunnel, ordered consumers
//!   and `+NXT` acks.

mod call;
mod failover;
mod forwarder;
mod host;
mod list;
mod locate;
mod operation;
mod router;
mod subjects;
mod task;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use tokio::sync::watch;

pub(crate) use self::forwarder::Forwarder;
pub(super) use self::host::reject;
pub(crate) use self::router::Router;
use self::subjects::RemoteSubjects;
pub(crate) use self::subjects::poll_subjects;
use super::api::Account;
use crate::bus::{Envelope, EnvelopeKind, Message, Outbox};
use crate::service::nats_links::{NatsLinks, Responses};
use crate::service::{LinkOperation, ServiceError};

/// The state that a node's connections share.
pub(crate) struct Regions {
    pub links: Arc<dyn NatsLinks>,
    subjects: RemoteSubjects,
    /// Notified when the deliver subjects of other clusters change.
    pub deliver_subjects_changed: watch::Sender<()>,
    /// The size of all unfinished operations.
    bytes: AtomicUsize,
}

impl Regions {
    pub fn new(links: Arc<dyn NatsLinks>) -> Self {
        Self {
            links,
            subjects: RemoteSubjects::default(),
            deliver_subjects_changed: watch::Sender::new(()),
            bytes: AtomicUsize::new(0),
        }
    }
}

/// The sending half of a tunnel. Dropping it ends the tunnel after the queued frames.
struct Requests(Arc<Outbox>);

impl Drop for Requests {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Account<'_> {
    fn open_tunnel(&self, cluster: &str) -> Result<(Requests, Responses), ServiceError> {
        let outbox = self.nats.bus.new_outbox();
        let responses = self.nats.regions.links.open(self.context(), cluster, outbox.chunks())?;
        let message = Message {
            namespace: &self.access.namespace,
            ..Message::default()
        };
        Envelope::new(EnvelopeKind::Open, 0).with_message(message).send(&outbox);
        Ok((Requests(outbox), responses))
    }

    /// Checks the link's rights if the client is connected to another cluster.
    pub(super) fn check_link(&self, operation: LinkOperation) -> Result<(), ServiceError> {
        match &self.access.link {
            Some(cluster) => self.service().check_link(cluster, operation),
            None => Ok(()),
        }
    }
}
