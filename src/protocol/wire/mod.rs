//! Generated code of the public protocol and its conversion to and from the model.

mod ack;
mod clients;
mod code;
pub mod codec;
mod convert_partition;
mod durability;
pub mod jetstream_keys;
mod lag;
#[doc(hidden)]
pub mod losses;
pub mod options;
mod pending;
pub mod successor;
pub mod token;
pub mod topics;
pub mod unary;
mod version;

pub use code::code_name;
pub use codec::{ProtobufCodec, ServerCodec, TOO_MANY_VALUES};
pub use version::{Requirement, VERSION_2, VERSION_3, option_features, requirement, version_feature};

use crate::model::access::ApiKey;

/// The messages and stubs of the protobuf package `mainstem.v1`.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod v1 {
    tonic::include_proto!("mainstem.v1");
}

/// The request header with the ID of the intended cluster. It is sent to addresses that the client discovered.
pub const CLUSTER_ID_HEADER: &str = "mainstem-cluster-id";
/// The request header with the comma-separated IDs and names of the clusters that the client has used. A node rejects the request
/// unless its cluster is one of them, or is linked to one.
pub const KNOWN_CLUSTERS_HEADER: &str = "mainstem-known-clusters";
/// The request header with a random secret, by which `RenewSessions` finds the session.
pub const RENEWAL_ID_HEADER: &str = "mainstem-renewal-id";

/// The request header that asks the node to forward the request to the named linked cluster.
pub const CLUSTER_HEADER: &str = "mainstem-cluster";
/// The header of a forwarded request that names the cluster it came from.
pub const PASSED_ON_HEADER: &str = "mainstem-passed-on";
/// The request header with the newest batch format version that the client can decode. The default is 1.
pub const BATCH_VERSION_HEADER: &str = "mainstem-batch-version";
/// The request header that lists the codecs that the client can decompress, separated by commas.
pub const CODECS_HEADER: &str = "mainstem-codecs";
/// Marks the error that a TLS port returns to a plaintext client.
pub const TLS_REQUIRED_HEADER: &str = "mainstem-tls-required";
/// The feature reported by servers that can forward requests to linked clusters. Other servers would execute such
/// requests locally.
pub const LINKED_CLUSTERS: &str = "linked-clusters";
/// The feature reported by servers that read the fields `jetstream` and `republish` of a stream's spec.
pub const JETSTREAM_SETTINGS: &str = "jetstream-settings";

/// Returns whether the host part of an address names the loopback interface. An IPv6 address may be in brackets.
pub fn is_loopback_host(host: &str) -> bool {
    let ip = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost")
        || ip
            .parse()
            .is_ok_and(|ip: std::net::IpAddr| ip.to_canonical().is_loopback())
}

const PUBLIC_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/mainstem.v1.bin"));
const DETAILS_SET: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;

/// The public protocol as a `FileDescriptorSet`, for reflection and the compatibility test. It includes Google's error
/// detail types so that tools can display them.
pub const DESCRIPTOR_SET: &[u8] = &{
    // Concatenating two encoded sets yields their union.
    let mut both = [0; PUBLIC_SET.len() + DETAILS_SET.len()];
    let (first, second) = both.split_at_mut(PUBLIC_SET.len());
    first.copy_from_slice(PUBLIC_SET);
    second.copy_from_slice(DETAILS_SET);
    both
};

/// Converts between the equivalent selectors of `Get` and `GetMany`.
macro_rules! get_by {
    ($($kind:ident)*) => {
        impl From<v1::get_request::By> for v1::GetBy {
            fn from(by: v1::get_request::By) -> Self {
                let by = match by {
                    $(v1::get_request::By::$kind(by) => v1::get_by::By::$kind(by),)*
                };
                Self { by: Some(by) }
            }
        }

        impl From<v1::get_by::By> for v1::get_request::By {
            fn from(by: v1::get_by::By) -> Self {
                match by {
                    $(v1::get_by::By::$kind(by) => Self::$kind(by),)*
                }
            }
        }
    };
}
get_by!(Sequence LastBySubject FirstAtTime NextBySubject);

/// Builds the credential that registers a key for a user. It contains the key's ID and hash, but not the key.
impl From<&ApiKey> for v1::Credential {
    fn from(key: &ApiKey) -> Self {
        v1::Credential {
            id: key.id().to_owned(),
            kind: Some(v1::credential::Kind::KeySha256(key.sha256().to_vec().into())),
            ..v1::Credential::default()
        }
    }
}

/// Formats a source in command-line notation, such as `eu:orders orders.*=eu.*`.
impl std::fmt::Display for v1::StreamSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.cluster.is_empty() {
            write!(f, "{}:", self.cluster)?;
        }
        f.write_str(&self.stream)?;
        match (self.filter.as_str(), self.subject.as_str()) {
            ("", "") => Ok(()),
            (filter, "") => write!(f, " {filter}"),
            ("", subject) => write!(f, " >={subject}"),
            (filter, subject) => write!(f, " {filter}={subject}"),
        }
    }
}

impl v1::RemoteRight {
    /// Returns the command-line name of the right, such as `take-over`.
    pub fn word(self) -> String {
        let name = self.as_str_name().trim_start_matches("REMOTE_RIGHT_");
        name.to_lowercase().replace('_', "-")
    }

    /// Parses the command-line name of a right.
    pub fn of_word(word: &str) -> Option<Self> {
        let name = format!("REMOTE_RIGHT_{}", word.to_uppercase().replace('-', "_"));
        Self::from_str_name(&name).filter(|right| *right != Self::Unspecified)
    }
}
