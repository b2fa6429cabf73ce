//! The discard policy of work queues and interest streams. Their messages are unfinished work, so they reject new messages
//! at a limit unless a request says otherwise.

use mainstem_protocol::feature::Feature;

use crate::wire::jetstream::CONFIG_KEY;
use crate::wire::v1::{DiscardPolicy, StreamSpec};

fn discard(spec: &StreamSpec) -> DiscardPolicy {
    spec.limits.unwrap_or_default().discard()
}

fn set_discard(spec: &mut StreamSpec, policy: DiscardPolicy) {
    spec.limits.get_or_insert_default().set_discard(policy);
}

/// Returns whether the request's policy was left to the server. An unknown value is left to validation.
fn omits_discard(spec: &StreamSpec) -> bool {
    spec.limits.unwrap_or_default().discard == DiscardPolicy::Unspecified as i32
}

/// Fills in the discard policy of a request to create a queue. A request without one matches any policy of the `current`
/// stream.
pub fn with_queue_default(requested: &StreamSpec, current: Option<&StreamSpec>, level: u32) -> StreamSpec {
    let mut spec = requested.clone();
    if !spec.is_queue() {
        return spec;
    }
    if let Some(current) = current {
        spec = with_current_discard(&spec, current);
        let has_limit = discard(&spec) == DiscardPolicy::New && spec.max_per_subject > 0;
        spec.discard_new_per_subject |= current.discard_new_per_subject && has_limit;
    } else if omits_discard(&spec) && Feature::RejectingQueues.is_active(level) {
        set_discard(&mut spec, DiscardPolicy::New);
        spec.discard_new_per_subject |= spec.max_per_subject > 0;
    }
    spec
}

/// Returns the settings of an edit, with the policy of the `current` queue if they have none.
pub(super) fn with_current_discard(wanted: &StreamSpec, current: &StreamSpec) -> StreamSpec {
    let mut wanted = wanted.clone();
    if current.is_queue() && omits_discard(&wanted) {
        set_discard(&mut wanted, discard(current));
    }
    wanted
}

/// Extends the policy of a queue that rejects new messages to a limit per subject that an edit adds or removes.
pub(super) fn follow_subject_limit(edited: &mut StreamSpec, current: &StreamSpec) {
    let has_limit = edited.max_per_subject > 0;
    if edited.is_queue() && discard(edited) == DiscardPolicy::New && has_limit != (current.max_per_subject > 0) {
        edited.discard_new_per_subject = has_limit;
    }
}

/// Makes a queue that rejects new messages do so at its limit per subject too, unless it has other settings that replace
/// messages.
pub fn reject_at_subject_limit(spec: &mut StreamSpec) {
    let replaces_messages = spec.allow_rollup || spec.delete_marker_ttl_us.is_some();
    if spec.is_queue() && discard(spec) == DiscardPolicy::New && spec.max_per_subject > 0 && !replaces_messages {
        spec.discard_new_per_subject = true;
    }
}

/// Returns the settings that a queue from below cluster version 7 gets, if they differ. A queue with NATS settings keeps
/// JetStream's rules.
pub fn converted_queue(stored: &StreamSpec) -> Option<StreamSpec> {
    if !stored.is_queue() || stored.metadata.contains_key(CONFIG_KEY) {
        return None;
    }
    let mut spec = stored.clone();
    set_discard(&mut spec, DiscardPolicy::New);
    reject_at_subject_limit(&mut spec);
    (spec != *stored).then_some(spec)
}
