//! Derives a stream's `target_replicas` from a request. A target of 0 means that the number of replicas is exact.

use crate::wire::v1::StreamSpec;

/// The initial value of the cluster setting `default-replicas`.
pub const REPLICAS_DEFAULT: u32 = 3;

/// Returns whether a stored spec has the single replica that was the default below cluster version 7.
pub fn has_former_default(spec: &StreamSpec) -> bool {
    spec.replicas <= 1 && spec.target_replicas == 0
}

/// Returns the target of a new stream. A request may repeat the settings of another stream, with its target.
pub fn target_of_request(requested: &StreamSpec, default: u32) -> u32 {
    match (requested.replicas, requested.target_replicas) {
        (0, 0) => default,
        (replicas, target) if replicas <= target => target,
        (replicas, _) => u32::from(replicas == 1),
    }
}

/// Returns the target of a stream that is restored or mirrored from `original`, or 0 if the original has an exact number.
pub fn target_of_copy(original: &StreamSpec, default: u32) -> u32 {
    if has_former_default(original) {
        default
    } else {
        target_of_request(original, default)
    }
}

/// Returns the target of the `current` stream after an edit of the fields in `paths`.
pub fn target_of_edit(current: &StreamSpec, requested: &StreamSpec, paths: &[String]) -> u32 {
    let is_named = |name: &str| paths.iter().any(|path| path == name);
    let replicas = if is_named("replicas") { requested.replicas } else { 0 };
    let is_repeated = requested.target_replicas != 0 && replicas == current.replicas;
    match (replicas, is_named("target_replicas")) {
        (_, true) if requested.target_replicas != 0 => requested.target_replicas,
        (0, true) => u32::from(current.replicas == 1),
        (0, false) => current.target_replicas,
        _ if is_repeated => current.target_replicas,
        _ => u32::from(replicas == 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(replicas: u32, target_replicas: u32) -> StreamSpec {
        StreamSpec {
            replicas,
            target_replicas,
            ..StreamSpec::default()
        }
    }

    #[test]
    fn only_a_request_can_choose_one_replica() {
        for (replicas, target, of_request, of_copy) in
            [(0, 0, 3, 3), (1, 0, 1, 3), (1, 1, 1, 1), (1, 5, 5, 5), (5, 3, 0, 0)]
        {
            let spec = spec(replicas, target);
            assert_eq!(
                (target_of_request(&spec, 3), target_of_copy(&spec, 3)),
                (of_request, of_copy)
            );
        }
    }

    #[test]
    fn edit_keeps_the_target_unless_it_chooses_a_number() {
        let target = |requested, path: &str| target_of_edit(&spec(1, 3), &requested, &[path.to_owned()]);
        assert_eq!(target(spec(2, 0), "description"), 3);
        assert_eq!(target(spec(0, 0), "replicas"), 3);
        assert_eq!(target(spec(1, 3), "replicas"), 3);
        assert_eq!(target(spec(1, 0), "replicas"), 1);
        assert_eq!(target(spec(2, 3), "replicas"), 0);
        assert_eq!(target(spec(1, 5), "target_replicas"), 5);
    }
}
