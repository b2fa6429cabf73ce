//! Per-request information about the caller.

use std::time::Instant;

use crate::base::Principal;

/// Identifies the caller of an operation. A frontend builds one for each request or session.
#[derive(Debug, Clone)]
pub struct RequestContext {
    /// The authenticated caller.
    pub principal: Principal,
    /// The time after which the caller no longer waits for a response, if it has set one. The frontend enforces it by
    /// cancelling the operation.
    pub deadline: Option<Instant>,
}
