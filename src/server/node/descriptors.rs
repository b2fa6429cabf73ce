//! The services that the protocol's descriptors list, and gRPC reflection. The descriptors include their comments, and
//! decoding all of them would take half of the CPU time of a node's start.

use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use prost::Message;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::util::Oneshot;
use tower::{Service, ServiceExt as _};

use crate::wire::DESCRIPTOR_SET;

// These messages have a subset of the fields of those in `descriptor.proto`. Decoding skips the other fields.
#[derive(Clone, Message)]
struct FileSet {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Clone, Message)]
pub struct File {
    #[prost(string, tag = "2")]
    pub package: String,
    #[prost(message, repeated, tag = "6")]
    pub services: Vec<ServiceDescriptor>,
}

#[derive(Clone, Message)]
pub struct ServiceDescriptor {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub methods: Vec<MethodDescriptor>,
}

#[derive(Clone, Message)]
pub struct MethodDescriptor {
    #[prost(string, tag = "1")]
    pub name: String,
}

/// Returns the files of an encoded `FileDescriptorSet`, or none if it is invalid.
pub fn files(encoded: &[u8]) -> Vec<File> {
    FileSet::decode(encoded).unwrap_or_default().files
}

/// Adds both versions of the reflection service.
pub fn add_reflection(routes: Routes) -> Routes {
    const VALID: &str = "the built-in descriptors are valid";
    fn builder() -> Builder<'static> {
        Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    }
    routes
        .add_service(LazyService::new(|| builder().build_v1().expect(VALID)))
        .add_service(LazyService::new(|| builder().build_v1alpha().expect(VALID)))
}

/// A service that is built for its first request.
#[derive(Clone)]
struct LazyService<S>(Arc<LazyLock<S>>);

impl<S> LazyService<S> {
    fn new(build: fn() -> S) -> Self {
        Self(Arc::new(LazyLock::new(build)))
    }
}

impl<S: NamedService> NamedService for LazyService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<R> + Clone, R> Service<R> for LazyService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        LazyLock::force(&self.0).clone().oneshot(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_list_their_services_and_methods() {
        let files = files(tonic_health::pb::FILE_DESCRIPTOR_SET);
        let service = &files[0].services[0];
        let names = [&files[0].package, &service.name, &service.methods[0].name];
        assert_eq!(names, ["grpc.health.v1", "Health", "Check"]);
    }
}
