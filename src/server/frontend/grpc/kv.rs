//! The key-value service.

use futures_util::{StreamExt as _, TryStreamExt as _};
use mainstem_client::kv::names::stream_of;
use tonic::{Request, Response, Status};

use super::regions::{self, Forward};
use super::{Frames, Grpc, context_of, response_with_permit};
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::service::{Service, Usage};
use crate::wire::v1;

use v1::key_value_service_client::KeyValueServiceClient;
use v1::key_value_service_server::KeyValueService;

grpc!(KeyValueService {
    kv.create_bucket: CreateBucketRequest -> CreateBucketResponse;
    #[routed] kv.put: PutKeyRequest -> PutKeyResponse;
    #[routed] kv.delete: DeleteKeyRequest -> DeleteKeyResponse;
    #[routed] kv.keys: ListKeysRequest -> ListKeysResponse;
    #[routed] kv.acquire_lock: AcquireLockRequest -> AcquireLockResponse;
    #[routed] kv.renew_lock: RenewLockRequest -> RenewLockResponse;
    #[routed] kv.release_lock: ReleaseLockRequest -> ReleaseLockResponse;
}
    async fn get(&self, request: Request<v1::GetKeyRequest>) -> Result<Response<v1::GetKeyResponse>, Status> {
        routed!(self.0, request);
        let (response, memory) = self.0.kv.get(&context_of(&request)?, request.into_inner()).await?;
        Ok(response_with_permit(response, Some(memory)))
    }

    type WatchStream = Frames<v1::WatchKeysResponse>;

    async fn watch(&self, request: Request<v1::WatchKeysRequest>) -> Result<Response<Self::WatchStream>, Status> {
        watch(&self.0, request).await.map(Response::new)
    }
);

/// Serves `Watch`. The request's extensions must contain the caller's `RequestContext`.
pub(crate) async fn watch(
    service: &Service,
    request: Request<v1::WatchKeysRequest>,
) -> Result<Frames<v1::WatchKeysResponse>, Status> {
    let stream = stream_of(&request.get_ref().bucket);
    let target = regions::named(&request.get_ref().namespace, &stream, Usage::Scan);
    if let Some(forward) = Forward::of(service, &request, target).await? {
        let mut client =
            KeyValueServiceClient::new(forward.routes.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let response = client.watch(forward.request(request)?).await;
        return forward.responses(response);
    }
    let responses = service.kv.watch(context_of(&request)?, request.into_inner())?;
    Ok(responses.map_err(Status::from).boxed())
}
