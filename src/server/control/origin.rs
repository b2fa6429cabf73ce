//! Identifies the request that a catalog command belongs to.

use crate::wire::internal as pb;

/// The request behind a change to the catalog. The default is the node's own work, without a request ID.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Origin {
    /// The ID by which the catalog recognises a retry. May be empty.
    pub request_id: String,
    /// The caller to name in the audit log. `None` for the node's own work, which is not audited.
    pub actor: Option<pb::Actor>,
}

impl Origin {
    /// Returns the origin of a change that the node makes on its own behalf.
    pub fn system(request_id: String) -> Self {
        Self {
            request_id,
            actor: None,
        }
    }

    /// Returns the origin of one of several changes that a request makes. They cannot share the request's ID.
    pub fn step_of(actor: Option<pb::Actor>) -> Self {
        Self {
            request_id: String::new(),
            actor,
        }
    }
}
