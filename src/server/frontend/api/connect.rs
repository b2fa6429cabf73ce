//! Serves every unary method with the Connect protocol. The protobuf descriptors drive the conversion to and from JSON.

use std::sync::LazyLock;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions};

use super::{ApiError, Call};
use crate::base::{RetryClass, reason};
use crate::model::limits::REQUEST_VALUES_MAX;
use crate::wire::DESCRIPTOR_SET;

const DEPTH_MAX: usize = 32;
const VALUE_BYTES: usize = 512;
/// Approximate memory for converting one byte of a message.
const CONVERSION_FACTOR: usize = 3;
/// Some Windows tools start a UTF-8 file with these bytes.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).expect("the built-in descriptors are valid"));

#[derive(Debug, Clone, Copy)]
pub(super) enum Codec {
    Json,
    Proto,
}

impl Codec {
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let media_type = headers
            .get(header::CONTENT_TYPE)?
            .to_str()
            .ok()?
            .split(';')
            .next()?
            .trim();
        [Self::Json, Self::Proto]
            .into_iter()
            .find(|codec| media_type.eq_ignore_ascii_case(codec.media_type()))
    }

    fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Proto => "application/proto",
        }
    }
}

pub(super) async fn call_method(call: Call, body: Body) -> Result<Response, ApiError> {
    call.accept_only(&["cluster"])?;
    let (service, name) = (call.param("service"), call.param("method"));
    let method = find_method(&service, &name)?;
    let codec = Codec::of(&call.head.headers).ok_or_else(|| {
        let message = "the Content-Type must be application/json or application/proto; with curl, use --json";
        ApiError::bad_request(message).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE)
    })?;
    // The body holds its share of the budget until the call has completed.
    let body = call.body(body).await?;
    let path = format!("{service}/{name}");
    let response = match codec {
        Codec::Proto => call.unary_encoded(&path, body.clone()).await?,
        Codec::Json => {
            let (memory, json, input, output) = (&call.api.memory, body.clone(), method.input(), method.output());
            let bytes = count_values(&json)? * VALUE_BYTES + json.len() * CONVERSION_FACTOR;
            let request = memory
                .convert(bytes, RetryClass::DidNotHappen, move || from_json(&input, &json))
                .await?;
            let response = call.unary_encoded(&path, request).await?;
            let bytes = response.len() * CONVERSION_FACTOR;
            memory
                .convert(bytes, RetryClass::MayHaveHappened, move || to_json(output, response))
                .await?
        }
    };
    Ok(([(header::CONTENT_TYPE, codec.media_type())], response).into_response())
}

fn find_method(service: &str, name: &str) -> Result<MethodDescriptor, ApiError> {
    let unknown = |message: String| ApiError::new(reason::METHOD_UNKNOWN, message).with_status(StatusCode::NOT_FOUND);
    let Some(found) = DESCRIPTORS.get_service_by_name(&format!("mainstem.v1.{service}")) else {
        let known: Vec<_> = DESCRIPTORS
            .services()
            .map(|service| service.name().to_owned())
            .collect();
        return Err(unknown(format!(
            "unknown service {service:?}; the services are {}",
            known.join(", ")
        )));
    };
    let Some(method) = found.methods().find(|method| method.name() == name) else {
        let known: Vec<_> = found.methods().map(|method| method.name().to_owned()).collect();
        return Err(unknown(format!(
            "unknown method {name:?}; {service} has {}",
            known.join(", ")
        )));
    };
    if method.is_client_streaming() || method.is_server_streaming() {
        let message = format!("{name} is a streaming method, which requires gRPC; over HTTP, use server-sent events");
        return Err(ApiError::new(reason::METHOD_UNKNOWN, message));
    }
    Ok(method)
}

/// Returns the approximate number of values in a JSON text. Enforces the limits before the parser allocates anything.
fn count_values(json: &[u8]) -> Result<usize, ApiError> {
    let (mut values, mut depth, mut in_string) = (1, 0_usize, false);
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match (in_string, byte) {
            (_, b'"') => in_string = !in_string,
            (true, b'\\') => _ = bytes.next(),
            (false, b'{' | b'[') => (values, depth) = (values + 1, depth + 1),
            (false, b'}' | b']') => depth = depth.saturating_sub(1),
            (false, b',') => values += 1,
            _ => {}
        }
        if depth > DEPTH_MAX {
            return Err(ApiError::bad_request(format!(
                "the JSON is nested more than {DEPTH_MAX} levels deep"
            )));
        }
        if values > REQUEST_VALUES_MAX {
            return Err(ApiError::new(
                reason::REQUEST_TOO_LARGE,
                format!("the JSON has more than {REQUEST_VALUES_MAX} values"),
            ));
        }
    }
    Ok(values)
}

fn from_json(descriptor: &MessageDescriptor, json: &[u8]) -> Result<Bytes, ApiError> {
    let name = descriptor.name();
    let invalid = |error: &dyn std::fmt::Display| ApiError::bad_request(format!("invalid JSON for {name}: {error}"));
    let json = json.strip_prefix(BYTE_ORDER_MARK).unwrap_or(json);
    let json = str::from_utf8(json).map_err(|error| invalid(&error))?;
    let mut parser = serde_json::Deserializer::from_str(json);
    let mut track = serde_path_to_error::Track::new();
    let parsed = DynamicMessage::deserialize(
        descriptor.clone(),
        serde_path_to_error::Deserializer::new(&mut parser, &mut track),
    );
    let message = parsed.map_err(|error| invalid(&serde_path_to_error::Error::new(track.path(), error)))?;
    parser.end().map_err(|error| invalid(&error))?;
    Ok(message.encode_to_vec().into())
}

/// Fields with default values are included, so that a script sees `"shard": 0` and `"messages": []`.
fn to_json(descriptor: MessageDescriptor, encoded: Bytes) -> Result<Bytes, ApiError> {
    let message = DynamicMessage::decode(descriptor, encoded).map_err(ApiError::internal)?;
    let mut serializer = serde_json::Serializer::new(Vec::new());
    let options = SerializeOptions::new().skip_default_fields(false);
    message
        .serialize_with_options(&mut serializer, &options)
        .map_err(ApiError::internal)?;
    Ok(serializer.into_inner().into())
}
