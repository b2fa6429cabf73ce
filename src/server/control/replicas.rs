//! Chooses the number of replicas of a stream that is created, copied or edited.

use mainstem_protocol::feature::Feature;

use super::streams::StreamAdmin;
use crate::machine::placement::{Hosts, Settings};
use crate::wire::spec::{self, DEFAULT_NAMESPACE};
use crate::wire::v1::StreamSpec;

impl StreamAdmin {
    fn default_replicas(&self) -> u32 {
        Settings::of(&self.local.view.cluster().unwrap_or_default()).default_replicas
    }

    /// Gives `spec` a target, and the number of replicas that the target needs now. The catalog of an earlier cluster
    /// version cannot store the target, so the number is exact there.
    pub(super) fn set_replica_target(&self, spec: &mut StreamSpec, target: u32) {
        let view = &self.local.view;
        spec.target_replicas = target;
        spec.replicas = Hosts::among(&view.nodes()).replicas_for(spec);
        if !Feature::AutomaticReplicas.is_active(view.feature_level()) {
            spec.target_replicas = 0;
        }
    }

    /// Gives `spec` the replicas of a new stream that specifies none.
    pub fn set_default_replicas(&self, spec: &mut StreamSpec) {
        self.set_replica_target(spec, self.default_replicas());
    }

    /// Gives `spec` the replicas of the stream that has its name. Returns false if there is none.
    fn keep_replicas(&self, spec: &mut StreamSpec) -> bool {
        let namespace = if spec.namespace.is_empty() {
            DEFAULT_NAMESPACE
        } else {
            &spec.namespace
        };
        let Some(existing) = self.local.view.stream(namespace, &spec.name) else {
            return false;
        };
        (spec.replicas, spec.target_replicas) = (existing.spec.replicas, existing.spec.target_replicas);
        true
    }

    /// Completes the replicas of a request to create a stream. A request without a number matches any existing stream.
    pub fn choose_replicas(&self, spec: &mut StreamSpec) {
        if spec.replicas != 0 || !self.keep_replicas(spec) {
            self.set_replica_target(spec, spec::target_of_request(spec, self.default_replicas()));
        }
    }

    /// Completes the replicas of a stream that is restored or imported with the settings in `spec`.
    pub fn choose_restored_replicas(&self, spec: &mut StreamSpec) {
        self.set_replica_target(spec, spec::target_of_copy(spec, self.default_replicas()));
    }

    /// Turns the replicas in an origin's `spec` into those of its mirror. If none are `requested`, the mirror gets the
    /// origin's number, as far as this cluster has nodes.
    pub fn choose_mirror_replicas(&self, spec: &mut StreamSpec, requested: u32) {
        if requested != 0 {
            spec.fix_replicas(requested);
            self.choose_replicas(spec);
        } else if !self.keep_replicas(spec) {
            let target = spec::target_of_copy(spec, self.default_replicas());
            self.set_replica_target(spec, target.max(spec.replicas));
        }
    }
}
