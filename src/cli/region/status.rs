//! Prints the policies and the state of each stream.

use serde::Serialize;

use super::{display_name, qualified_name};
use crate::client::Client;
use crate::client::proto::{
    GetProtectionResponse, MirrorRole, RegionPolicy, RegionStatus, RegionStream, RegionStreamState as State,
};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{show_age_us, show_count, show_quantity, show_time_us};

const STATES: [State; 7] = [
    State::Mirrored,
    State::WrittenHere,
    State::Pending,
    State::Switching,
    State::Stalled,
    State::TakenOver,
    State::Unprotected,
];

pub(super) fn state_name(state: State) -> &'static str {
    match state {
        State::Mirrored => "mirrored",
        State::Stalled => "stalled",
        State::Pending => "pending",
        State::Unprotected => "unprotected",
        State::Switching => "being promoted",
        State::WrittenHere => "written here",
        State::TakenOver => "taken over",
        State::Unspecified => "unknown",
    }
}

/// Returns the ways in which a copy differs from its origin, apart from its lag.
pub(super) fn warnings(stream: &RegionStream) -> Vec<&str> {
    let mut warnings = Vec::from_iter(stream.completeness().defect());
    if stream.awaits_tier {
        warnings.push("the stream is tiered, but stays on this cluster's disks until `mainstem cluster tier set`");
    }
    warnings
}

fn describe_reason(stream: &RegionStream) -> String {
    let mut reasons = warnings(stream);
    if !stream.reason.is_empty() {
        reasons.push(&stream.reason);
    }
    reasons.join("; ")
}

pub(super) fn count(region: &RegionStatus, state: State) -> u64 {
    region.streams.iter().filter(|stream| stream.state() == state).count() as u64
}

#[derive(Debug, Serialize)]
pub(super) struct PolicyJson<'a> {
    patterns: &'a [String],
    exclusions: &'a [String],
    mirrored_patterns: &'a [String],
    replicas: u32,
}

pub(super) fn policy_json(policy: &RegionPolicy) -> PolicyJson<'_> {
    PolicyJson {
        patterns: &policy.patterns,
        exclusions: &policy.exclusions,
        mirrored_patterns: &policy.mirrored_patterns,
        replicas: policy.replicas,
    }
}

#[derive(Debug, Serialize)]
pub(super) struct StreamJson<'a> {
    namespace: &'a str,
    stream: &'a str,
    state: &'static str,
    reason: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<&'a str>,
    in_policy: bool,
    behind_messages: Option<u64>,
    behind_us: Option<u64>,
    last_contact_us: Option<u64>,
}

pub(super) fn stream_json(stream: &RegionStream) -> StreamJson<'_> {
    StreamJson {
        namespace: &stream.namespace,
        stream: &stream.name,
        state: state_name(stream.state()),
        reason: &stream.reason,
        warnings: warnings(stream),
        in_policy: stream.in_policy,
        behind_messages: stream.behind_messages,
        behind_us: stream.behind_us,
        last_contact_us: stream.last_contact_us,
    }
}

#[derive(Debug, Serialize)]
struct RegionJson<'a> {
    cluster: &'a str,
    policy: Option<PolicyJson<'a>>,
    listed_us: Option<u64>,
    problem: &'a str,
    streams: Vec<StreamJson<'a>>,
    /// How the linked cluster protects this cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<StandbyJson<'a>>,
}

#[derive(Debug, Serialize)]
struct StandbyJson<'a> {
    policy: Option<PolicyJson<'a>>,
    problem: &'a str,
    streams: Vec<ProtectedJson<'a>>,
}

#[derive(Debug, Serialize)]
struct ProtectedJson<'a> {
    namespace: &'a str,
    stream: &'a str,
    mirrored: bool,
    in_failover: bool,
}

fn standby_json(protection: &GetProtectionResponse) -> StandbyJson<'_> {
    let streams = protection.streams.iter().map(|stream| ProtectedJson {
        namespace: &stream.namespace,
        stream: &stream.name,
        mirrored: stream.mirrored,
        in_failover: stream.in_failover,
    });
    StandbyJson {
        policy: protection.policy.as_ref().map(policy_json),
        problem: &protection.problem,
        streams: streams.collect(),
    }
}

fn region_json<'a>(region: &'a RegionStatus, protection: Option<&'a GetProtectionResponse>) -> RegionJson<'a> {
    RegionJson {
        standby: protection.map(standby_json),
        cluster: &region.cluster,
        policy: region.policy.as_ref().map(policy_json),
        listed_us: region.listed_us,
        problem: &region.problem,
        streams: region.streams.iter().map(stream_json).collect(),
    }
}

pub(super) fn describe_policy(policy: Option<&RegionPolicy>) -> String {
    let Some(policy) = policy else {
        return "no policy".to_owned();
    };
    let mut text = format!("protecting {}", policy.patterns.join(" "));
    if !policy.exclusions.is_empty() {
        text += &format!(" except {}", policy.exclusions.join(" "));
    }
    if policy.replicas > 0 {
        text += &format!(" with {}", show_quantity(policy.replicas.into(), "replica"));
    }
    if !policy.mirrored_patterns.is_empty() {
        text += &format!(
            ", and requiring mirrored durability for {}",
            policy.mirrored_patterns.join(" ")
        );
    }
    text
}

pub(super) fn describe_lag(stream: &RegionStream) -> String {
    match (stream.behind_messages, stream.behind_us, stream.last_contact_us) {
        (Some(0), Some(_), _) => "nothing".to_owned(),
        (Some(messages), Some(time), _) => format!("{}, {}", show_quantity(messages, "message"), show_age_us(time)),
        (Some(messages), None, Some(at)) => format!("{} at {}", show_quantity(messages, "message"), show_time_us(at)),
        _ if matches!(stream.state(), State::Mirrored | State::Stalled) => "unknown".to_owned(),
        _ => "-".to_owned(),
    }
}

/// Describes how current the list of the other cluster's streams is, after a failed or skipped request.
pub(super) fn describe_listing(region: &RegionStatus) -> String {
    let cluster = &region.cluster;
    match region.listed_us {
        Some(at) => format!("streams created in {cluster} after {} are unknown", show_time_us(at)),
        None => format!("streams of {cluster} that have no mirror are unknown"),
    }
}

/// Prints how `cluster` protects the streams that this cluster writes.
fn print_standby(cluster: &str, protection: &GetProtectionResponse, all: bool) -> Result<(), Failure> {
    let streams = &protection.streams;
    if let Some(policy) = &protection.policy {
        output::line(format!(
            "{cluster} is a standby of this cluster, {}",
            describe_policy(Some(policy))
        ))?;
    }
    let held = streams.iter().filter(|stream| stream.in_failover).count() as u64;
    if held > 0 {
        output::line(format!(
            "a failover from {cluster} is in effect for {}",
            show_quantity(held, "stream")
        ))?;
    }
    if streams.is_empty() {
        return Ok(());
    }
    let total = show_quantity(streams.len() as u64, "local stream");
    let is_known = protection.problem.is_empty();
    output::line(if is_known {
        let mirrored = streams.iter().filter(|stream| stream.mirrored).count() as u64;
        format!("{cluster} mirrors {} of {total}", show_count(mirrored))
    } else {
        format!(
            "{total} may be unprotected; cannot check the mirrors in {cluster}: {}",
            protection.problem
        )
    })?;
    let listed: Vec<_> = streams
        .iter()
        .filter(|stream| all || (is_known && !stream.mirrored))
        .collect();
    if listed.is_empty() {
        return Ok(());
    }
    let mut table = output::table(&["LOCAL STREAM", "STATE THERE"]);
    for stream in listed {
        let state = if stream.mirrored {
            State::Mirrored
        } else if is_known {
            State::Unprotected
        } else {
            State::Unspecified
        };
        table.add_row([
            qualified_name(&stream.namespace, &stream.name),
            state_name(state).to_owned(),
        ]);
    }
    output::line(table)
}

fn print_region(region: &RegionStatus, is_standby: bool, all: bool) -> Result<(), Failure> {
    if region.policy.is_some() || !is_standby {
        output::line(format!(
            "{}: {}",
            region.cluster,
            describe_policy(region.policy.as_ref())
        ))?;
    } else if region.streams.is_empty() && region.problem.is_empty() {
        return Ok(());
    } else {
        output::line(format!("{}:", region.cluster))?;
    }
    if !region.problem.is_empty() {
        let (cluster, listing) = (&region.cluster, describe_listing(region));
        output::warning(format!(
            "cannot list the streams of {cluster}: {}; {listing}",
            region.problem
        ));
    }
    let counts = STATES.iter().map(|state| (count(region, *state), state_name(*state)));
    let counts: Vec<_> = counts
        .filter(|(count, _)| *count > 0)
        .map(|(count, state)| format!("{} {state}", show_count(count)))
        .collect();
    if counts.is_empty() {
        return output::line("no streams");
    }
    output::line(counts.join(", "))?;
    let mirrored = region.streams.iter().filter(|stream| stream.behind_us.is_some());
    if let Some(slowest) = mirrored.max_by_key(|stream| (stream.behind_us, stream.behind_messages))
        && slowest.behind_messages > Some(0)
    {
        output::line(format!(
            "largest lag: {} ({})",
            describe_lag(slowest),
            display_name(slowest)
        ))?;
    }
    let is_fine = |stream: &RegionStream| {
        matches!(stream.state(), State::Mirrored | State::WrittenHere) && warnings(stream).is_empty()
    };
    let listed: Vec<_> = region.streams.iter().filter(|stream| all || !is_fine(stream)).collect();
    if listed.is_empty() {
        return Ok(());
    }
    let mut table = output::table(&["STREAM", "STATE", "BEHIND", "REASON"]);
    for stream in listed {
        table.add_row([
            display_name(stream),
            state_name(stream.state()).to_owned(),
            describe_lag(stream),
            describe_reason(stream),
        ]);
    }
    output::line(table)
}

/// Lists the copies in the client's namespace that were set aside. They belong to no linked cluster.
pub(super) async fn print_set_aside(client: &Client) -> Result<(), Failure> {
    for copy in client.mirrors(None).await?.mirrors {
        let (name, namespace) = (&copy.name, &copy.namespace);
        // The empty stream that briefly holds the name of a removed mirror has the same role.
        if copy.role() == MirrorRole::Aside && name.contains("-aside-") {
            output::line(format!(
                "{} is set aside, and may have the only copy of acknowledged messages; see `mainstem mirror status \
                 {name} --namespace {namespace}`",
                qualified_name(namespace, name)
            ))?;
        }
    }
    Ok(())
}

/// Prints each region. Unless `all` is set, a table lists only the streams that need attention.
/// `protections` is empty or has one entry for each region.
pub(super) fn print(
    regions: &[RegionStatus],
    protections: &[GetProtectionResponse],
    all: bool,
    format: FormatArg,
) -> Result<(), Failure> {
    if format.format == Format::Json {
        let json = regions
            .iter()
            .enumerate()
            .map(|(at, region)| region_json(region, protections.get(at)));
        return output::json(&json.collect::<Vec<_>>());
    }
    if regions.is_empty() {
        output::status("no linked clusters; link one with `mainstem gateway add`");
    }
    for (at, region) in regions.iter().enumerate() {
        let protection = protections.get(at);
        print_region(region, protection.is_some_and(|theirs| theirs.policy.is_some()), all)?;
        if let Some(protection) = protection {
            print_standby(&region.cluster, protection, all)?;
        }
    }
    Ok(())
}
