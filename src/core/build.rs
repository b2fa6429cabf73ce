//! Generates the internal protocol, and the server stubs of both protocols, which `wire::server` runs. The protocol crate
//! generates the public messages. protox compiles the files, so that `protoc` need not be installed.

use std::path::Path;

use heck::ToSnakeCase as _;
use prost_build::{Method, Service, ServiceGenerator};

const PROTO: &str = "../../proto";
const PUBLIC_PACKAGE: &str = "mainstem.v1";

struct Stubs {
    clients: Box<dyn ServiceGenerator>,
}

impl ServiceGenerator for Stubs {
    fn generate(&mut self, service: Service, code: &mut String) {
        code.push_str(&server(&service));
        if service.package != PUBLIC_PACKAGE {
            self.clients.generate(service, code);
        }
    }

    fn finalize(&mut self, code: &mut String) {
        self.clients.finalize(code);
    }
}

/// Returns a module with the service's trait and its server. The names are those that tonic would use.
fn server(service: &Service) -> String {
    let Service {
        name,
        package,
        proto_name,
        methods,
        ..
    } = service;
    let module = name.to_snake_case();
    let declarations: String = methods.iter().map(declaration).collect();
    let arms: String = methods.iter().map(|method| match_arm(service, method)).collect();
    format!(
        r#"#[allow(unused_imports)]
        pub mod {module}_server {{
            use super::*;
            use crate::wire::{{codec, server}};

            pub trait {name}: Send + Sync + 'static {{ {declarations} }}

            #[derive(Clone)]
            pub struct ServiceName;

            impl tonic::server::NamedService for ServiceName {{
                const NAME: &'static str = "{package}.{proto_name}";
            }}

            pub type {name}Server = server::Server<ServiceName>;

            impl {name}Server {{
                pub fn new<T: {name}>(service: T) -> Self {{
                    let service = std::sync::Arc::new(service);
                    Self::with_dispatch(move |call| match call.path() {{
                        {arms}
                        _ => call.reject_unknown_method(),
                    }})
                }}
            }}
        }}"#
    )
}

/// Returns the items that a method adds to the trait of its service.
fn declaration(method: &Method) -> String {
    let Method {
        name,
        proto_name,
        input_type,
        output_type,
        ..
    } = method;
    let input = if method.client_streaming {
        format!("tonic::Streaming<{input_type}>")
    } else {
        input_type.clone()
    };
    let function = |output: &str| {
        format!(
            "fn {name}(&self, request: tonic::Request<{input}>)
                -> impl Future<Output = Result<tonic::Response<{output}>, tonic::Status>> + Send;"
        )
    };
    if !method.server_streaming {
        return function(output_type);
    }
    let function = function(&format!("Self::{proto_name}Stream"));
    format!(
        "type {proto_name}Stream: futures_util::Stream<Item = Result<{output_type}, tonic::Status>> + Send + 'static;
        {function}"
    )
}

/// Returns the match arm that serves a method.
fn match_arm(service: &Service, method: &Method) -> String {
    let name = &method.name;
    let decode = decoder(service, method);
    let handler = format!("|service, request| Box::pin(async move {{ T::{name}(&service, request).await }})");
    let call = match (method.client_streaming, method.server_streaming) {
        (false, false) => format!(
            "unary(service.clone(), |service, request| Box::pin(async move {{
                let request = server::decode_request(request, {decode})?;
                Ok(server::box_response(T::{name}(&service, request).await?))
            }}))"
        ),
        (false, true) => format!("server_streaming(service.clone(), {decode}, {handler})"),
        (true, true) => format!("streaming(service.clone(), {decode}, {handler})"),
        (true, false) => panic!("{name}: a method with a request stream needs a response stream"),
    };
    let path = format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name);
    format!("{path:?} => call.{call},")
}

/// Returns the function that decodes a request. Only the requests of clients have a limit on their values.
fn decoder(service: &Service, method: &Method) -> &'static str {
    match method.input_proto_type.as_str() {
        ".mainstem.v1.ConsumeSessionRequest" => "server::acks::decode_frame",
        _ if service.package == PUBLIC_PACKAGE => "codec::decode_limited",
        _ => "codec::decode",
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    if std::env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Err("the Mainstem server and command line support Linux only".into());
    }
    println!("cargo:rerun-if-changed={PROTO}");
    let mut files = Vec::new();
    for package in ["mainstem/internal/v1", "mainstem/v1"].map(Path::new) {
        for entry in std::fs::read_dir(Path::new(PROTO).join(package))? {
            files.push(package.join(entry?.file_name()));
        }
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    let clients = tonic_prost_build::configure()
        .build_server(false)
        .codec_path("crate::wire::ProtobufCodec")
        .service_generator();
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        .type_attribute(".mainstem.internal.v1.KafkaPartition", "#[derive(PartialOrd, Ord)]")
        .extern_path(".mainstem.v1", "::mainstem_protocol::wire::v1")
        .service_generator(Box::new(Stubs { clients }))
        .compile_fds(protox::compile(files, [PROTO])?)?;
    Ok(())
}
