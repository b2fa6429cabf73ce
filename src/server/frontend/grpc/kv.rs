//! The key-value service.

use std::sync::Arc;

use mainstem_protocol::kv::BucketName;
use tonic::{Request, Response, Status};

use super::regions::{self, Forward};
use super::{Frames, GENERATION_HEADER, Grpc, context_of, response_with_permit};
use crate::base::reason;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::service::{BucketGeneration, Service, ServiceError, Usage};
use crate::wire::v1;

use crate::wire::server::v1::key_value_service_server::KeyValueService;
use v1::key_value_service_client::KeyValueServiceClient;

grpc!(KeyValueService {
    kv.create_bucket: CreateBucketRequest -> CreateBucketResponse;
    #[routed] kv.keys: ListKeysRequest -> ListKeysResponse;
    #[routed] kv.acquire_lock: AcquireLockRequest -> AcquireLockResponse;
    #[routed] kv.renew_lock: RenewLockRequest -> RenewLockResponse;
    #[routed] kv.release_lock: ReleaseLockRequest -> ReleaseLockResponse;
}
    async fn get(&self, request: Request<v1::GetKeyRequest>) -> Result<Response<v1::GetKeyResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (response, generation, memory) = self.0.kv.get(&context_of(&request)?, request.into_inner()).await.map_err(adapt)?;
        Ok(with_generation(response_with_permit(response, Some(memory)), generation))
    }

    async fn put(&self, request: Request<v1::PutKeyRequest>) -> Result<Response<v1::PutKeyResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (context, required) = (context_of(&request)?, required_generation(&request)?);
        let (response, generation) = self.0.kv.put(&context, request.into_inner(), required).await.map_err(adapt)?;
        Ok(with_generation(Response::new(response), generation))
    }

    async fn delete(&self, request: Request<v1::DeleteKeyRequest>) -> Result<Response<v1::DeleteKeyResponse>, Status> {
        let follows_writer = routed!(self.0, request);
        let adapt = |error| regions::retryable_if_moved(&self.0, follows_writer, error);
        let (context, required) = (context_of(&request)?, required_generation(&request)?);
        Ok(Response::new(self.0.kv.delete(&context, request.into_inner(), required).await.map_err(adapt)?))
    }

    type WatchStream = Frames<v1::WatchKeysResponse>;

    async fn watch(&self, request: Request<v1::WatchKeysRequest>) -> Result<Response<Self::WatchStream>, Status> {
        watch(&self.0, request).await.map(Response::new)
    }
);

fn required_generation<T>(request: &Request<T>) -> Result<Option<BucketGeneration>, ServiceError> {
    let Some(value) = request.metadata().get(GENERATION_HEADER) else {
        return Ok(None);
    };
    let number = value.to_str().unwrap_or_default().parse::<u64>();
    let number =
        number.map_err(|error| ServiceError::new(reason::BAD_REQUEST, format!("{GENERATION_HEADER}: {error}")))?;
    Ok(Some(BucketGeneration(number)))
}

fn with_generation<T>(mut response: Response<T>, generation: BucketGeneration) -> Response<T> {
    response.metadata_mut().insert(GENERATION_HEADER, generation.0.into());
    response
}

/// Serves `Watch`. The request's extensions must contain the caller's `RequestContext`.
pub(crate) async fn watch(
    service: &Arc<Service>,
    request: Request<v1::WatchKeysRequest>,
) -> Result<Frames<v1::WatchKeysResponse>, Status> {
    let stream = BucketName::new(&request.get_ref().bucket).stream();
    let usage = regions::read(request.get_ref().consistency(), Usage::Scan);
    let target = regions::named(&request.get_ref().namespace, &stream, usage);
    if let Some(forward) = Forward::of(service, &request, target).await? {
        let mut client =
            KeyValueServiceClient::new(forward.routes.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let response = client.watch(forward.request(request)?).await;
        return forward.responses(response);
    }
    let follows_writer = regions::follows_writer(&request, target);
    let responses = service.kv.watch(context_of(&request)?, request.into_inner())?;
    Ok(regions::local_responses(service, follows_writer, responses))
}
