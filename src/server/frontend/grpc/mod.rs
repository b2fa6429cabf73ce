//! The gRPC frontend. Translates requests into calls to [`Service`], and results into responses and statuses.

mod authenticate;
mod batch_version;
mod decoded;
mod regions;
mod timeout;

use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use mainstem_kafka::import as kafka_import;
use tonic::codec::CompressionEncoding;
use tonic::server::NamedService as _;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use self::decoded::tail;
pub(crate) use self::kv::watch;
pub use self::regions::LinkedClusters;
pub use self::timeout::timeout_of;
pub use crate::service::grpc_errors::{grpc_code, transport as transport_errors};

use self::authenticate::{Authenticated, context_of};
use self::batch_version::{BatchVersion, codecs_of};
use super::nats::import;
use crate::base::budget::{BytePermit, ResponsePermit};
use crate::base::reason;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::service::{Input, Service, ServiceError};
use crate::wire::server::v1 as stubs;
use crate::wire::v1;

use stubs::access_service_server::{AccessService, AccessServiceServer};
use stubs::backup_service_server::{BackupService, BackupServiceServer};
use stubs::cluster_service_server::{ClusterService, ClusterServiceServer};
use stubs::consumer_service_server::{ConsumerService, ConsumerServiceServer};
use stubs::decoded_service_server::DecodedServiceServer;
use stubs::delivery_service_server::{DeliveryService, DeliveryServiceServer};
use stubs::gateway_service_server::{GatewayService, GatewayServiceServer};
use stubs::integrity_service_server::{IntegrityService, IntegrityServiceServer};
use stubs::kafka_import_service_server::{KafkaImportService, KafkaImportServiceServer};
use stubs::key_value_service_server::KeyValueServiceServer;
use stubs::link_policy_service_server::{LinkPolicyService, LinkPolicyServiceServer};
use stubs::publish_service_server::{PublishService, PublishServiceServer};
use stubs::quarantine_service_server::{QuarantineService, QuarantineServiceServer};
use stubs::read_service_server::{ReadService, ReadServiceServer};
use stubs::recovery_service_server::{RecoveryService, RecoveryServiceServer};
use stubs::region_service_server::{RegionService, RegionServiceServer};
use stubs::server_service_server::{ServerService, ServerServiceServer};
use stubs::settings_service_server::{SettingsService, SettingsServiceServer};
use stubs::shared_user_service_server::{SharedUserService, SharedUserServiceServer};
use stubs::stream_service_server::{StreamService, StreamServiceServer};
use stubs::tier_service_server::{TierService, TierServiceServer};
use stubs::upgrade_service_server::{UpgradeService, UpgradeServiceServer};

/// Maximum size of a request to the access service, which decodes `WhoAmI` requests of unauthenticated callers.
const ACCESS_REQUEST_BYTES_MAX: usize = 1 << 20;

/// Metadata from which the HTTP API builds ETags: a bucket's generation in a response, or the generation that a write
/// requires.
pub(crate) const GENERATION_HEADER: &str = "mainstem-bucket-generation";

/// Implements all gRPC services of a node.
#[derive(Clone)]
struct Grpc(Arc<Service>);

/// The response stream of a session.
type Frames<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn frames<T>(session: impl Stream<Item = Result<T, ServiceError>> + Send + 'static) -> Response<Frames<T>> {
    Response::new(Box::pin(session.map(|frame| frame.map_err(Status::from))))
}

fn input<T: Send + 'static>(request: Request<Streaming<T>>) -> Input<T> {
    let frames = request.into_inner();
    Input::new(frames.map(|frame| frame.map_err(|status| ServiceError::from_transport(&status))))
}

/// Builds a response that holds `memory` until it has been sent.
fn response_with_permit<T>(message: T, memory: Option<BytePermit>) -> Response<T> {
    let mut response = Response::new(message);
    if let Some(memory) = memory {
        response.extensions_mut().insert(ResponsePermit::from(memory));
    }
    response
}

/// Returns from the method with the response of another region, if that region serves the request. Otherwise evaluates to
/// `follows_writer`.
macro_rules! routed {
    ($service:expr, $request:ident) => {
        match regions::forward(&$service, &$request).await? {
            regions::Routed::Remote(response) => return Ok(response),
            regions::Routed::Local { follows_writer } => follows_writer,
        }
    };
}

/// Calls a method of a handler. If a second method is named, it provides the details of an error.
macro_rules! call {
    ($handler:expr, $call:ident, $request:ident) => {
        $handler.$call(&context_of(&$request)?, $request.into_inner()).await?
    };
    ($handler:expr, $call:ident, $request:ident, $details:ident) => {{
        let (context, request) = (context_of(&$request)?, $request.into_inner());
        match $handler.$call(&context, request.clone()).await {
            Ok(response) => response,
            Err(error) => {
                let details = $handler.$details(&context, request, error.reason).await;
                return Err(error.with_details(details));
            }
        }
    }};
}

/// Implements a gRPC service by forwarding each listed `handler.method` to that handler of [`Service`]. Any other
/// methods follow the list. Another region can serve a method that is marked with `#[routed]`.
macro_rules! grpc {
    ($service:ident { $($(#[$route:ident])? $handler:ident.$call:ident: $request:ident -> $response:ident $(, $details:ident)?;)* } $($other:tt)*) => {
        impl $service for Grpc {
            $(
                async fn $call(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                    let follows_writer = false $(| $route!(self.0, request))?;
                    let call = async { Ok::<_, Status>(Response::new(call!(self.0.$handler, $call, request $(, $details)?))) };
                    call.await.map_err(|status| regions::retryable_if_moved(&self.0, follows_writer, status))
                }
            )*
            $($other)*
        }
    };
}

// Declared after the macros that it uses.
mod kv;

fn fill_defaults(stream: &mut v1::Stream, is_from_client: bool) {
    if let Some(spec) = &mut stream.spec {
        if is_from_client {
            spec.duplicate_ids_max = Some(crate::wire::spec::ids_max(spec));
        }
        crate::wire::jetstream::expose(spec);
    }
}

/// Converts the spec of a new stream to the form in which it is checked and stored.
macro_rules! adopted {
    ($service:expr, $request:ident) => {
        let mut $request = $request;
        if let Some(spec) = &mut $request.get_mut().spec {
            crate::wire::jetstream::adopt(spec)
                .map_err(|error| ServiceError::new(reason::BAD_SPEC, error.to_string()))?;
        }
    };
}

/// Implements the stream service. Each method names the field of its response that contains streams.
///
/// In responses to clients, an unset `duplicate_ids_max` is replaced by its default, like every other setting. A linked
/// cluster receives the spec as it is stored, so that its mirror stores the same spec.
macro_rules! stream_service {
    ($($(#[$route:ident])? $call:ident: $request:ident -> $response:ident.$streams:ident $(, $details:ident)?;)*) => {
        impl StreamService for Grpc {
            $(
                async fn $call(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                    $($route!(self.0, request);)?
                    let is_from_client = !request.metadata().contains_key(crate::wire::PASSED_ON_HEADER);
                    let mut response = call!(self.0.streams, $call, request $(, $details)?);
                    response.$streams.iter_mut().for_each(|stream| fill_defaults(stream, is_from_client));
                    Ok(Response::new(response))
                }
            )*

            async fn check_specs(&self, request: Request<v1::Specs>) -> Result<Response<v1::Specs>, Status> {
                let (context, specs) = (context_of(&request)?, request.into_inner());
                self.0.streams.check_specs(&context, specs, crate::service::ServiceError::with_details).map(Response::new)
            }

            async fn purge_stream(
                &self,
                request: Request<v1::PurgeStreamRequest>,
            ) -> Result<Response<v1::PurgeStreamResponse>, Status> {
                regions::check_purge(&self.0, &request)?;
                let follows_writer = routed!(self.0, request);
                let purged = self.0.streams.purge_stream(&context_of(&request)?, request.into_inner()).await;
                purged.map(Response::new).map_err(|error| regions::retryable_if_moved(&self.0, follows_writer, error))
            }
        }
    };
}

stream_service! {
    #[adopted] create_stream: CreateStreamRequest -> CreateStreamResponse.stream, create_details;
    #[adopted] ensure_stream: CreateStreamRequest -> CreateStreamResponse.stream, create_details;
    #[routed] get_stream: GetStreamRequest -> GetStreamResponse.stream;
    list_streams: ListStreamsRequest -> ListStreamsResponse.streams;
    update_stream: UpdateStreamRequest -> UpdateStreamResponse.stream, update_details;
    delete_stream: DeleteStreamRequest -> DeleteStreamResponse.stream;
    undelete_stream: UndeleteStreamRequest -> UndeleteStreamResponse.stream;
}

grpc!(ClusterService {
    cluster.get_cluster: GetClusterRequest -> GetClusterResponse;
    cluster.list_nodes: ListNodesRequest -> ListNodesResponse;
    cluster.get_report: GetReportRequest -> GetReportResponse;
    cluster.step_down: StepDownRequest -> StepDownResponse;
    cluster.move_replica: MoveReplicaRequest -> MoveReplicaResponse;
    cluster.drain_node: DrainNodeRequest -> DrainNodeResponse;
    cluster.undrain_node: UndrainNodeRequest -> UndrainNodeResponse;
    cluster.remove_node: RemoveNodeRequest -> RemoveNodeResponse;
    cluster.plan: PlanRequest -> PlanResponse;
    clients.list_clients: ListClientsRequest -> ListClientsResponse;
    clients.disconnect_client: DisconnectClientRequest -> DisconnectClientResponse;
}
    type WatchEventsStream = Frames<v1::ClusterEvent>;

    async fn watch_events(
        &self,
        request: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        Ok(frames(self.0.cluster.watch_events(context_of(&request)?, request.get_ref())?))
    }
);

grpc!(GatewayService {
    links.set_remote: SetRemoteRequest -> SetRemoteResponse;
    links.remove_remote: RemoveRemoteRequest -> RemoveRemoteResponse;
    links.list_remotes: ListRemotesRequest -> ListRemotesResponse;
    mirrors.create_mirror: CreateMirrorRequest -> CreateMirrorResponse;
    mirrors.list_mirrors: ListMirrorsRequest -> ListMirrorsResponse;
    mirrors.promote_mirror: PromoteMirrorRequest -> PromoteMirrorResponse;
    mirrors.rejoin_mirror: RejoinMirrorRequest -> RejoinMirrorResponse;
    mirrors.detach_mirror: DetachMirrorRequest -> DetachMirrorResponse;
});

grpc!(SettingsService {
    cluster.get_settings: GetSettingsRequest -> GetSettingsResponse;
    cluster.set_settings: SetSettingsRequest -> SetSettingsResponse;
    integrity.get_tier: GetTierRequest -> GetTierResponse;
    integrity.set_tier: SetTierRequest -> SetTierResponse;
});

grpc!(LinkPolicyService {
    links.set_link_sharing: SetLinkSharingRequest -> SetLinkSharingResponse;
    links.get_protection: GetProtectionRequest -> GetProtectionResponse;
    links.record_failover: RecordFailoverRequest -> RecordFailoverResponse;
    links.end_failover: EndFailoverRequest -> EndFailoverResponse;
    links.list_link_policies: ListLinkPoliciesRequest -> ListLinkPoliciesResponse;
});

grpc!(RegionService {
    links.protect_region: ProtectRegionRequest -> ProtectRegionResponse;
    links.unprotect_region: UnprotectRegionRequest -> UnprotectRegionResponse;
    links.get_region_status: GetRegionStatusRequest -> GetRegionStatusResponse;
    links.lower_durability: LowerDurabilityRequest -> LowerDurabilityResponse;
});

grpc!(AccessService {
    access.who_am_i: WhoAmIRequest -> WhoAmIResponse;
    access.set_access_mode: SetAccessModeRequest -> SetAccessModeResponse;
    access.get_access_report: GetAccessReportRequest -> GetAccessReportResponse;
    access.create_user: CreateUserRequest -> CreateUserResponse;
    access.get_user: GetUserRequest -> GetUserResponse;
    access.list_users: ListUsersRequest -> ListUsersResponse;
    access.update_user: UpdateUserRequest -> UpdateUserResponse;
    access.delete_user: DeleteUserRequest -> DeleteUserResponse;
    access.create_role: CreateRoleRequest -> CreateRoleResponse;
    access.list_roles: ListRolesRequest -> ListRolesResponse;
    access.update_role: UpdateRoleRequest -> UpdateRoleResponse;
    access.delete_role: DeleteRoleRequest -> DeleteRoleResponse;
    access.set_issuer: SetIssuerRequest -> SetIssuerResponse;
    access.list_issuers: ListIssuersRequest -> ListIssuersResponse;
    access.delete_issuer: DeleteIssuerRequest -> DeleteIssuerResponse;
    access.renew_sessions: RenewSessionsRequest -> RenewSessionsResponse;
    access.set_namespace_quota: SetNamespaceQuotaRequest -> SetNamespaceQuotaResponse;
    access.list_namespace_quotas: ListNamespaceQuotasRequest -> ListNamespaceQuotasResponse;
});

grpc!(SharedUserService {
    access.list_lockouts: ListLockoutsRequest -> ListLockoutsResponse;
    access.restore_users: RestoreUsersRequest -> RestoreUsersResponse;
    access.adopt_users: RestoreUsersRequest -> RestoreUsersResponse;
});

grpc!(TierService {
    integrity.list_stored_shards: ListStoredShardsRequest -> ListStoredShardsResponse;
    backups.restore_stored_shard: RestoreStoredShardRequest -> RestoreStoredShardResponse;
    integrity.delete_stored_shard: DeleteStoredShardRequest -> DeleteStoredShardResponse;
    integrity.run_tier_job: RunTierJobRequest -> RunTierJobResponse;
    integrity.move_tier: MoveTierRequest -> MoveTierResponse;
    integrity.unset_tier: UnsetTierRequest -> UnsetTierResponse;
});

grpc!(IntegrityService {
    integrity.verify_data: VerifyDataRequest -> VerifyDataResponse;
    integrity.accept_loss: AcceptLossRequest -> AcceptLossResponse;
    integrity.verify_tier: VerifyTierRequest -> VerifyTierResponse;
});

grpc!(RecoveryService {
    recovery.recover: RecoverRequest -> RecoverResponse;
});

grpc!(QuarantineService {
    quarantine.list_quarantined: ListQuarantinedRequest -> ListQuarantinedResponse;
    quarantine.read_quarantined: ReadQuarantinedRequest -> ReadQuarantinedResponse;
    quarantine.drop_quarantined: DropQuarantinedRequest -> DropQuarantinedResponse;
});

grpc!(BackupService {
    backups.export_users: ExportUsersRequest -> ExportUsersResponse;
    backups.begin_restore: BeginRestoreRequest -> BeginRestoreResponse;
    backups.restore_shard: RestoreShardRequest -> RestoreShardResponse;
    backups.finish_restore: FinishRestoreRequest -> FinishRestoreResponse;
    backups.record_backup: RecordBackupRequest -> RecordBackupResponse;
    backups.list_backups: ListBackupsRequest -> ListBackupsResponse;
    backups.forget_backup: ForgetBackupRequest -> ForgetBackupResponse;
}
    async fn convert_nats_stream(
        &self,
        request: Request<v1::ConvertNatsStreamRequest>,
    ) -> Result<Response<v1::ConvertNatsStreamResponse>, Status> {
        Ok(Response::new(import::convert_stream(&context_of(&request)?, request.into_inner())?))
    }

    async fn import_nats(
        &self,
        request: Request<v1::ImportNatsRequest>,
    ) -> Result<Response<v1::RestoreShardResponse>, Status> {
        Ok(Response::new(import::store(&self.0, &context_of(&request)?, request.into_inner()).await?))
    }

    async fn export_shard(
        &self,
        request: Request<v1::ExportShardRequest>,
    ) -> Result<Response<v1::ExportShardResponse>, Status> {
        let (response, memory) = self.0.backups.export_shard(&context_of(&request)?, request.into_inner()).await?;
        Ok(response_with_permit(response, Some(memory)))
    }
);

grpc!(KafkaImportService {}
    async fn convert_kafka_topic(
        &self,
        request: Request<v1::ConvertKafkaTopicRequest>,
    ) -> Result<Response<v1::ConvertKafkaTopicResponse>, Status> {
        Ok(Response::new(kafka_import::convert_topic(&self.0, &context_of(&request)?, request.into_inner()).await?))
    }

    async fn import_kafka(
        &self,
        request: Request<v1::ImportKafkaRequest>,
    ) -> Result<Response<v1::ImportKafkaResponse>, Status> {
        Ok(Response::new(kafka_import::store(&self.0, &context_of(&request)?, request.into_inner()).await?))
    }
);

grpc!(UpgradeService {
    upgrades.get_upgrade: GetUpgradeRequest -> GetUpgradeResponse;
    upgrades.update_upgrade: UpdateUpgradeRequest -> UpdateUpgradeResponse;
});

grpc!(PublishService {
    #[routed] publish.publish: PublishRequest -> PublishResponse;
}
    type PublishSessionStream = Frames<v1::PublishSessionResponse>;

    async fn publish_session(
        &self,
        request: Request<Streaming<v1::PublishSessionRequest>>,
    ) -> Result<Response<Self::PublishSessionStream>, Status> {
        Ok(frames(self.0.publish.publish_session(context_of(&request)?, input(request))?))
    }
);

grpc!(ReadService {
    #[routed] read.list_subjects: ListSubjectsRequest -> ListSubjectsResponse;
}
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (response, memory) = self.0.read.get(&context_of(&request)?, request.into_inner()).await.map_err(adapt)?;
        Ok(response_with_permit(response, Some(memory)))
    }

    async fn get_many(&self, request: Request<v1::GetManyRequest>) -> Result<Response<v1::GetManyResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (response, memory) = self.0.read.get_many(&context_of(&request)?, request.into_inner()).await.map_err(adapt)?;
        Ok(response_with_permit(response, Some(memory)))
    }

    async fn fetch(&self, request: Request<v1::FetchRequest>) -> Result<Response<v1::FetchResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (response, memory) = self.0.read.fetch(&context_of(&request)?, request.into_inner()).await.map_err(adapt)?;
        Ok(response_with_permit(response, memory))
    }

    type ReadSessionStream = Frames<v1::ReadSessionResponse>;

    async fn read_session(
        &self,
        request: Request<Streaming<v1::ReadSessionRequest>>,
    ) -> Result<Response<Self::ReadSessionStream>, Status> {
        let version = BatchVersion::of(&request);
        let codecs = codecs_of(&request);
        let session = self.0.read.read_session(context_of(&request)?, input(request), codecs)?;
        Ok(frames(version.enforce(session)))
    }
);

grpc!(DeliveryService {
    #[routed] delivery.settle: SettleRequest -> SettleResponse;
}
    async fn pull(&self, request: Request<v1::PullRequest>) -> Result<Response<v1::PullResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (response, memory) = self.0.delivery.pull(&context_of(&request)?, request.into_inner()).await.map_err(adapt)?;
        Ok(response_with_permit(response, memory))
    }
);

grpc!(ConsumerService {
    #[routed] consumers.create_consumer: CreateConsumerRequest -> CreateConsumerResponse, create_details;
    #[routed] consumers.get_consumer: GetConsumerRequest -> GetConsumerResponse;
    #[routed] consumers.list_consumers: ListConsumersRequest -> ListConsumersResponse;
    #[routed] consumers.update_consumer: UpdateConsumerRequest -> UpdateConsumerResponse, update_details;
    #[routed] consumers.delete_consumer: DeleteConsumerRequest -> DeleteConsumerResponse;
    #[routed] consumers.reset_consumer: ResetConsumerRequest -> ResetConsumerResponse;
    #[routed] consumers.release_consumer: ReleaseConsumerRequest -> ReleaseConsumerResponse;
    #[routed] dead_letters.list_dead_letters: ListDeadLettersRequest -> ListDeadLettersResponse;
    #[routed] dead_letters.settle_dead_letters: SettleDeadLettersRequest -> SettleDeadLettersResponse;
    #[routed] delivery.settle_pending: SettlePendingRequest -> SettlePendingResponse;
}
    type ConsumeSessionStream = Frames<v1::ConsumeSessionResponse>;

    async fn consume_session(
        &self,
        request: Request<Streaming<v1::ConsumeSessionRequest>>,
    ) -> Result<Response<Self::ConsumeSessionStream>, Status> {
        let version = BatchVersion::of(&request);
        let codecs = codecs_of(&request);
        let session = self.0.delivery.consume_session(context_of(&request)?, input(request), codecs)?;
        Ok(frames(version.enforce(session)))
    }
);

impl ServerService for Grpc {
    async fn get_server_info(
        &self,
        request: Request<v1::GetServerInfoRequest>,
    ) -> Result<Response<v1::GetServerInfoResponse>, Status> {
        Ok(Response::new(self.0.server_info(&context_of(&request)?)?))
    }
}

/// Returns the routes of all gRPC services, for a tonic server.
///
/// Responses are never compressed, because most gRPC libraries advertise support for compression whether or not the
/// application wants it.
pub fn routes(service: Arc<Service>) -> Routes {
    let grpc = || Grpc(service.clone());
    let servers = [
        PublishServiceServer::new(grpc()).into_parts(),
        ReadServiceServer::new(grpc()).into_parts(),
        ConsumerServiceServer::new(grpc()).into_parts(),
        DecodedServiceServer::new(grpc()).into_parts(),
        DeliveryServiceServer::new(grpc()).into_parts(),
        KeyValueServiceServer::new(grpc()).into_parts(),
        StreamServiceServer::new(grpc()).into_parts(),
        ClusterServiceServer::new(grpc()).into_parts(),
        GatewayServiceServer::new(grpc()).into_parts(),
        SettingsServiceServer::new(grpc()).into_parts(),
        LinkPolicyServiceServer::new(grpc()).into_parts(),
        RegionServiceServer::new(grpc()).into_parts(),
        ServerServiceServer::new(grpc()).into_parts(),
        IntegrityServiceServer::new(grpc()).into_parts(),
        TierServiceServer::new(grpc()).into_parts(),
        QuarantineServiceServer::new(grpc()).into_parts(),
        RecoveryServiceServer::new(grpc()).into_parts(),
        AccessServiceServer::new(grpc()).into_parts(),
        SharedUserServiceServer::new(grpc()).into_parts(),
        BackupServiceServer::new(grpc()).into_parts(),
        KafkaImportServiceServer::new(grpc()).into_parts(),
        UpgradeServiceServer::new(grpc()).into_parts(),
    ];
    let mut router = Routes::default().into_axum_router();
    for (name, server) in servers {
        let request_bytes_max = if name == AccessServiceServer::NAME {
            ACCESS_REQUEST_BYTES_MAX
        } else {
            GRPC_MESSAGE_BYTES_MAX
        };
        let server = server
            .max_decoding_message_size(request_bytes_max)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .accept_compressed(CompressionEncoding::Gzip)
            .accept_compressed(CompressionEncoding::Deflate);
        let service = service.clone();
        router = router.route_service(&format!("/{name}/{{*rest}}"), Authenticated { server, service });
    }
    router.into()
}
