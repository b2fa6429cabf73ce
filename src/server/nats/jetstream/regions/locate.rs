//! Finds the cluster that serves an operation. Only this cluster's state is consulted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::call::{Call, Kind};
use crate::Nats;
use crate::base::reason;
use crate::jetstream::api::Account;
use crate::service::region_choice::{LocalConsumer, LocalCopy, Need, RegionChoice, RegionFacts};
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

#[derive(Default)]
pub(super) struct Locator {
    /// By stream, consumer, and the revision of the stream's role.
    consumers: HashMap<(String, String, u64), LocalConsumer>,
    expires: Option<Instant>,
}

impl Locator {
    /// Returns the cluster that serves an operation, or `None` for this cluster. A domain turns shared names off.
    pub async fn locate(&mut self, account: Account<'_>, call: &Call, has_domain: bool) -> Option<Arc<str>> {
        let namespace = &account.access.namespace;
        let writer = account.nats.remote_writer(namespace, &call.stream)?;
        let stream = account.service().stream_for_name(namespace, &call.stream);
        let copy = match &stream {
            None => LocalCopy::Absent,
            Some(stream) if is_mirror(stream) => LocalCopy::Mirror,
            Some(_) => LocalCopy::Fenced,
        };
        // NATS clients do not follow redirects, so operations on messages follow any link.
        let (need, follows_any_link) = match call.kind {
            Kind::Publish | Kind::Purge => (Need::Write, true),
            Kind::ChangeStream | Kind::Other => (Need::Write, false),
            Kind::ChangeConsumer | Kind::Read | Kind::Pull | Kind::Ack if copy == LocalCopy::Fenced => {
                (Need::Scan, true)
            }
            Kind::ChangeConsumer | Kind::Read => (Need::ActiveConsumer, false),
            Kind::Pull | Kind::Ack => (Need::ActiveConsumer, true),
        };
        let shares_names = !has_domain && (stream.is_none() || account.service().shares_names(&writer));
        let facts = RegionFacts {
            copy,
            need,
            shares_names,
            follows_any_link,
        };
        let mut choice = facts.choose(None);
        if let (RegionChoice::DependsOnConsumer, Some(mirror)) = (choice, &stream) {
            choice = facts.choose(Some(self.consumer_state(account, mirror, call).await));
        }
        (choice != RegionChoice::Local).then_some(writer)
    }

    async fn consumer_state(&mut self, account: Account<'_>, mirror: &StreamView, call: &Call) -> LocalConsumer {
        if call.consumer.is_empty() {
            return LocalConsumer::Absent;
        }
        if account.ordered(&call.stream, &call.consumer).is_some() {
            return LocalConsumer::Active;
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
                    Ok(Ok(_)) => LocalConsumer::Active,
                    Ok(Err(error)) if matches!(error.reason, reason::STREAM_IS_MIRROR | reason::HANDING_OVER) => {
                        LocalConsumer::Standby
                    }
                    // A mirror that is being created serves no consumers. This state is too brief to cache.
                    Ok(Err(error)) if error.reason == reason::STREAM_CREATING => return LocalConsumer::Absent,
                    Ok(Err(error)) if error.retry == crate::base::RetryClass::CannotWork => LocalConsumer::Absent,
                    // The consumer may be local, and the writer may have another one with the same name.
                    Ok(Err(_)) | Err(_) => LocalConsumer::Active,
                }
            }
        };
        if call.kind != Kind::ChangeConsumer {
            self.consumers.insert(key, state);
        }
        state
    }
}
