//! Decides which cluster serves an operation. Only this cluster's state is consulted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::call::{Call, Kind};
use crate::Nats;
use crate::base::reason;
use crate::jetstream::api::Account;
use crate::service::{RequestContext, StreamView};
use crate::wire::internal::CopyRole;

/// Time for which the state of a mirror's consumer is reused.
const CACHE_LIFETIME: Duration = Duration::from_secs(2);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn is_mirror(stream: &StreamView) -> bool {
    stream.copy.as_ref().is_some_and(|copy| copy.role() == CopyRole::Mirror)
}

impl Nats {
    /// Returns the other cluster that a stream's name refers to, through a local copy or a link that shares names.
    pub(in crate::jetstream) fn remote_writer(&self, namespace: &str, name: &str) -> Option<Arc<str>> {
        let remote = self.service.remote_stream(namespace, name)?;
        (remote.shared || self.service.stream_for_name(namespace, name).is_some()).then_some(remote.cluster)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConsumerState {
    Active,
    Standby,
    Unknown,
}

#[derive(Default)]
pub(super) struct Locator {
    /// By stream, consumer, and the revision of the stream's role.
    consumers: HashMap<(String, String, u64), ConsumerState>,
    expires: Option<Instant>,
}

impl Locator {
    /// Returns the cluster that serves an operation, or `None` for this cluster. A domain turns shared names off.
    pub async fn locate(&mut self, account: Account<'_>, call: &Call, has_domain: bool) -> Option<Arc<str>> {
        let namespace = &account.access.namespace;
        let writer = account.nats.remote_writer(namespace, &call.stream)?;
        let Some(copy) = account.service().stream_for_name(namespace, &call.stream) else {
            return (!has_domain).then_some(writer);
        };
        let is_shared = !has_domain && account.service().shares_names(&writer);
        let is_remote = match call.kind {
            Kind::Publish | Kind::Purge => true,
            Kind::ChangeStream | Kind::Other => is_shared,
            // A fenced copy is outdated.
            Kind::ChangeConsumer | Kind::Read | Kind::Pull | Kind::Ack if !is_mirror(&copy) => true,
            Kind::ChangeConsumer | Kind::Read | Kind::Pull | Kind::Ack => {
                match self.consumer_state(account, &copy, call).await {
                    ConsumerState::Active => false,
                    ConsumerState::Standby => is_shared || matches!(call.kind, Kind::Pull | Kind::Ack),
                    ConsumerState::Unknown => is_shared,
                }
            }
        };
        is_remote.then_some(writer)
    }

    async fn consumer_state(&mut self, account: Account<'_>, mirror: &StreamView, call: &Call) -> ConsumerState {
        if call.consumer.is_empty() {
            return ConsumerState::Unknown;
        }
        if account.ordered(&call.stream, &call.consumer).is_some() {
            return ConsumerState::Active;
        }
        if self.expires.is_none_or(|expires| expires <= Instant::now()) {
            self.consumers.clear();
            self.expires = Some(Instant::now() + CACHE_LIFETIME);
        }
        let key = (call.stream.clone(), call.consumer.clone(), mirror.copy_revision.get());
        let state = match self.consumers.remove(&key) {
            Some(state) => state,
            None => {
                let (delivery, namespace) = (&account.nats.service.delivery, &account.access.namespace);
                let bind = delivery.bind(RequestContext::system(), namespace, &call.stream, &call.consumer);
                match timeout(LOOKUP_TIMEOUT, Box::pin(bind)).await {
                    Ok(Ok(_)) => ConsumerState::Active,
                    Ok(Err(error)) if matches!(error.reason, reason::STREAM_IS_MIRROR | reason::HANDING_OVER) => {
                        ConsumerState::Standby
                    }
                    // A mirror that is being created serves no consumers. This state is too brief to cache.
                    Ok(Err(error)) if error.reason == reason::STREAM_CREATING => return ConsumerState::Unknown,
                    Ok(Err(error)) if error.retry == crate::base::RetryClass::CannotWork => ConsumerState::Unknown,
                    // The consumer may be local, and the writer may have another one with the same name.
                    Ok(Err(_)) | Err(_) => ConsumerState::Active,
                }
            }
        };
        if call.kind != Kind::ChangeConsumer {
            self.consumers.insert(key, state);
        }
        state
    }
}
