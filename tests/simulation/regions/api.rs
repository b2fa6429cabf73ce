//! The clients' access to the public API of both regions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mainstem::base::RetryClass;
use mainstem::client::ApiKey;
use mainstem_core::wire::v1;
use parking_lot::{Mutex, MutexGuard};
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt as _;
use v1::access_service_client::AccessServiceClient;
use v1::cluster_service_client::ClusterServiceClient;
use v1::consumer_service_client::ConsumerServiceClient;
use v1::delivery_service_client::DeliveryServiceClient;
use v1::gateway_service_client::GatewayServiceClient;
use v1::link_policy_service_client::LinkPolicyServiceClient;
use v1::publish_service_client::PublishServiceClient;
use v1::quarantine_service_client::QuarantineServiceClient;
use v1::read_service_client::ReadServiceClient;
use v1::region_service_client::RegionServiceClient;
use v1::stream_service_client::StreamServiceClient;

use super::Scenario;
use super::history::History;
use super::node::{CLIENT_PORT, Node};
use crate::env::net::NodeNo;
use crate::env::sockets::address;
use crate::rng::Rng;

/// The clients' number in the network. They can reach every running node.
pub const CLIENT_HOST: NodeNo = 100;
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Region {
    Eu,
    Us,
}

impl Region {
    pub const BOTH: [Self; 2] = [Self::Eu, Self::Us];

    pub fn other(self) -> Self {
        Self::BOTH[1 - self as usize]
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["eu", "us"][*self as usize])
    }
}

/// A failed call.
#[derive(Debug, thiserror::Error)]
#[error("{reason} ({}): {message}", retry.as_str())]
pub struct CallError {
    /// Empty if the error did not come from the server.
    pub reason: String,
    pub retry: RetryClass,
    pub message: String,
    pub code: tonic::Code,
}

/// Converts the error for a missing stream or consumer into `None`.
pub fn if_found<T>(result: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match result {
        Err(error) if error.code == tonic::Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl From<tonic::Status> for CallError {
    fn from(status: tonic::Status) -> Self {
        let info = status.get_details_error_info();
        let retry = info
            .as_ref()
            .and_then(|info| RetryClass::parse(info.metadata.get("retry")?));
        Self {
            reason: info.map(|info| info.reason).unwrap_or_default(),
            retry: retry.unwrap_or(RetryClass::MayHaveHappened),
            message: status.message().to_owned(),
            code: status.code(),
        }
    }
}

/// The connections to all nodes, and the state that the clients share.
#[derive(Clone)]
pub struct Api {
    pub scenario: Scenario,
    channels: Arc<Mutex<[Vec<Channel>; 2]>>,
    history: Arc<Mutex<History>>,
    rng: Arc<Mutex<Rng>>,
    /// Whether each call names its region, which keeps the node from forwarding it.
    selects_region: bool,
    key: Option<ApiKey>,
}

/// Defines methods that make one call to a random node of a region.
macro_rules! calls {
    ($($client:ident.$method:ident: $request:ident -> $response:ident;)*) => {
        $(
            pub async fn $method(&self, region: Region, request: v1::$request) -> Result<v1::$response, CallError> {
                let mut client = $client::new(self.channel(region));
                let request = self.request(region, request);
                let response = tokio::time::timeout(CALL_TIMEOUT, client.$method(request)).await;
                Ok(response.map_err(|_| tonic::Status::deadline_exceeded("timed out"))??.into_inner())
            }
        )*
    };
}

impl Api {
    /// Must be called within the clients' runtime.
    pub fn new(seed: u64, scenario: Scenario, nodes: &[Node]) -> Self {
        let connect = |node: &Node| {
            let endpoint = Endpoint::from_shared(format!("http://{}", address(node.no, CLIENT_PORT)));
            endpoint.expect("the address is valid").connect_lazy()
        };
        let channels =
            Region::BOTH.map(|region| nodes.iter().filter(|node| node.region == region).map(connect).collect());
        Self {
            scenario,
            channels: Arc::new(Mutex::new(channels)),
            history: Arc::new(Mutex::new(History::new(scenario))),
            rng: Arc::new(Mutex::new(Rng::new(seed, 3))),
            selects_region: scenario.shared,
            key: None,
        }
    }

    /// Returns a client whose calls the server may forward to a stream's writer. Other calls stay in their region.
    pub fn routed(&self) -> Self {
        Self {
            selects_region: false,
            ..self.clone()
        }
    }

    pub fn with_key(&self, key: &ApiKey) -> Self {
        Self {
            key: Some(key.clone()),
            ..self.clone()
        }
    }

    /// Returns clients whose calls stay in their region. A mirror forwards `Pull` and `Settle` over any link.
    pub fn local(self) -> Self {
        Self {
            selects_region: true,
            ..self
        }
    }

    fn request<T>(&self, region: Region, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let metadata = request.metadata_mut();
        if self.selects_region {
            metadata.insert("mainstem-cluster", region.to_string().parse().unwrap());
        }
        if let Some(key) = &self.key {
            metadata.insert("authorization", format!("Bearer {}", key.expose()).parse().unwrap());
        }
        request
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub fn note(&self, what: String) {
        self.history().note(format_args!("{what}"));
    }

    pub fn count(&self, event: &'static str) {
        self.history().count(event, 1);
    }

    /// Returns whether the clients should stop starting new operations.
    pub fn is_quiet(&self) -> bool {
        self.history().is_quiet
    }

    /// Returns a random number in `0..n`.
    pub fn random(&self, n: u64) -> u64 {
        self.rng.lock().range(0, n)
    }

    /// Sleeps for a random time of up to `ms_max` milliseconds.
    pub async fn pause(&self, ms_max: u64) {
        tokio::time::sleep(Duration::from_millis(1 + self.random(ms_max))).await;
    }

    /// Stops using all nodes of a region but the last one.
    pub fn keep_only_last_node(&self, region: Region) {
        let channels = &mut self.channels.lock()[region as usize];
        channels.drain(..channels.len() - 1);
    }

    fn channel(&self, region: Region) -> Channel {
        self.rng.lock().pick(&self.channels.lock()[region as usize]).clone()
    }

    calls! {
        StreamServiceClient.create_stream: CreateStreamRequest -> CreateStreamResponse;
        StreamServiceClient.update_stream: UpdateStreamRequest -> UpdateStreamResponse;
        StreamServiceClient.get_stream: GetStreamRequest -> GetStreamResponse;
        StreamServiceClient.delete_stream: DeleteStreamRequest -> DeleteStreamResponse;
        ClusterServiceClient.remove_node: RemoveNodeRequest -> RemoveNodeResponse;
        PublishServiceClient.publish: PublishRequest -> PublishResponse;
        ReadServiceClient.fetch: FetchRequest -> FetchResponse;
        ConsumerServiceClient.create_consumer: CreateConsumerRequest -> CreateConsumerResponse;
        ConsumerServiceClient.get_consumer: GetConsumerRequest -> GetConsumerResponse;
        ConsumerServiceClient.reset_consumer: ResetConsumerRequest -> ResetConsumerResponse;
        DeliveryServiceClient.pull: PullRequest -> PullResponse;
        DeliveryServiceClient.settle: SettleRequest -> SettleResponse;
        ConsumerServiceClient.list_dead_letters: ListDeadLettersRequest -> ListDeadLettersResponse;
        GatewayServiceClient.set_remote: SetRemoteRequest -> SetRemoteResponse;
        GatewayServiceClient.create_mirror: CreateMirrorRequest -> CreateMirrorResponse;
        GatewayServiceClient.list_mirrors: ListMirrorsRequest -> ListMirrorsResponse;
        GatewayServiceClient.promote_mirror: PromoteMirrorRequest -> PromoteMirrorResponse;
        GatewayServiceClient.rejoin_mirror: RejoinMirrorRequest -> RejoinMirrorResponse;
        RegionServiceClient.protect_region: ProtectRegionRequest -> ProtectRegionResponse;
        RegionServiceClient.lower_durability: LowerDurabilityRequest -> LowerDurabilityResponse;
        ClusterServiceClient.get_report: GetReportRequest -> GetReportResponse;
        LinkPolicyServiceClient.set_link_sharing: SetLinkSharingRequest -> SetLinkSharingResponse;
        LinkPolicyServiceClient.record_failover: RecordFailoverRequest -> RecordFailoverResponse;
        LinkPolicyServiceClient.get_protection: GetProtectionRequest -> GetProtectionResponse;
        AccessServiceClient.who_am_i: WhoAmIRequest -> WhoAmIResponse;
        AccessServiceClient.set_access_mode: SetAccessModeRequest -> SetAccessModeResponse;
        AccessServiceClient.create_user: CreateUserRequest -> CreateUserResponse;
        AccessServiceClient.update_user: UpdateUserRequest -> UpdateUserResponse;
        AccessServiceClient.delete_user: DeleteUserRequest -> DeleteUserResponse;
        QuarantineServiceClient.list_quarantined: ListQuarantinedRequest -> ListQuarantinedResponse;
        QuarantineServiceClient.read_quarantined: ReadQuarantinedRequest -> ReadQuarantinedResponse;
        QuarantineServiceClient.drop_quarantined: DropQuarantinedRequest -> DropQuarantinedResponse;
    }
}
