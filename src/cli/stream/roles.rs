//! Looks up the local role of streams whose writer is another cluster: a mirror, or an outdated copy after a failover.

use std::collections::HashMap;

use crate::client::Client;
use crate::client::proto::{MirrorRole, Stream};

/// The mirror role of each stream in this cluster, by stream ID.
#[derive(Debug, Default)]
pub(super) struct Roles(HashMap<String, MirrorRole>);

impl Roles {
    /// Fetches the roles, unless this cluster is the writer of every stream. If the request fails, the roles stay
    /// unknown.
    pub(super) async fn fetch(client: &Client, streams: &[Stream]) -> Self {
        let mut copies = streams.iter().filter(|stream| !stream.written_in.is_empty());
        let name = match (copies.next(), copies.next()) {
            (None, _) => return Roles::default(),
            (Some(only), None) => only.spec.as_ref().map(|spec| spec.name.as_str()),
            (Some(_), Some(_)) => None,
        };
        let mirrors = client.mirrors(name).await.unwrap_or_default().mirrors;
        Roles(mirrors.iter().map(|m| (m.stream_id.clone(), m.role())).collect())
    }

    fn role(&self, stream: &Stream) -> Option<MirrorRole> {
        if stream.written_in.is_empty() {
            return None;
        }
        self.0.get(&stream.stream_id).copied()
    }

    /// The role as `mirror ls` names it; `None` if this cluster writes the stream, or if the role is unknown.
    pub(super) fn name(&self, stream: &Stream) -> Option<&'static str> {
        if stream.restoring {
            return Some("restoring");
        }
        match self.role(stream)? {
            MirrorRole::Mirror => Some("mirror"),
            MirrorRole::Fenced => Some("taken over"),
            MirrorRole::HandingOver => Some("being handed over"),
            MirrorRole::Aside => Some("set aside"),
            MirrorRole::Writer | MirrorRole::Unspecified => None,
        }
    }

    /// Describes the cluster that writes the stream, and the state of the local copy.
    pub(super) fn writer(&self, stream: &Stream) -> String {
        let cluster = &stream.written_in;
        let name = stream.spec.as_ref().map_or("NAME", |spec| &spec.name);
        match self.role(stream) {
            Some(MirrorRole::Mirror) => {
                format!("{cluster}; this is a mirror, which can lag (`mainstem mirror status {name}`)")
            }
            Some(MirrorRole::Fenced) => {
                format!(
                    "{cluster}, which has taken it over; this copy is out of date (`mainstem mirror rejoin {name}`)"
                )
            }
            Some(MirrorRole::HandingOver | MirrorRole::Aside | MirrorRole::Writer | MirrorRole::Unspecified) | None => {
                cluster.clone()
            }
        }
    }
}
