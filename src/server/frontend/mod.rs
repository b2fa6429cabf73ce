//! The protocols that clients and operators use to reach a node.
//!
//! A frontend decodes a request, calls [`crate::service`], and encodes the response. It makes no decisions about streams,
//! so every protocol has the same behaviour.

pub mod console;
pub mod grpc;
pub mod http;
pub mod nats;
