//! The protocols that clients and operators use to reach a node.
//!
//! A frontend decodes a request, calls [`crate::service`], and encodes the response. It makes no decisions about streams,
//! so every protocol has the same behaviour.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

pub mod api;
pub mod console;
pub mod grpc;
pub mod http;

use mainstem_control as control;
use mainstem_core::{base, machine, wire};
pub use mainstem_nats as nats;
use mainstem_protocol::model;
use mainstem_service as service;
