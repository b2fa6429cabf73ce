//! The reason why a starting node is waiting for other nodes.

use tokio::sync::watch;

/// Precedes the part of a rejection that is only logged, because it names streams.
pub(super) const DETAILS_SEPARATOR: &str = ". Cause: ";

/// Why a node is waiting to join its cluster, or for its migration. Unauthenticated clients can see it. Clones
/// share the value.
#[derive(Debug, Clone, Default)]
pub struct WaitReason(watch::Sender<Option<String>>);

impl WaitReason {
    /// Returns the reason as a single line, or `None` if the node has not had to wait.
    pub fn get(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// Waits until there is a reason that differs from `known`, and returns it.
    pub async fn next(&self, known: Option<&str>) -> String {
        let mut reasons = self.0.subscribe();
        let reason = reasons.wait_for(|reason| reason.as_deref() != known).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }

    pub(super) fn set(&self, text: &str) {
        let public = text.split_once(DETAILS_SEPARATOR).map_or(text, |(public, _)| public);
        if !public.is_empty() {
            let line = public.replace(char::is_control, " ");
            self.0
                .send_replace(Some(format!("this node is waiting to join its cluster: {line}")));
        }
    }

    pub(crate) fn replace(&self, text: String) {
        self.0.send_replace(Some(text));
    }

    /// Replaces an outdated reason once the node is a member.
    pub fn joined(&self) {
        if self.get().is_some() {
            self.0.send_replace(Some(
                "this node has joined its cluster and is loading the catalog".into(),
            ));
        }
    }
}
