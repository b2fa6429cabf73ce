//! `mainstem dev --regions`: runs several local clusters and links them to each other.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::banner::{append_examples, console, listener_lines};
use super::error::{DevClusterError, NotReady};
use super::{Member, POLL_INTERVAL, START_TIMEOUT, Started};
use crate::build_info;
use crate::config::{DevArgs, ServerArgs};
use crate::terminal::print_error;
use crate::wire::v1;
use v1::gateway_service_client::GatewayServiceClient;
use v1::link_policy_service_client::LinkPolicyServiceClient;

/// Distance between the ports of one region and those of the next.
const PORTS_APART: u16 = 100;

/// A cluster to start.
pub(super) struct Region {
    /// The cluster's name, or `None` without `--regions`.
    pub name: Option<String>,
    pub dir: PathBuf,
    /// Offset that is added to every port.
    pub ports: u16,
}

impl Region {
    pub fn only(dir: &Path) -> Self {
        Self {
            name: None,
            dir: dir.to_owned(),
            ports: 0,
        }
    }
}

fn file(dir: &Path) -> PathBuf {
    dir.join("dev-regions.json")
}

/// Checks that `dir` holds either no region's data, or the data of exactly the given regions.
pub(super) fn check(dir: &Path, regions: &[String]) -> Result<(), DevClusterError> {
    let Ok(text) = std::fs::read(file(dir)) else {
        return Ok(());
    };
    let known: Vec<String> =
        serde_json::from_slice(&text).map_err(|error| DevClusterError::RegionsFile { path: file(dir), error })?;
    if known == regions {
        Ok(())
    } else {
        Err(DevClusterError::OtherRegions {
            dir: dir.to_owned(),
            regions: known.join(","),
        })
    }
}

/// Rejects client TLS for new regions, because linking uses plaintext. Regions from an earlier run keep their links.
pub(super) fn check_tls(args: &DevArgs, dir: &Path) -> Result<(), DevClusterError> {
    let is_new = |name: &String| !super::addresses_file(&dir.join(name)).exists();
    if args.regions.iter().any(is_new) && super::has_client_tls(&args.server) {
        return Err(DevClusterError::NewRegionsWithTls);
    }
    Ok(())
}

/// Starts a single cluster, or one for each region.
pub(super) async fn start(args: &DevArgs, dir: &Path, kept: bool) -> Started {
    let none = |error| (Vec::new(), error);
    check(dir, &args.regions).map_err(none)?;
    if args.regions.is_empty() {
        return super::start(args, &Region::only(dir), kept).await;
    }
    check_tls(args, dir).map_err(none)?;
    prepare(dir, &args.regions).map_err(none)?;
    let mut members: Vec<Member> = Vec::new();
    for (name, ports) in args.regions.iter().zip((0..).step_by(usize::from(PORTS_APART))) {
        let region = Region {
            name: Some(name.clone()),
            dir: dir.join(name),
            ports,
        };
        match super::start(args, &region, kept).await {
            Ok(started) => members.extend(started),
            Err((started, error)) => {
                members.extend(started);
                return Err((members, error));
            }
        }
    }
    if let Err(error) = link(&args.regions, &members).await {
        print_error(format_args!("the clusters are running, but are not linked: {error}"));
    }
    Ok(members)
}

fn prepare(dir: &Path, regions: &[String]) -> Result<(), DevClusterError> {
    let mut names = regions.to_vec();
    names.sort();
    names.dedup();
    if names.len() != regions.len() || regions.len() < 2 {
        return Err(DevClusterError::TooFewRegions);
    }
    if super::holds_node(dir) || super::addresses_file(dir).exists() {
        return Err(DevClusterError::HoldsNoRegions { dir: dir.to_owned() });
    }
    let written = serde_json::to_vec(regions)?;
    std::fs::write(file(dir), written).map_err(|error| DevClusterError::Write { path: file(dir), error })?;
    for region in regions {
        let dir = dir.join(region);
        std::fs::create_dir_all(&dir).map_err(|error| DevClusterError::CreateDir { path: dir, error })?;
    }
    Ok(())
}

/// Returns the nodes of a region.
fn nodes<'a>(region: &'a str, members: &'a [Member]) -> impl Iterator<Item = &'a Member> {
    let is_of = move |member: &&Member| member.dir.parent().is_some_and(|dir| dir.ends_with(region));
    members.iter().filter(is_of)
}

fn clients(region: &str, members: &[Member]) -> Vec<String> {
    let ports = nodes(region, members).filter_map(|member| member.ports.as_ref());
    ports.map(|ports| ports.client.to_string()).collect()
}

/// Links each region to the others, and waits until every link is up.
async fn link(regions: &[String], members: &[Member]) -> Result<(), NotReady> {
    let started = Instant::now();
    for region in regions {
        let Some(address) = clients(region, members).into_iter().next() else {
            return Err(NotReady::NoAddressInRegion(region.clone()));
        };
        let connected = GatewayServiceClient::connect(format!("http://{address}")).await;
        let mut client = connected.map_err(|error| NotReady::ConnectTo {
            address: address.clone(),
            error,
        })?;
        let existing = client
            .list_remotes(v1::ListRemotesRequest {})
            .await?
            .into_inner()
            .remotes;
        for other in regions.iter().filter(|other| *other != region) {
            let gateways = nodes(other, members).filter_map(|member| member.ports.as_ref()?.gateway);
            let mut remote = v1::Remote {
                name: other.clone(),
                addresses: gateways.map(|address| address.to_string()).collect(),
                rights: vec![
                    v1::RemoteRight::Read.into(),
                    v1::RemoteRight::Publish.into(),
                    v1::RemoteRight::Admin.into(),
                    v1::RemoteRight::Mirror.into(),
                    v1::RemoteRight::TakeOver.into(),
                ],
                ..v1::Remote::default()
            };
            if members
                .iter()
                .flat_map(|member| &member.ports)
                .any(|ports| ports.nats.is_some())
            {
                remote.push_rights(v1::RemoteRight::Messages);
            }
            let request = v1::SetRemoteRequest {
                remote: Some(remote),
                ..v1::SetRemoteRequest::default()
            };
            client.set_remote(request).await?;
            // A link from an earlier run keeps its options.
            if !existing
                .iter()
                .flat_map(|link| &link.remote)
                .any(|link| link.name == *other)
            {
                share_names_and_users(&address, other).await?;
            }
        }
    }
    for region in regions {
        for address in clients(region, members) {
            while let Err(why) = is_linked(&address).await {
                if started.elapsed() > START_TIMEOUT {
                    return Err(why);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
    Ok(())
}

async fn share_names_and_users(address: &str, cluster: &str) -> Result<(), NotReady> {
    let connected = LinkPolicyServiceClient::connect(format!("http://{address}")).await;
    let mut client = connected.map_err(|error| NotReady::ConnectTo {
        address: address.to_owned(),
        error,
    })?;
    let mut request = v1::SetLinkSharingRequest {
        cluster: cluster.to_owned(),
        ..Default::default()
    };
    let sharing = request.sharing.get_or_insert_default();
    (sharing.names, sharing.users) = (true, true);
    client.set_link_sharing(request).await?;
    Ok(())
}

/// Checks that every link of the cluster is up, as reported by the node at this address.
async fn is_linked(address: &str) -> Result<(), NotReady> {
    let connected = GatewayServiceClient::connect(format!("http://{address}")).await;
    let mut client = connected.map_err(|error| NotReady::ConnectTo {
        address: address.to_owned(),
        error,
    })?;
    let remotes = client.list_remotes(v1::ListRemotesRequest {}).await;
    let remotes = remotes?.into_inner().remotes;
    let links = remotes.iter().flat_map(|remote| &remote.links);
    match links.clone().find(|link| link.state() != v1::LinkState::Up) {
        Some(link) => Err(NotReady::LinkDown {
            reason: link.reason.clone(),
        }),
        None if links.count() == 0 => Err(NotReady::NoLinks),
        None => Ok(()),
    }
}

/// Returns the banner that is printed when the clusters are ready.
pub(super) fn banner(args: &ServerArgs, regions: &[String], members: &[Member], dir: &Path, kept: bool) -> String {
    let mut text = format!(
        "Mainstem {}: {} linked clusters are ready.\n\n",
        build_info::version(),
        regions.len()
    );
    for region in regions {
        let console = nodes(region, members).next().and_then(|first| console(args, first));
        let console = console.map_or_else(String::new, |url| format!("   console {url}"));
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "  {region:8} clients {}{console}{}",
            clients(region, members).join(","),
            listener_lines(nodes(region, members))
        );
    }
    let kept = if kept { "" } else { " (removed on exit)" };
    let _ = write!(
        text,
        "\n  data in {}{kept}\n\nTry these in another terminal:\n\n",
        dir.display()
    );
    let (Some(here), Some(there)) = (regions.first(), regions.get(1)) else {
        return text;
    };
    let replicas = nodes(here, members).count().min(3);
    let variable = |region: &str| region.to_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let mut lines = Vec::new();
    for region in regions {
        let processes = nodes(region, members).filter_map(|member| Some(member.ports.as_ref()?.pid.to_string()));
        let (name, servers) = (variable(region), clients(region, members).join(","));
        let processes = processes.collect::<Vec<_>>().join(" ");
        lines.push((
            format!("export {name}={servers} {name}_NODES='{processes}'"),
            String::new(),
        ));
    }
    let (at_here, at_there) = (variable(here), variable(there));
    lines.extend([
        (
            format!("export MAINSTEM_SERVER=${at_here}"),
            format!("commands go to {here}"),
        ),
        ("mainstem gateway ls".to_owned(), String::new()),
        (
            format!("mainstem stream create orders --replicas {replicas}"),
            String::new(),
        ),
        (
            format!("mainstem -s ${at_there} pub orders hello --cluster {here}"),
            format!("{there} forwards it"),
        ),
        (
            format!("mainstem -s ${at_there} mirror create orders --from {here}"),
            format!("a mirror in {there}"),
        ),
        (
            format!("mainstem -s ${at_there} mirror status orders"),
            "see docs/operate/multi-region.md".to_owned(),
        ),
    ]);
    append_examples(&mut text, &lines, 58);
    text.push_str("\nCtrl-C stops all nodes.");
    text
}
