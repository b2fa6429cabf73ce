//! The permanent loss of a majority of `eu`, followed by `mainstem rescue` and the manual's recovery steps.

use clap::{Args as _, FromArgMatches as _};
use mainstem::node::{Exit, RescueArgs, rescue};
use mainstem::wire::v1;

use super::api::{Api, Region};
use super::operator::{STREAMS, retry};
use super::world::World;
use crate::env::host;
use crate::env::net::{MS, NodeNo};
use crate::invariants::{Verdict, violation};

const NAME: &str = "a rescue restores the catalog";
/// The node that survives. It holds the only replica of each stream in `eu`, so the loss does not include messages.
pub const SURVIVOR: NodeNo = 3;
const LOST: [NodeNo; 2] = [1, 2];

pub fn zone(no: NodeNo) -> String {
    format!("zone-{no}")
}

impl World {
    pub fn lose_majority_and_rescue(&mut self) -> Verdict {
        // The rescue can roll back a promotion, after which the operator has to force one.
        for stream in STREAMS {
            self.api.history().begin_split(stream);
        }
        // Let the survivor's catalog fall behind.
        for no in LOST {
            self.net.cut(no, SURVIVOR);
            self.net.cut(SURVIVOR, no);
        }
        let lag = self.rng.range(0, 4_000) * MS;
        self.run_for(lag)?;
        for no in self.nodes_of(Region::Eu) {
            self.crash(no, true, 0)?;
            self.node(no).restart_at = None;
        }
        self.api.keep_only_last_node(Region::Eu);
        let survivor = self.node(SURVIVOR);
        host::set_wall_offset_ms(survivor.wall_offset_ms);
        let dir = survivor.disk.dir().to_str().expect("the path is UTF-8");
        let arguments = ["rescue", "--data-dir", dir, "--gone", "1,2", "--yes"];
        let matches = RescueArgs::augment_args(clap::Command::new("rescue")).get_matches_from(arguments);
        if rescue(&RescueArgs::from_arg_matches(&matches).unwrap()) != Exit::Done {
            return Err(violation(NAME, "the command failed"));
        }
        survivor.restart_at = Some(host::now());
        self.complete("recovery after the rescue", recover(self.api.clone()))
    }
}

async fn recover(api: Api) -> Verdict {
    for no in LOST {
        let request = v1::RemoveNodeRequest {
            node: format!("node-{no}"),
            force: true,
            accept_loss: true,
            request_id: format!("remove-{no}"),
        };
        retry(&api, NAME, || api.remove_node(Region::Eu, request.clone())).await?;
    }
    for stream in STREAMS {
        // Any edit confirms the stream's settings, and resumes a mirror.
        let request = v1::UpdateStreamRequest {
            spec: Some(v1::StreamSpec {
                name: stream.to_owned(),
                replicas: 1,
                ..v1::StreamSpec::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["replicas".to_owned()],
            }),
            ..v1::UpdateStreamRequest::default()
        };
        retry(&api, NAME, || api.update_stream(Region::Eu, request.clone())).await?;
    }
    Ok(())
}
