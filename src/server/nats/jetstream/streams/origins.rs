//! The parts of stream requests that concern other streams and clusters.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::jetstream::api::Account;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::stream_config::Compression;
use crate::jetstream::stream_config::{Source, StreamConfig};
use crate::service::Permission;
use crate::wire::{jetstream, v1};

/// Time limit for collecting the state of sources.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of streams that the search for a cycle visits.
const VISITED_MAX: usize = 256;

impl Account<'_> {
    fn visible_config(&self, source: &Source) -> Option<StreamConfig> {
        let namespace = &self.access.namespace;
        if source.cluster() != Some("") || !self.context().allows(Permission::visible(namespace, &source.name)) {
            return None;
        }
        Some(StreamConfig::of(
            &self.service().stream_for_name(namespace, &source.name)?.spec,
        ))
    }

    /// Rejects a stream that would read a stream both directly and through a mirror. Plain sources may form a cycle,
    /// because their messages record the streams that they have passed.
    fn check_cycle(&self, config: &StreamConfig) -> ApiResult<()> {
        let (mut visited, mut queue) = (BTreeSet::new(), VecDeque::from([config.clone()]));
        while let Some(next) = queue.pop_front() {
            if visited.len() == VISITED_MAX || !visited.insert(next.name.clone()) {
                continue;
            }
            if let Some(origin) = &next.mirror
                && origin.cluster() == Some("")
                && visited.contains(&origin.name)
            {
                return Err(ApiError::bad_stream(format!(
                    "mirror {:?} forms a cycle with {:?}",
                    next.name, origin.name
                )));
            }
            queue.extend(next.origins().filter_map(|source| self.visible_config(source)));
        }
        Ok(())
    }

    /// Converts the configuration of a creation or an update. `current` is the existing stream with that name.
    pub(super) fn resolve_config(
        &self,
        mut config: StreamConfig,
        mut base: v1::StreamSpec,
        current: Option<&v1::StreamSpec>,
    ) -> ApiResult<v1::StreamSpec> {
        let old = current.map(StreamConfig::of).unwrap_or_default();
        if let Some(placement) = &config.placement
            && config.placement != old.placement
            && !placement.cluster.is_empty()
            && *placement.cluster != *self.nats.bus.hello().cluster
        {
            let why = format!(
                "placement: this is not cluster {:?}; create the stream in that JetStream domain, or move it with `mainstem mirror`",
                placement.cluster
            );
            return Err(ApiError::new(400, 10005, why));
        }
        if let Some(origin) = config.mirror.as_ref().and_then(|mirror| self.visible_config(mirror)) {
            if (1..origin.max_msg_size).contains(&config.max_msg_size) {
                return Err(ApiError::new(
                    400,
                    10030,
                    "max_msg_size is lower than that of the mirrored stream",
                ));
            }
            if config.pedantic && config.mirror_direct != origin.allow_direct {
                return Err(ApiError::adjusted("mirror_direct"));
            }
            config.mirror_direct = origin.allow_direct;
        }
        self.check_cycle(&config)?;
        if let Some(current) = current {
            jetstream::inherit(&mut base, current);
        }
        // Existing sources keep their rules, so that repeating a request changes nothing.
        let had_no_sources = current.is_none_or(|current| current.sources.is_empty() && current.shards == 1);
        if config.has_origins() && had_no_sources {
            jetstream::enable_rules(&mut base);
        }
        // Only a change takes effect, so that repeating a request keeps a native edit.
        base.set_compression(if config.compression == old.compression {
            current.map(v1::StreamSpec::compression).unwrap_or_default()
        } else if config.compression == Compression::S2 {
            v1::Compression::Zstd
        } else {
            v1::Compression::Unspecified
        });
        let mut spec = config.into_spec(&base)?;
        // Client libraries send 1 unless the application sets another number, so it is no choice.
        if spec.replicas == 1 {
            spec.replicas = 0;
        }
        Ok(spec)
    }

    /// Adds the state of the stream's mirror or sources to its info.
    pub(super) async fn describe_origins(&self, spec: &v1::StreamSpec, info: &mut Value) {
        if spec.sources.is_empty() {
            return;
        }
        let request = v1::ListMirrorsRequest {
            namespace: self.namespace(),
            name: spec.name.clone(),
        };
        let started = Instant::now();
        let states = match timeout(
            STATUS_TIMEOUT,
            self.service().mirrors.list_mirrors(self.context(), request),
        )
        .await
        {
            Ok(Ok(listed)) => listed.sources,
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        let describe = |source: &Source, error_code: u16| {
            let is_part = |state: &&v1::GatheredSource| state.source.as_ref().is_some_and(|part| source.includes(part));
            let parts = || states.iter().filter(is_part);
            let lag = parts().filter_map(|part| part.missing).max();
            let mut state = json!(source);
            if let Some(fields) = state.as_object_mut() {
                fields.retain(|name, _| !name.starts_with("opt_start_"));
            }
            (state["lag"], state["active"]) = (json!(lag.unwrap_or(0)), json!(-1));
            if let Some(failed) = parts().find(|part| !part.problem.is_empty()) {
                state["error"] = json!(ApiError::new(500, error_code, &failed.problem));
            } else if lag.is_some() {
                // The source was connected when its state was collected.
                state["active"] = json!(started.elapsed().as_nanos() as u64);
            }
            state
        };
        let config = StreamConfig::of(spec);
        if let Some(mirror) = &config.mirror {
            info["mirror"] = describe(mirror, 10029);
        } else if !config.sources.is_empty() {
            info["sources"] = config.sources.iter().map(|source| describe(source, 10045)).collect();
        }
    }

    /// Lists the stream and its mirrors in its info, if it has any.
    pub(super) fn describe_alternates(&self, spec: &v1::StreamSpec, info: &mut Value) {
        let mirrors = self.service().local_mirrors(self.context(), spec);
        if !mirrors.is_empty() {
            let specs = std::iter::once(spec).chain(mirrors.iter().map(|mirror| &mirror.spec));
            info["alternates"] = specs
                .map(|spec| json!({ "name": spec.name, "cluster": self.nats.bus.hello().cluster }))
                .collect();
        }
    }
}
