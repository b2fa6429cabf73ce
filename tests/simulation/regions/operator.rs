//! The operator: links the regions, creates the streams and their mirrors, and promotes and rejoins them.

use mainstem_core::wire::v1;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use v1::{MirrorRole, RemoteRight};

use super::api::{Api, CallError, Region};
use super::node::GATEWAY_PORT;
use super::rescue::{SURVIVOR, zone};
use super::{clients, lifecycle, new_consumers};
use crate::env::host;
use crate::env::net::MS;
use crate::invariants::{Verdict, violation};

/// A stream of two shards with a maximum age that no simulation reaches.
pub const ORDERS: &str = "orders";
/// A work queue.
pub const JOBS: &str = "jobs";
/// A bucket, which keeps the last message of each subject. It is always at its message limit.
pub const BUCKET: &str = "KV_state";
/// A stream whose messages expire during the simulation.
pub const EVENTS: &str = "events";
pub const EVENTS_MAX_AGE: u64 = 6_000 * MS;
/// The streams that move between the regions.
pub const STREAMS: [&str; 4] = [ORDERS, BUCKET, JOBS, EVENTS];
/// The streams that have workers.
pub const CONSUMED: [&str; 2] = [ORDERS, JOBS];
pub const CONSUMER: &str = "workers";

const HOUR_US: u64 = 3_600_000_000;
/// Maximum number of attempts of a command that must succeed.
const ATTEMPTS_MAX: usize = 100;

/// Returns the settings of a stream that is created in `eu`.
pub fn spec(api: &Api, stream: &str) -> v1::StreamSpec {
    let mut spec = v1::StreamSpec {
        name: stream.to_owned(),
        subjects: vec![format!("{}.>", stream.trim_start_matches("KV_"))],
        replicas: api.scenario.nodes[0] as u32,
        duplicate_window_us: Some(HOUR_US / 2),
        ..v1::StreamSpec::default()
    };
    if api.scenario.rescue {
        spec.replicas = 1;
        spec.placement.get_or_insert_default().zones = vec![zone(SURVIVOR)];
    }
    match stream {
        BUCKET => {
            spec.max_per_subject = 1;
            spec.limits.get_or_insert_default().max_messages = Some(clients::KEYS);
        }
        EVENTS => spec.limits.get_or_insert_default().max_age_us = Some(EVENTS_MAX_AGE / 1_000),
        JOBS => spec.set_retention(v1::RetentionPolicy::WorkQueue),
        ORDERS => {
            spec.shards = 2;
            spec.limits.get_or_insert_default().max_age_us = Some(HOUR_US);
        }
        _ => {}
    }
    spec
}

/// Repeats a command until it succeeds.
pub async fn retry<T, F>(api: &Api, invariant: &'static str, command: impl Fn() -> F) -> Verdict
where
    F: Future<Output = Result<T, CallError>>,
{
    let mut attempts = 0;
    loop {
        attempts += 1;
        match command().await.map(drop) {
            Ok(()) => return Ok(()),
            Err(error) if attempts == ATTEMPTS_MAX => return Err(violation(invariant, error.to_string())),
            Err(_) => api.pause(500).await,
        }
    }
}

/// Creates or changes a region's link, which gives the other region these rights.
pub async fn set_link(api: &Api, region: Region, rights: &[RemoteRight]) -> Result<(), CallError> {
    let first_node = if region == Region::Eu {
        api.scenario.nodes[0] + 1
    } else {
        1
    };
    let request = v1::SetRemoteRequest {
        remote: Some(v1::Remote {
            name: region.other().to_string(),
            addresses: vec![crate::env::sockets::address(first_node, GATEWAY_PORT).to_string()],
            rights: rights.iter().copied().map(i32::from).collect(),
            ..v1::Remote::default()
        }),
        ..v1::SetRemoteRequest::default()
    };
    api.set_remote(region, request).await.map(drop)
}

/// Declares a stream with default settings, and returns its ID.
pub async fn declare(api: &Api, region: Region, name: &str) -> Result<String, CallError> {
    let request = v1::CreateStreamRequest {
        spec: Some(v1::StreamSpec {
            name: name.to_owned(),
            subjects: vec![name.to_owned()],
            ..v1::StreamSpec::default()
        }),
        ..v1::CreateStreamRequest::default()
    };
    let response = api.routed().create_stream(region, request).await?;
    Ok(response.stream.unwrap_or_default().stream_id)
}

/// Publishes an empty message by subject to a stream from [`declare`], and returns the ID of the stream that stored it.
pub async fn probe(api: &Api, region: Region, name: &str) -> Result<String, CallError> {
    let request = v1::PublishRequest {
        messages: vec![v1::Message {
            subject: name.to_owned(),
            ..v1::Message::default()
        }],
        ..v1::PublishRequest::default()
    };
    Ok(api.routed().publish(region, request).await?.stream_id)
}

const NAME: &str = "the regions can be set up";

pub async fn link(api: &Api) -> Verdict {
    let rights = [
        RemoteRight::Read,
        RemoteRight::Publish,
        RemoteRight::Mirror,
        RemoteRight::TakeOver,
    ];
    for region in Region::BOTH {
        retry(api, NAME, || set_link(api, region, &rights)).await?;
        if api.scenario.shared {
            let mut request = v1::SetLinkSharingRequest {
                cluster: region.other().to_string(),
                ..Default::default()
            };
            let sharing = request.sharing.get_or_insert_default();
            (sharing.names, sharing.users) = (true, true);
            retry(api, NAME, || api.set_link_sharing(region, request.clone())).await?;
        }
    }
    Ok(())
}

pub async fn set_up(api: Api) -> Verdict {
    link(&api).await?;
    for stream in STREAMS {
        let request = v1::CreateStreamRequest {
            spec: Some(spec(&api, stream)),
            ..v1::CreateStreamRequest::default()
        };
        retry(&api, NAME, || api.create_stream(Region::Eu, request.clone())).await?;
        if CONSUMED.contains(&stream) {
            retry(&api, NAME, || create_consumer(&api, Region::Eu, stream)).await?;
        }
        retry(&api, NAME, || create_mirror(&api, Region::Us, stream)).await?;
    }
    let keys = clients::fill_bucket(&api);
    retry(&api, NAME, || keys.send(&api, Region::Eu)).await?;
    retry(&api, NAME, || lifecycle::protect(&api)).await
}

pub async fn create_mirror(api: &Api, region: Region, stream: &str) -> Result<(), CallError> {
    let ours = spec(api, stream);
    let (replicas, placement) = match region {
        Region::Eu => (ours.replicas, ours.placement),
        Region::Us => (api.scenario.nodes[1] as u32, None),
    };
    let request = v1::CreateMirrorRequest {
        name: stream.to_owned(),
        cluster: region.other().to_string(),
        replicas,
        placement,
        ..v1::CreateMirrorRequest::default()
    };
    api.create_mirror(region, request).await.map(drop)
}

pub async fn create_consumer(api: &Api, region: Region, stream: &str) -> Result<(), CallError> {
    let spec = v1::ConsumerSpec {
        stream: stream.to_owned(),
        name: CONSUMER.to_owned(),
        ack_wait_us: Some(2_000_000),
        ..v1::ConsumerSpec::default()
    };
    let request = v1::CreateConsumerRequest {
        spec: Some(spec),
        ensure: false,
    };
    api.create_consumer(region, request).await.map(drop)
}

/// Starts one operator task per stream. The tasks end once the history is quiet.
pub fn spawn(api: &Api, runtime: &Runtime) -> Vec<JoinHandle<()>> {
    let operate = |stream| runtime.spawn(operate(api.clone(), stream));
    STREAMS.into_iter().map(operate).collect()
}

/// Returns the state of a region's copy of a stream.
pub async fn copy_of(api: &Api, region: Region, stream: &str) -> Result<v1::Mirror, CallError> {
    let request = v1::ListMirrorsRequest {
        name: stream.to_owned(),
        ..v1::ListMirrorsRequest::default()
    };
    let mut mirrors = api.list_mirrors(region, request).await?.mirrors;
    Ok(mirrors.pop().expect("a stream that is requested by name is listed"))
}

async fn operate(api: Api, stream: &'static str) {
    let mut region = Region::Us;
    loop {
        api.pause(2_000).await;
        if api.is_quiet() {
            return;
        }
        match copy_of(&api, region, stream).await.map(|copy| copy.role()) {
            Ok(MirrorRole::Mirror) => {
                let force = api.scenario.forced && api.random(3) != 0;
                if stream == ORDERS && api.random(3) != 0 {
                    new_consumers::create_or_reset(&api, region.other()).await;
                }
                if api.random(6) == 0 {
                    let delay = api.random(250) * MS;
                    api.history().aimed_fault_at = Some(host::now() + delay);
                }
                api.pause(100).await;
                promote(&api, region, stream, force).await;
            }
            Ok(MirrorRole::Fenced) => rejoin(&api, region, stream).await,
            Ok(_) | Err(_) => {}
        }
        region = region.other();
    }
}

pub async fn promote(api: &Api, region: Region, stream: &'static str, force: bool) {
    if force {
        api.history().begin_split(stream);
    }
    let what = format!(
        "{} promotion of {stream} in {region}",
        if force { "forced" } else { "planned" }
    );
    api.note(format!("{what} is requested"));
    let request = v1::PromoteMirrorRequest {
        name: stream.to_owned(),
        force,
        ..v1::PromoteMirrorRequest::default()
    };
    match api.promote_mirror(region, request).await {
        Ok(_) => {
            api.note(format!("{what} is done"));
            let mut history = api.history();
            history.count(
                if force {
                    "forced promotions"
                } else {
                    "planned promotions"
                },
                1,
            );
            // A planned promotion transfers the whole state, so the regions agree again.
            if !force {
                history.end_splits(stream);
            }
        }
        Err(error) => api.note(format!("{what} failed: {error}")),
    }
}

pub async fn rejoin(api: &Api, region: Region, stream: &'static str) {
    let request = v1::RejoinMirrorRequest {
        name: stream.to_owned(),
        ..v1::RejoinMirrorRequest::default()
    };
    // After an error, the rejoin may still take effect at any time.
    api.history().replaced_at.insert((region, stream), u64::MAX);
    let rejoined = api.rejoin_mirror(region, request).await;
    if let Ok(response) = &rejoined {
        api.history().replaced_at.insert((region, stream), host::now());
        api.count(if response.aside.is_empty() {
            "rejoins"
        } else {
            "rejoins of diverged copies"
        });
    }
    let rejoined = rejoined.map(|response| (response.aside, response.aside_from));
    api.note(format!("rejoin of {stream} in {region}: {rejoined:?}"));
}
