//! Planted bugs, which verify that the invariants detect errors in mirroring and failover.
//!
//! The server has no hooks for them. Most are injected by a wrapper around the gateway service, which changes requests
//! and responses as the bug would.

use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use mainstem::gateway::LinkService;
use mainstem::wire::internal as pb;
use pb::gateway_server::Gateway;
use pb::hand_over_response::Result as HandOverResult;
use tonic::{Request, Response, Status};

/// Delay of each frame of a slow feed.
const FRAME_DELAY: Duration = Duration::from_millis(700);

/// A bug that the simulation must catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// A planned promotion is granted before the mirror has all messages.
    GrantWithoutMessages,
    /// A planned promotion is granted before the mirror has the consumers' last acks.
    GrantWithoutAcks,
    /// A feed omits deletions.
    LostDeletions,
    /// A feed reports the origin's tail as its first retained sequence, so the mirror trims live messages.
    EarlyTrim,
    /// A feed omits the consumers.
    LostConsumers,
    /// A consumer checkpoint omits the unacknowledged messages and dead letters.
    LostPending,
    /// A writer is never fenced.
    NoFencing,
    /// A rejoin treats a diverged copy as a prefix of the new writer's copy.
    IgnoredDivergence,
    /// A node accepts any wall clock at startup.
    TrustedClock,
    /// The log is not fsynced.
    SkippedSync,
}

impl Planted {
    pub fn named(name: &str) -> Option<Self> {
        let all = [
            Self::GrantWithoutMessages,
            Self::GrantWithoutAcks,
            Self::LostDeletions,
            Self::EarlyTrim,
            Self::LostConsumers,
            Self::LostPending,
            Self::NoFencing,
            Self::IgnoredDivergence,
            Self::TrustedClock,
            Self::SkippedSync,
        ];
        all.into_iter().find(|bug| format!("{bug:?}") == name)
    }

    pub fn needs_forced_promotions(self) -> bool {
        matches!(self, Self::LostPending | Self::NoFencing | Self::IgnoredDivergence)
    }

    async fn change_frame(self, mut frame: pb::FollowFrame, from: u64) -> pb::FollowFrame {
        match self {
            // These two bugs have an effect only if the mirror lags.
            Self::GrantWithoutMessages => tokio::time::sleep(FRAME_DELAY).await,
            Self::GrantWithoutAcks => {
                let is_initial = |checkpoint: &pb::ConsumerCheckpoint| checkpoint.acknowledged == 0;
                if let Some(update) = &mut frame.consumers {
                    update
                        .changes
                        .retain(|changes| changes.checkpoints.iter().all(is_initial));
                }
            }
            Self::LostDeletions => frame.deleted.clear(),
            Self::EarlyTrim => frame.floor = frame.tail,
            Self::LostConsumers => frame.consumers = None,
            Self::LostPending => {
                let changes = frame.consumers.iter_mut().flat_map(|update| &mut update.changes);
                for checkpoint in changes.flat_map(|changes| &mut changes.checkpoints) {
                    checkpoint.runs.clear();
                    checkpoint.reasons.clear();
                }
            }
            Self::IgnoredDivergence => frame
                .diverged
                .iter_mut()
                .for_each(|diverged| diverged.common = Some(from)),
            Self::NoFencing | Self::TrustedClock | Self::SkippedSync => {}
        }
        frame
    }
}

/// The gateway service with a planted bug.
pub struct FaultyLink {
    pub inner: LinkService,
    pub bug: Planted,
}

#[tonic::async_trait]
impl Gateway for FaultyLink {
    async fn hello(&self, request: Request<pb::GatewayHello>) -> Result<Response<pb::GatewayWelcome>, Status> {
        self.inner.hello(request).await
    }

    type FollowStream = BoxStream<'static, Result<pb::FollowFrame, Status>>;

    async fn follow(&self, request: Request<pb::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let (bug, from) = (self.bug, request.get_ref().from);
        let change = move |frame| async move { Ok(bug.change_frame(frame, from).await) };
        let response = self.inner.follow(request).await?;
        Ok(response.map(|frames| frames.and_then(change).boxed()))
    }

    async fn compare_copies(
        &self,
        request: Request<pb::CompareCopiesRequest>,
    ) -> Result<Response<pb::CompareCopiesResponse>, Status> {
        if self.bug == Planted::NoFencing {
            return Ok(Response::new(pb::CompareCopiesResponse::default()));
        }
        self.inner.compare_copies(request).await
    }

    async fn hand_over(&self, request: Request<pb::HandOverRequest>) -> Result<Response<pb::HandOverResponse>, Status> {
        let (metadata, extensions, mut message) = request.into_parts();
        let call = |message| {
            let request = Request::from_parts(metadata.clone(), extensions.clone(), message);
            self.inner.hand_over(request)
        };
        let response = call(message.clone()).await?;
        let Some(HandOverResult::Sealed(sealed)) = response.get_ref().result.clone() else {
            return Ok(response);
        };
        match self.bug {
            Planted::GrantWithoutMessages => message.ends = sealed.ends,
            Planted::GrantWithoutAcks if message.ends == sealed.ends => {}
            _ => return Ok(response),
        }
        message.spec = sealed.spec;
        message.consumer_digests = sealed.consumer_digests;
        call(message).await
    }

    async fn list_names(
        &self,
        request: Request<pb::ListNamesRequest>,
    ) -> Result<Response<pb::ListNamesResponse>, Status> {
        self.inner.list_names(request).await
    }
}
