//! Routes a gRPC or HTTP request to the region that serves its stream. Only this cluster's own state is consulted.

use std::sync::Arc;

use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::region_choice::{LocalConsumer, LocalCopy, Need, RegionChoice, RegionFacts};
use crate::wire::internal::CopyRole;
use crate::{Permission, RemoteStream, RequestContext, Service, ServiceError, StreamView};

/// How a request uses its stream. This decides whether a local copy can serve it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage<'a> {
    /// Needs the writer.
    Write,
    /// A linearizable point read, which should include the caller's own writes.
    Get,
    /// A linearizable range read, which a mirror serves but a fenced copy does not.
    Scan,
    /// Any local copy serves the request.
    AnyCopy,
    /// Describes or declares the named consumer. A standby consumer is sufficient during an outage.
    FindConsumer(&'a str),
    /// Needs the named consumer to be active.
    Consumer(&'a str),
    /// Like `Consumer`, but follows a standby consumer over any link, because ack tokens identify the stream's copy.
    Tokens(&'a str),
}

/// The stream of a request.
#[derive(Debug, Clone, Copy)]
pub struct RouteTarget<'a> {
    pub namespace: &'a str,
    pub stream: &'a str,
    /// Selects the stream if `stream` is empty.
    pub subject: &'a str,
    pub usage: Usage<'a>,
}

/// The linked cluster that serves a request.
#[derive(Debug)]
pub struct RegionRoute {
    pub cluster: Arc<str>,
    /// Whether the local copy serves the request if that cluster cannot.
    pub has_fallback: bool,
}

impl Service {
    /// Returns the route of a request, or `None` if this cluster handles it.
    pub async fn region_route(
        &self,
        context: &RequestContext,
        target: RouteTarget<'_>,
    ) -> Result<Option<RegionRoute>, ServiceError> {
        match self.local_target(target) {
            Some(stream) if stream.written_elsewhere().is_none() => Ok(None),
            // Boxed, so that local requests do not carry this large future.
            copy => Box::pin(self.route_to_writer(context, target, copy)).await,
        }
    }

    /// Returns the route to a cluster that the client has selected, or `None` if that is this cluster.
    pub fn route_to_cluster(&self, cluster: &str) -> Option<RegionRoute> {
        (self.broker.view().cluster()?.cluster_name != cluster).then(|| RegionRoute {
            cluster: cluster.into(),
            has_fallback: false,
        })
    }

    /// Reserves read memory for a response from another region. Hold the permit until the response has been sent.
    pub fn reserve_response(&self, response: &impl prost::Message) -> Result<BytePermit, ServiceError> {
        self.admission.reserve_memory(response.encoded_len())
    }

    fn local_target(&self, target: RouteTarget<'_>) -> Option<Arc<StreamView>> {
        let (view, namespace) = (self.broker.view(), namespace_or_default(target.namespace));
        if target.stream.is_empty() {
            view.stream_by_subject(namespace, target.subject)
        } else {
            view.stream(namespace, target.stream)
        }
    }

    fn remote_target(&self, target: RouteTarget<'_>) -> Option<RemoteStream> {
        if target.stream.is_empty() {
            self.remote_stream_by_subject(target.namespace, target.subject)
        } else {
            self.remote_stream(target.namespace, target.stream)
        }
    }

    fn shares_any_names(&self) -> bool {
        let record = self.broker.view().cluster().unwrap_or_default();
        record.remotes.iter().any(|remote| record.sharing(&remote.name).names)
    }

    async fn route_to_writer(
        &self,
        context: &RequestContext,
        target: RouteTarget<'_>,
        copy: Option<Arc<StreamView>>,
    ) -> Result<Option<RegionRoute>, ServiceError> {
        let resolver = &self.consumers.resolver;
        let is_read = matches!(target.usage, Usage::Get | Usage::Scan | Usage::AnyCopy);
        match (copy, self.remote_target(target)) {
            // The name may have just been declared through another node.
            (None, None) if self.shares_any_names() => resolver.control.catch_up().await?,
            (Some(copy), Some(remote)) if remote.shared && !is_read => drop(resolver.await_failover(&copy).await),
            // The stream is being handed over, so its writer is about to change.
            (Some(copy), None) if target.usage == Usage::Write && self.shares_any_names() => {
                drop(resolver.await_failover(&copy).await);
            }
            _ => {}
        }
        let Some(remote) = self.remote_target(target) else {
            return Ok(None);
        };
        let (shares_names, follows_any_link) = (remote.shared, matches!(target.usage, Usage::Tokens(_)));
        // The local handler denies a hidden stream without revealing that it exists.
        if !(shares_names || follows_any_link) || !context.allows(Permission::visible(target.namespace, &remote.name)) {
            return Ok(None);
        }
        let role_of = |stream: Arc<StreamView>| stream.copy.as_ref().map_or(CopyRole::Writer, |copy| copy.role());
        let copy = match self.local_target(target).map(role_of) {
            None => LocalCopy::Absent,
            Some(CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside) => LocalCopy::Responsible,
            Some(CopyRole::Mirror) => LocalCopy::Mirror,
            Some(_) => LocalCopy::Fenced,
        };
        let (need, name) = match target.usage {
            Usage::Write => (Need::Write, ""),
            Usage::Get => (Need::Get, ""),
            Usage::Scan => (Need::Scan, ""),
            Usage::AnyCopy => (Need::AnyCopy, ""),
            Usage::FindConsumer(name) => (Need::AnyConsumer, name),
            Usage::Consumer(name) | Usage::Tokens(name) => (Need::ActiveConsumer, name),
        };
        let facts = RegionFacts {
            copy,
            need,
            shares_names,
            follows_any_link,
        };
        let mut choice = facts.choose(None);
        if choice == RegionChoice::DependsOnConsumer {
            let found = self
                .consumers
                .directory
                .consumer(target.namespace, target.stream, name)
                .await;
            choice = facts.choose(Some(match found {
                Ok(found) if found.is_standby => LocalConsumer::Standby,
                Ok(_) => LocalConsumer::Active,
                Err(error) if error.reason == reason::CONSUMER_NOT_FOUND => LocalConsumer::Absent,
                Err(error) if error.reason == reason::STREAM_CREATING && shares_names => LocalConsumer::Absent,
                Err(error) => return Err(error),
            }));
        }
        if choice == RegionChoice::Local {
            return Ok(None);
        }
        if is_read {
            self.admission.ensure_accepting(context, Permission::Connect)?;
        } else {
            self.admission.ensure_accepting_changes(context, Permission::Connect)?;
        }
        Ok(Some(RegionRoute {
            cluster: remote.cluster,
            has_fallback: choice == RegionChoice::WriterOrLocal,
        }))
    }
}
