//! Executes the operations that a client of another cluster sends through a tunnel.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use serde_json::json;
use tokio::time::timeout;

use super::call::{Call, Kind};
use super::locate::Locator;
use crate::Nats;
use crate::access::{Access, consumer_of};
use crate::base::{ForwardedCaller, Principal};
use crate::bus::{
    Envelope, EnvelopeKind, Interest, Message, NODE_NAMESPACE, Outbox, Publisher, Subscriber, Subscription,
    is_valid_filter, yield_after,
};
use crate::client::{Client, has_subscription_capacity};
use crate::handshake::ClientOptions;
use crate::jetstream::api::Account;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::{Session, Upstream, is_reserved};
use crate::model::StreamId;
use crate::service::nats_links::{Chunks, NatsHost};
use crate::service::{Credentials, LinkOperation, Permission, RequestContext, ServiceError, drained};
use crate::wire::internal as pb;
use crate::wire::v1::RemoteRight;

const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a closing tunnel waits for its operations.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::jetstream) fn reject(outbox: &Outbox, id: u64, error: &ApiError) {
    Envelope::new(EnvelopeKind::Rejected, id)
        .with_note(&json!(error).to_string())
        .send(outbox);
}

impl NatsHost for Nats {
    fn accept(
        self: Arc<Self>,
        cluster: String,
        caller: ForwardedCaller,
        requests: Chunks,
    ) -> BoxFuture<'static, Result<Chunks, ServiceError>> {
        Box::pin(async move {
            if *self.draining.borrow() {
                return Err(ServiceError::stopping());
            }
            let principal = &Principal::Cluster {
                name: cluster.clone(),
                caller,
            };
            let credentials = Credentials {
                principal,
                authorization: None,
                session: None,
                peer: None,
            };
            let context = self.service.authenticate(credentials).await?;
            context.require(Permission::Connect)?;
            let (quota, outbox, nats) = (context.open_connection()?, self.bus.new_outbox(), self.clone());
            let responses = outbox.chunks();
            self.tasks.spawn_cancellable("JetStream tunnel", async move {
                let (_quota, _closes) = (quota, super::Requests(outbox.clone()));
                serve(nats, cluster, context, requests, outbox).await;
            });
            Ok(responses)
        })
    }

    fn subjects(&self, cluster: &str, known: u64) -> pb::NatsSubjects {
        self.own_subjects(cluster, known)
    }
}

/// Returns `None` if the tunnel did not end in an orderly way.
async fn serve(
    nats: Arc<Nats>,
    cluster: String,
    context: RequestContext,
    mut requests: Chunks,
    outbox: Arc<Outbox>,
) -> Option<()> {
    let mut chunk = timeout(OPEN_TIMEOUT, requests.next()).await.ok()??;
    let namespace = Envelope::decode(&mut &chunk[..])?.message.namespace;
    if matches!(namespace, "" | NODE_NAMESPACE) {
        return None;
    }
    let mut access = Access::new(context.clone());
    (access.namespace, access.link) = (namespace.to_owned(), Some(cluster));
    let (mut draining, mut changes) = (nats.draining.clone(), nats.service.watch_access());
    let (mut host, mut revoked) = (Host::new(nats, access, outbox.clone()), pin!(context.revoked()));
    loop {
        host.client.access.refresh();
        host.handle_chunk(&chunk).await?;
        yield_after(chunk.len()).await;
        chunk = tokio::select! {
            biased;
            () = outbox.closed() => return None,
            () = drained(&mut draining) => break,
            _ = &mut revoked => break,
            Ok(()) = changes.changed() => bytes::Bytes::new(),
            next = requests.next() => match next {
                Some(next) => next,
                None => break,
            },
        };
    }
    host.subscriptions.clear();
    timeout(CLOSE_TIMEOUT, host.session.finish()).await.ok()?;
    Envelope::new(EnvelopeKind::Closed, 0).send(&outbox);
    Some(())
}

/// Passes the messages of a subscription through the tunnel. Core messages are declined, because they cross a link only
/// with the `messages` right.
struct Relay {
    client: Arc<Client>,
    outbox: Arc<Outbox>,
    /// The ID and subject of a push subscription. Otherwise the ID is the third token of the reply subject.
    push: Option<(u64, String)>,
    was_denied: AtomicBool,
}

impl Subscriber for Relay {
    fn may_consume(&self, deliver_subject: &str, stream: &str, consumer: &str, stored_subject: &str) -> bool {
        let Some((id, _)) = self.push.as_ref().filter(|(_, subject)| subject == deliver_subject) else {
            return false;
        };
        let access = &self.client.access;
        let is_allowed = access.is_open() || access.may_receive(stream, consumer, stored_subject);
        if !is_allowed && !self.was_denied.swap(true, Relaxed) {
            Envelope::new(EnvelopeKind::Rejected, *id).send(&self.outbox);
        }
        is_allowed
    }

    fn deliver(&self, message: &Message<'_>, publisher: &mut Publisher) -> bool {
        let is_status = message.headers.starts_with(b"NATS/1.0 100") && message.payload.is_empty();
        let id = match &self.push {
            Some((id, _)) if message.stream.is_empty() => is_status.then_some(*id),
            Some((id, _)) => self
                .may_consume(
                    message.subject,
                    message.stream,
                    consumer_of(message),
                    message.stored_subject,
                )
                .then_some(*id),
            None if self.client.access.accept(message) => {
                message.subject.split('.').nth(2).and_then(|id| id.parse().ok())
            }
            None => None,
        };
        let Some(id) = id else { return false };
        let frame = Envelope::new(EnvelopeKind::Response, id).with_message(Message {
            namespace: "",
            subject: "",
            ..*message
        });
        let is_queued = self.outbox.push(publisher, |out| frame.encode(out));
        if !is_queued {
            // The other cluster must not wait for a response that was dropped.
            self.outbox.close();
        }
        is_queued
    }
}

struct Host {
    nats: Arc<Nats>,
    /// The remote client. Its own outbox is closed.
    client: Arc<Client>,
    outbox: Arc<Outbox>,
    session: Session,
    locator: Locator,
    /// The prefix of all reply subjects, so that another cluster cannot direct responses to this cluster's subjects.
    inbox: String,
    replies: Option<Subscription>,
    /// Pull requests and push subscriptions, by ID.
    subscriptions: HashMap<u64, Subscription>,
    /// The streams for which a publish was redirected. The publishes that follow it must not overtake it.
    redirected: BTreeSet<StreamId>,
    /// The rights that the link has. Losing one ends the tunnel.
    rights: Vec<RemoteRight>,
    /// The catalog has been read since the current chunk arrived.
    is_view_current: bool,
}

impl Host {
    fn new(nats: Arc<Nats>, access: Access, outbox: Arc<Outbox>) -> Self {
        let options = ClientOptions {
            no_responders: Some(true),
            ..ClientOptions::default()
        };
        let client = Client::new(&nats, 0, SocketAddr::from(([0, 0, 0, 0], 0)), options, access);
        client.outbox.close();
        Self {
            session: Session::new(nats.clone(), client.clone(), Upstream::Tunnel(outbox.clone())),
            nats,
            client,
            outbox,
            locator: Locator::default(),
            inbox: format!("_INBOX.{:x}", rand::random::<u128>()),
            replies: None,
            subscriptions: HashMap::new(),
            redirected: BTreeSet::new(),
            rights: Vec::new(),
            is_view_current: false,
        }
    }

    fn require(&mut self, right: RemoteRight) -> ApiResult<()> {
        if !self.rights.contains(&right) {
            Account {
                nats: &self.nats,
                access: &self.client.access,
            }
            .check_link(LinkOperation::Needs(right))?;
            self.rights.push(right);
        }
        Ok(())
    }

    /// Returns `None` if a frame is invalid.
    async fn handle_chunk(&mut self, mut chunk: &[u8]) -> Option<()> {
        self.is_view_current = false;
        while !chunk.is_empty() {
            let frame = Envelope::decode(&mut chunk)?;
            let result = match frame.kind {
                EnvelopeKind::Open => Ok(()),
                EnvelopeKind::Publish => self.publish(&frame).await,
                EnvelopeKind::Request => self.request(&frame).await,
                EnvelopeKind::Subscribe => self.subscribe_push(&frame),
                EnvelopeKind::Cancel => {
                    self.subscriptions.remove(&frame.id);
                    Ok(())
                }
                EnvelopeKind::Response | EnvelopeKind::Rejected | EnvelopeKind::Redirect | EnvelopeKind::Closed => {
                    return None;
                }
            };
            if let Err(error) = result {
                reject(&self.outbox, frame.id, &error);
            }
        }
        self.session.flush().await;
        Some(())
    }

    async fn publish(&mut self, frame: &Envelope<'_>) -> ApiResult<()> {
        self.require(RemoteRight::Publish)?;
        let (service, namespace, subject) = (&self.nats.service, &self.client.access.namespace, frame.message.subject);
        let mut stream = service.stream_for_subject(namespace, subject);
        if stream.is_none() && !std::mem::replace(&mut self.is_view_current, true) {
            let _ = timeout(CATCH_UP_TIMEOUT, Box::pin(service.catch_up())).await;
            stream = service.stream_for_subject(namespace, subject);
        }
        let (Some(stream), false) = (stream, is_reserved(subject)) else {
            return Err(ApiError::no_stream());
        };
        if frame.is_first {
            self.redirected.remove(&stream.id);
        }
        let writer = stream
            .written_elsewhere()
            .and_then(|_| self.nats.remote_writer(namespace, &stream.spec.name));
        if writer.is_some() || self.redirected.contains(&stream.id) {
            self.redirected.insert(stream.id);
            let writer = writer.as_deref().unwrap_or(&self.nats.bus.hello().cluster);
            Envelope::new(EnvelopeKind::Redirect, frame.id)
                .with_note(writer)
                .send(&self.outbox);
        } else {
            self.session
                .publishes
                .add(&self.session.caller, stream, &frame.message, frame.id);
        }
        Ok(())
    }

    /// The handlers of the requests that change something check further rights.
    async fn request(&mut self, frame: &Envelope<'_>) -> ApiResult<()> {
        self.require(RemoteRight::Read)?;
        let Message { subject, payload, .. } = frame.message;
        if subject.contains(|character: char| character.is_ascii_whitespace()) {
            return Err(ApiError::bad_request("the subject contains whitespace"));
        }
        let (call, account) = (
            Call::parse(subject, payload),
            Account {
                nats: &self.nats,
                access: &self.client.access,
            },
        );
        // An ack is valid only in the cluster that delivered the message.
        if call.kind != Kind::Ack
            && let Some(cluster) = self.locator.locate(account, &call, frame.has_domain).await
        {
            Envelope::new(EnvelopeKind::Redirect, frame.id)
                .with_note(&cluster)
                .send(&self.outbox);
            return Ok(());
        }
        let mut reply = String::new();
        if !frame.message.reply.is_empty() {
            reply = format!("{}.{}", self.inbox, frame.id);
            if call.pull_request(payload).is_some() {
                // A pull request ends with its subscription, so it needs its own.
                reply.push_str(".pull");
                let subscription = self.subscribe(&reply, "", None)?;
                self.subscriptions.insert(frame.id, subscription);
            } else if self.replies.is_none() {
                self.replies = Some(self.subscribe(&format!("{}.*", self.inbox), "", None)?);
            }
        }
        let namespace = &self.client.access.namespace;
        self.session.execute(
            &Message {
                namespace,
                subject,
                reply: &reply,
                payload,
                ..Message::default()
            },
            true,
        );
        if self.session.has_request() {
            self.session.flush().await;
        }
        Ok(())
    }

    fn subscribe_push(&mut self, frame: &Envelope<'_>) -> ApiResult<()> {
        self.require(RemoteRight::Read)?;
        let subject = frame.message.subject;
        let is_literal = is_valid_filter(subject) && !subject.split('.').any(|token| matches!(token, "*" | ">"));
        if !is_literal || frame.note.contains([' ', '\t']) || !self.client.access.may_subscribe(subject) {
            return Err(ApiError::new(
                403,
                10003,
                "the user may not subscribe to the deliver subject",
            ));
        }
        let subscription = self.subscribe(subject, frame.note, Some(frame.id))?;
        self.subscriptions.insert(frame.id, subscription);
        Ok(())
    }

    fn subscribe(&self, filter: &str, queue: &str, push_id: Option<u64>) -> ApiResult<Subscription> {
        if !has_subscription_capacity(&self.nats.bus, self.subscriptions.len()) {
            return Err(ApiError::bad_request("maximum subscriptions exceeded"));
        }
        let relay = Relay {
            client: self.client.clone(),
            outbox: self.outbox.clone(),
            push: push_id.map(|id| (id, filter.to_owned())),
            was_denied: AtomicBool::new(false),
        };
        let interest = Interest {
            namespace: self.client.access.namespace.clone(),
            filter: filter.to_owned(),
            queue: queue.to_owned(),
        };
        Ok(self.nats.bus.subscribe(interest, Arc::new(relay)))
    }
}
