//! Generated code of the public protocol and its conversion to and from the model.

mod code;
mod convert_partition;
mod newer;

pub use code::code_name;
pub use newer::{VERSION_2, VERSION_3, newer_settings};

#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod v1 {
    tonic::include_proto!("mainstem.v1");
}

/// Request header with the id of the cluster that the request is for. Sent to addresses that the client learned from
/// the cluster.
pub const CLUSTER_ID_HEADER: &str = "mainstem-cluster-id";

/// Request header with the name of the linked cluster that the request is for. The node forwards it.
pub const CLUSTER_HEADER: &str = "mainstem-cluster";
/// Header of a forwarded request: the name of the cluster that it came from.
pub const PASSED_ON_HEADER: &str = "mainstem-passed-on";
/// The feature of servers that forward requests to linked clusters. Others would carry them out themselves.
pub const LINKED_CLUSTERS: &str = "linked-clusters";

const PUBLIC_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/mainstem.v1.bin"));
const DETAILS_SET: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;

/// The public files as a `FileDescriptorSet`, for reflection and the compatibility test; with Google's error details,
/// so that tools can show these.
pub const DESCRIPTOR_SET: &[u8] = &{
    // Two encoded sets, one after the other, are a set of both.
    let mut both = [0; PUBLIC_SET.len() + DETAILS_SET.len()];
    let (first, second) = both.split_at_mut(PUBLIC_SET.len());
    first.copy_from_slice(PUBLIC_SET);
    second.copy_from_slice(DETAILS_SET);
    both
};

/// Of one message, and of one of several.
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

/// In the user's notation: `eu:orders orders.*=eu.*`.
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
    /// As operators write it: `take-over`.
    pub fn word(self) -> String {
        let name = self.as_str_name().trim_start_matches("REMOTE_RIGHT_");
        name.to_lowercase().replace('_', "-")
    }

    /// The right that operators write like this.
    pub fn of_word(word: &str) -> Option<Self> {
        let name = format!("REMOTE_RIGHT_{}", word.to_uppercase().replace('-', "_"));
        Self::from_str_name(&name).filter(|right| *right != Self::Unspecified)
    }
}
