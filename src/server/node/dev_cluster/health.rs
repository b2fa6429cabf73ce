//! Waits for the nodes to form a healthy cluster.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::error::NotReady;
use super::{Member, POLL_INTERVAL, START_TIMEOUT};
use crate::wire::v1;
use v1::cluster_service_client::ClusterServiceClient;

/// Returns the number of catalog voters for this many nodes: an odd number, at most five.
fn meta_voters(nodes: usize) -> u32 {
    match nodes {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Waits until all nodes are online, the catalog has all its voters, and no problem is reported.
pub(super) async fn wait_until_healthy(members: &[Member], started_at: Instant) -> Result<(), NotReady> {
    let address = match members.first().and_then(|member| member.ports.as_ref()) {
        Some(ports) => ports.client,
        None => return Err(NotReady::NoAddress),
    };
    loop {
        let reason = match fetch_report(address).await {
            Ok(report) => {
                let live = report.summary.map_or(0, |summary| summary.live_nodes) as usize;
                let voters = report.meta.as_ref().map_or(0, |meta| meta.voters);
                // A group is briefly leaderless after its only replica has moved. A long move does not delay the start.
                let is_balancing = report.summary.is_some_and(|summary| summary.changes > 0);
                match report.problems.first() {
                    Some(problem) => NotReady::Problem(problem.text.clone()),
                    None if live < members.len() => NotReady::NodesOffline {
                        live,
                        expected: members.len(),
                    },
                    None if voters < meta_voters(members.len()) => NotReady::TooFewVoters(voters),
                    None if is_balancing && started_at.elapsed() < START_TIMEOUT / 4 => {
                        NotReady::Problem("replicas are moving".to_owned())
                    }
                    None => return Ok(()),
                }
            }
            // The supervisor has no key, so a closed cluster gives it no report.
            Err(NotReady::Request(status)) if status.code() == tonic::Code::Unauthenticated => return Ok(()),
            Err(error) => error,
        };
        if started_at.elapsed() > START_TIMEOUT {
            return Err(reason);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch_report(address: SocketAddr) -> Result<v1::GetReportResponse, NotReady> {
    let request = async {
        let mut client = ClusterServiceClient::connect(format!("http://{address}"))
            .await
            .map_err(NotReady::Connect)?;
        let report = client.get_report(v1::GetReportRequest::default()).await?;
        Ok(report.into_inner())
    };
    let late = |_| NotReady::Timeout(address);
    tokio::time::timeout(Duration::from_secs(5), request)
        .await
        .map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_odd() {
        let voters: Vec<_> = (1..=7).map(meta_voters).collect();
        assert_eq!(voters, [1, 1, 3, 3, 5, 5, 5]);
    }
}
