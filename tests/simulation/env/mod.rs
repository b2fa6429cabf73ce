//! The simulated environment: operating system, disk and network.

mod descriptors;
pub(super) mod disk;
pub(super) mod host;
pub(super) mod net;
pub(super) mod sockets;
