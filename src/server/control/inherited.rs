//! The options in which a mirror follows its writer unless they were edited on the mirror: the limits of tiering.

use super::streams::StreamAdmin;
use super::view::StreamView;
use super::{AdminError, Origin};
use crate::wire::internal as pb;
use crate::wire::options::{Mirroring, STREAM, SpecOption, find};
use crate::wire::v1::StreamSpec;

fn is_overridable(option: &SpecOption<StreamSpec>) -> bool {
    option.mirroring == Some(Mirroring::Overridable)
}

fn values_of(spec: &StreamSpec) -> Option<StreamSpec> {
    let values = StreamSpec::default().with_options_of(spec, is_overridable);
    (values != StreamSpec::default()).then_some(values)
}

impl StreamView {
    /// Returns whether the stream has inherited local limits that wait for this cluster to get a tier.
    pub fn awaits_tier(&self) -> bool {
        !self.spec.is_tiered() && self.inherited.as_ref().is_some_and(|inherited| inherited.awaits_tier)
    }

    /// Returns the stream's settings with those limits, if it has any.
    pub(crate) fn spec_with_tier(&self) -> Option<StreamSpec> {
        let values = self.inherited.as_ref()?.values.as_ref()?;
        self.awaits_tier()
            .then(|| self.spec.clone().with_options_of(values, is_overridable))
    }
}

impl StreamAdmin {
    /// Sets the overridable options in `spec`, the settings of a writer, to those that its mirror should have. `mirror` is
    /// `None` for a new one. Returns the mirror's record of the writer's values, if that changes.
    pub(super) fn inherit_options(
        &self,
        spec: &mut StreamSpec,
        mirror: Option<&StreamView>,
    ) -> Option<pb::InheritedOptions> {
        let view = &self.local.view;
        let previous = mirror
            .and_then(|mirror| mirror.inherited.as_deref().cloned())
            .unwrap_or_default();
        let is_active = !previous.is_overridden;
        let own = mirror.and_then(|mirror| values_of(&mirror.spec));
        let follows = mirror.is_none_or(|mirror| is_active && (mirror.awaits_tier() || own == previous.values));
        let current = pb::InheritedOptions {
            values: values_of(spec),
            awaits_tier: spec.is_tiered() && view.cluster().is_none_or(|cluster| cluster.tier.is_none()),
            is_overridden: false,
        };
        if !follows || current.awaits_tier {
            *spec = std::mem::take(spec).with_options_of(&own.unwrap_or_default(), is_overridable);
        }
        (is_active && current != previous).then_some(current)
    }

    /// Returns the record that ends the inheritance, if an edit names an inherited option.
    pub(super) fn override_options(&self, stream: &StreamView, paths: &[String]) -> Option<pb::InheritedOptions> {
        let is_named = paths.iter().any(|path| find(STREAM, path).is_some_and(is_overridable));
        let inherits = stream.written_elsewhere().is_some() || stream.awaits_tier();
        (is_named && inherits).then(|| pb::InheritedOptions {
            is_overridden: true,
            ..Default::default()
        })
    }

    /// Applies the limits of a stream that [awaits a tier](StreamView::awaits_tier).
    pub async fn apply_inherited(&self, stream: &StreamView) -> Result<(), AdminError> {
        let spec = stream.spec_with_tier();
        let update = pb::UpdateStream {
            inherited: Some(pb::InheritedOptions {
                values: spec.as_ref().and_then(values_of),
                ..Default::default()
            }),
            spec,
            ..Default::default()
        };
        self.amend(stream, update, Origin::default()).await
    }
}
