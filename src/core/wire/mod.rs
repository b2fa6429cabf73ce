//! Internal protobuf types for peer RPCs, the Raft log and stored state, and validation of specs and grants.
//!
//! The public protocol is defined in `mainstem-protocol` and re-exported here.

pub mod access;
pub mod ancestor;
pub mod connector;
pub mod consumer_history;
pub mod consumer_set;
pub mod consumer_spec;
pub mod counterpart;
pub mod declaration;
pub mod fencing;
pub mod holds;
pub mod jetstream;
pub mod kafka;
pub mod outline;
pub mod server;
pub mod settled;
pub mod spec;
pub mod spec_details;
mod stored;

pub use mainstem_protocol::wire::*;

/// The format of Mainstem's log and state. This is not a public API.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod internal {
    pub use v1::*;

    pub mod v1 {
        tonic::include_proto!("mainstem.internal.v1");
    }
}
