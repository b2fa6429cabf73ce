//! Random operator commands, each sent to a random node: streams are created, updated and deleted, and nodes are added,
//! drained and removed.

use std::sync::Arc;
use std::time::Duration;

use mainstem::base::RetryClass;
use mainstem::control::{AdminError, Control, Origin};
use mainstem::model::GroupId;
use mainstem::raft::transport::PeerMethod;
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::{StreamSpec, StreamState};
use pb::meta_command::Op;
use pb::meta_result::Outcome;
use prost::Message as _;

use crate::env::net::{MS, NodeNo};
use crate::invariants::Verdict;
use crate::requests;
use crate::requests::Response;
use crate::world::{Event, Planted, Requester, World};

/// Maximum number of streams at a time.
const STREAMS_MAX: usize = 3;
/// Timeout for a catalog proposal.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a stopping node allows for leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

pub fn reply_of<T>(result: Result<T, AdminError>) -> Response {
    match result {
        Ok(_) => Response::Done,
        Err(e) => Response::Failed(e.retry_class(), None, e.to_string()),
    }
}

impl World {
    /// Issues a random command and schedules the next one.
    pub fn step_admin(&mut self) -> Verdict {
        let next = self.now + self.rng.range(100, 1_200) * MS;
        self.at(next, Event::Admin);
        self.reconcile_nodes()?;
        let nodes = self.cluster.catalog.nodes();
        let present = nodes
            .iter()
            .filter(|node| node.state() != pb::NodeState::Removed)
            .count();
        let draining = nodes.iter().filter(|node| node.state() == pb::NodeState::Draining);
        let draining: Vec<(u64, bool)> = draining.map(|node| (node.node_id, node.leaders_only)).collect();
        if self.scenario.planted == Some(Planted::UnapprovedDeletions) {
            // Skip the catalog group.
            let groups = self.groups().split_off(1);
            let (group, no) = (*self.rng.pick(&groups), self.any_node().unwrap_or(1));
            self.spawn_on(no, Requester::Change(format!("delete {group}")), |run| {
                requests::delete_replica(run.groups.clone(), group)
            })?;
        }
        if self.quiet || self.cluster.in_burst {
            // Maintenance is over, so undrain. At most one node may stay drained, or too few would accept replicas.
            let back = draining.iter().find(|(_, leaders_only)| *leaders_only);
            return match back.or(draining.get(1)) {
                Some((node_id, _)) => self.undrain(*node_id),
                None => Ok(()),
            };
        }
        match (self.rng.range(0, 14), draining.first().copied()) {
            (0..=2, _) => self.create_stream(),
            (3..=6, _) => self.edit_stream(),
            (7, _) => self.remove_stream(),
            (8, _) => self.undelete_stream(),
            (9, _) => self.stop(),
            (_, _) if present < self.scenario.nodes => self.join_node(),
            (10, Some((node_id, _))) => self.undrain(node_id),
            (_, Some((node_id, _))) => {
                let force = self.rng.one_in(2);
                let remove = pb::RemoveNode {
                    node_id,
                    force,
                    ..pb::RemoveNode::default()
                };
                self.propose(format!("remove n{node_id}, force: {force}"), Op::RemoveNode(remove))
            }
            (_, None) => {
                let active: Vec<u64> = nodes
                    .iter()
                    .filter(|node| node.state() == pb::NodeState::Active)
                    .map(|node| node.node_id)
                    .collect();
                let (node_id, leaders_only) = (*self.rng.pick(&active), self.rng.one_in(3));
                let drain = pb::DrainNode { node_id, leaders_only };
                self.propose(format!("{drain:?}"), Op::DrainNode(drain))
            }
        }
    }

    pub fn undrain(&mut self, node_id: u64) -> Verdict {
        self.propose(
            format!("undrain n{node_id}"),
            Op::UndrainNode(pb::UndrainNode { node_id }),
        )
    }

    /// Returns a random running node.
    fn any_node(&mut self) -> Option<NodeNo> {
        let running = self.nodes.iter().filter(|node| node.run.is_some()).map(|node| node.no);
        let running: Vec<NodeNo> = running.collect();
        (!running.is_empty()).then(|| *self.rng.pick(&running))
    }

    pub fn call_control<W>(&mut self, what: String, work: impl FnOnce(Arc<Control>) -> W) -> Verdict
    where
        W: Future<Output = Response> + Send + 'static,
    {
        let Some(no) = self.any_node() else { return Ok(()) };
        self.note(format_args!("n{no} receives: {what}"));
        let requester = Requester::Change(what);
        self.spawn_on(no, requester, |run| {
            work(
                run.plane
                    .as_ref()
                    .expect("the node has a control plane")
                    .control
                    .clone(),
            )
        })
    }

    /// Returns a random stream in one of these states.
    fn any_stream(&mut self, states: &[StreamState]) -> Option<Arc<mainstem::control::view::StreamView>> {
        let mut all = self.cluster.catalog.all_streams();
        all.retain(|stream| states.contains(&stream.state));
        all.sort_by_key(|stream| stream.id);
        (!all.is_empty()).then(|| self.rng.pick(&all).clone())
    }

    fn create_stream(&mut self) -> Verdict {
        if self.cluster.catalog.live_streams() >= STREAMS_MAX {
            return Ok(());
        }
        self.cluster.streams += 1;
        // A deleted stream's name can be reused.
        let removed = self.any_stream(&[StreamState::Removed]).filter(|_| self.rng.one_in(2));
        let name = match removed {
            Some(removed) => removed.spec.name.clone(),
            None => format!("stream-{}", self.cluster.streams),
        };
        let spec = StreamSpec {
            name,
            shards: self.rng.range(1, 3) as u32,
            replicas: self.rng.range(1, 4) as u32,
            dedicated: self.rng.one_in(3),
            ..StreamSpec::default()
        };
        let what = format!(
            "create {}, {} shards, {} replicas",
            spec.name, spec.shards, spec.replicas
        );
        self.call_control(what, |control| async move {
            reply_of(control.streams().create_stream(spec, Origin::default()).await)
        })
    }

    fn edit_stream(&mut self) -> Verdict {
        let Some(stream) = self.any_stream(&[StreamState::Active]) else {
            return Ok(());
        };
        let spec = StreamSpec {
            replicas: self.rng.range(1, 4) as u32,
            ..stream.spec.clone()
        };
        let what = format!("{} replicas for {}", spec.replicas, spec.name);
        self.call_control(what, |control| async move {
            let paths = ["replicas".to_owned()];
            reply_of(
                control
                    .streams()
                    .update_stream(spec, &paths, ("", None), Origin::default())
                    .await,
            )
        })
    }

    fn remove_stream(&mut self) -> Verdict {
        let Some(stream) = self.any_stream(&[StreamState::Active, StreamState::Creating]) else {
            return Ok(());
        };
        let grace_us = self.rng.range(0, 3) * 1_500_000;
        let what = format!("remove {}, in {grace_us} us", stream.spec.name);
        self.call_control(what, |control| async move {
            let (namespace, name) = stream.key();
            let removed = control.streams().remove_stream(
                &namespace,
                &name,
                Some(grace_us),
                (String::new(), None),
                Origin::default(),
            );
            reply_of(removed.await)
        })
    }

    fn undelete_stream(&mut self) -> Verdict {
        let Some(stream) = self.any_stream(&[StreamState::Removed]) else {
            return Ok(());
        };
        self.call_control(format!("undelete {}", stream.spec.name), |control| async move {
            let (namespace, name) = stream.key();
            reply_of(
                control
                    .streams()
                    .undelete_stream(&namespace, &name, None, Origin::default())
                    .await,
            )
        })
    }

    /// Stops a node gracefully, after it has transferred its leaderships.
    fn stop(&mut self) -> Verdict {
        let Some(no) = self.any_node() else { return Ok(()) };
        self.note(format_args!("n{no} is shutting down"));
        self.spawn_on(no, Requester::Stopping(no), |run| {
            let control = run
                .plane
                .as_ref()
                .expect("the node has a control plane")
                .control
                .clone();
            async move {
                control.transfer_all_leadership(TRANSFER_TIMEOUT).await;
                Response::Done
            }
        })
    }

    /// Forwards a proposal from a random node to the catalog leader, as a node does for its clients.
    pub fn propose(&mut self, what: String, op: Op) -> Verdict {
        let Some(no) = self.any_node() else { return Ok(()) };
        self.note(format_args!("n{no} receives: {what}"));
        self.spawn_on(no, Requester::Change(what), |run| {
            let (groups, view) = (
                run.groups.clone(),
                run.plane
                    .as_ref()
                    .expect("the node has a control plane")
                    .catalog
                    .view
                    .clone(),
            );
            async move {
                let leader = groups.get(GroupId::META).and_then(|meta| meta.status().leader);
                let (Some(leader), Some(peers)) = (leader.and_then(|leader| view.meta_node(leader)), groups.peers())
                else {
                    return Response::Failed(RetryClass::DidNotHappen, None, "no leader is known".into());
                };
                let command = pb::MetaCommand {
                    window_us: 0,
                    op: Some(op),
                    ..pb::MetaCommand::default()
                };
                let proposal = pb::MetaProposal { command: Some(command) }.encode_to_vec();
                let response = peers.call(leader, PeerMethod::MetaPropose, proposal.into(), TIMEOUT);
                match response.await {
                    Err(e) => Response::Failed(e.retry, None, e.message),
                    Ok(raw) => {
                        let response = pb::MetaAnswer::decode(raw).expect("the response can be decoded");
                        match response.result.and_then(|result| result.outcome) {
                            Some(Outcome::Refused(refused)) => {
                                Response::Failed(RetryClass::CannotWork, None, format!("{refused:?}"))
                            }
                            Some(_) | None => Response::Done,
                        }
                    }
                }
            }
        })
    }
}
