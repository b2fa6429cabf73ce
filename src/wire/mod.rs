//! Internal messages between nodes, in the log and in stored state; the public protocol is in the client. All received
//! data is validated here before it reaches a layer above.

pub mod consumer_spec;
pub mod settled;
pub mod spec;

pub use mainstem_client::wire::*;

/// The format of Mainstem's own log and state. Not an API.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod internal {
    pub use v1::*;

    pub mod v1 {
        tonic::include_proto!("mainstem.internal.v1");
    }
}
