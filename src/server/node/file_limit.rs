//! Divides the limit on open files between the store and the listeners. A store that cannot open a file stops the node,
//! so connections must never use all descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::cluster::PEER_CONNECTIONS_MAX;
use super::config::Config;
use super::gateway;

/// Half of the descriptors, but at most this many, are reserved for the store, outgoing connections and monitoring.
const RESERVED_MAX: usize = 32_768;
/// This many connections suffice for most nodes, so lowering the default limit this far causes no warning.
const AMPLE_CONNECTIONS: u32 = 1_024;

/// Raises the soft limit on open files to the hard limit, and lowers the configured connection limits to fit it.
pub(super) fn apply(config: &mut Config) {
    let open_files = raise_limit();
    let Ok(cap) = u32::try_from(connections_cap(config)) else {
        return;
    };
    let message = format!(
        "the limit of {open_files} open files allows only {cap} connections per listener; raise it with `ulimit -n` or \
         systemd's LimitNOFILE"
    );
    let is_default = config.limits.connections_max == Config::default().limits.connections_max;
    let wanted = if is_default {
        AMPLE_CONNECTIONS
    } else {
        config.limits.connections_max
    };
    if cap < wanted {
        tracing::warn!("{message}");
    } else {
        tracing::info!("{message}");
    }
    config.limits.connections_max = config.limits.connections_max.min(cap);
    config.nats.connections_max = config.nats.connections_max.min(cap);
    config.kafka.connections_max = config.kafka.connections_max.min(cap);
}

/// Returns the maximum number of connections for any one listener, or `usize::MAX` if their own limits fit.
pub(super) fn connections_cap(config: &Config) -> usize {
    let limits = [
        Some(config.limits.connections_max as usize),
        config.nats.listen.map(|_| config.nats.connections_max as usize),
        config.kafka.listen.map(|_| config.kafka.connections_max as usize),
        config.listen.peer.map(|_| PEER_CONNECTIONS_MAX),
        config.gateway.listen.map(|_| gateway::CONNECTIONS_MAX),
    ];
    let open_files = raise_limit();
    fair_share(
        limits.into_iter().flatten().collect(),
        open_files - RESERVED_MAX.min(open_files / 2),
    )
}

/// Returns the highest cap under which `limits` add up to at most `budget`.
fn fair_share(mut limits: Vec<usize>, mut budget: usize) -> usize {
    limits.sort_unstable();
    for (done, limit) in limits.iter().enumerate() {
        let share = budget / (limits.len() - done);
        if *limit > share {
            return share.max(1);
        }
        budget -= limit;
    }
    usize::MAX
}

/// Raises the soft limit on open files to the hard limit, and returns the limit in effect.
fn raise_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
    let limit = if raised.is_ok() { maximum } else { current };
    limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_limits_are_capped() {
        assert_eq!(fair_share(vec![10_000, 1_024], 11_024), usize::MAX);
        assert_eq!(fair_share(vec![10_000, 1_024], 4_096), 3_072);
        assert_eq!(fair_share(vec![10_000, 1_024], 512), 256);
    }
}
