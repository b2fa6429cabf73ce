//! Tests of the gRPC API.

pub(super) mod admin;
pub(super) mod admission;
pub(super) mod cluster;
pub(super) mod empty_values;
pub(super) mod grpc;
pub(super) mod lists;
pub(super) mod long_ack_lists;
pub(super) mod malformed_batches;
pub(super) mod message_ids;
pub(super) mod producers;
pub(super) mod readers;
pub(super) mod validation;
