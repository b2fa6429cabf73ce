//! JSON output of `cluster events`. Scripts depend on the field names.

use serde::Serialize;

use super::json::{ChangeJson, ProblemJson, SettingsJson, change_json, problem_json, settings_json};
use crate::client::proto::ClusterEvent;
use crate::client::proto::cluster_event::Kind;

#[derive(Debug, Serialize)]
pub(super) struct EventJson {
    time_us: u64,
    text: String,
    #[serde(flatten)]
    kind: KindJson,
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum KindJson {
    Unknown,
    Watching {
        revision: u64,
    },
    Leader {
        group_id: u64,
        term: u64,
        leader_node: Option<u64>,
        former_leader_node: Option<u64>,
    },
    NodeUp {
        node_id: u64,
        name: String,
        incarnation: u64,
    },
    NodeDown {
        node_id: u64,
        name: String,
        reason: String,
    },
    NodeState {
        node_id: u64,
        name: String,
    },
    ChangeStarted {
        group_id: u64,
        change: Option<ChangeJson>,
    },
    ChangeEnded {
        group_id: u64,
    },
    Settings {
        settings: Option<SettingsJson>,
    },
    Problem {
        problem: Option<ProblemJson>,
    },
    Solved {
        problem: Option<ProblemJson>,
    },
}

pub(super) fn event_json(event: &ClusterEvent) -> EventJson {
    let kind = match &event.kind {
        None => KindJson::Unknown,
        Some(Kind::Watching(event)) => KindJson::Watching {
            revision: event.revision,
        },
        Some(Kind::Leader(event)) => KindJson::Leader {
            group_id: event.group_id,
            term: event.term,
            leader_node: event.leader_node,
            former_leader_node: event.former_leader_node,
        },
        Some(Kind::NodeUp(event)) => KindJson::NodeUp {
            node_id: event.node_id,
            name: event.name.clone(),
            incarnation: event.incarnation,
        },
        Some(Kind::NodeDown(event)) => KindJson::NodeDown {
            node_id: event.node_id,
            name: event.name.clone(),
            reason: event.reason.clone(),
        },
        Some(Kind::NodeState(event)) => KindJson::NodeState {
            node_id: event.node_id,
            name: event.name.clone(),
        },
        Some(Kind::ChangeStarted(event)) => KindJson::ChangeStarted {
            group_id: event.group_id,
            change: event.change.as_ref().map(change_json),
        },
        Some(Kind::ChangeEnded(event)) => KindJson::ChangeEnded {
            group_id: event.group_id,
        },
        Some(Kind::Settings(event)) => KindJson::Settings {
            settings: event.settings.as_ref().map(settings_json),
        },
        Some(Kind::Problem(event)) => KindJson::Problem {
            problem: event.problem.as_ref().map(problem_json),
        },
        Some(Kind::Solved(event)) => KindJson::Solved {
            problem: event.problem.as_ref().map(problem_json),
        },
    };
    EventJson {
        time_us: event.time_us,
        text: event.text.clone(),
        kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proto::ChangeEnded;
    use crate::output::json_text;

    #[test]
    fn event_is_one_flat_object_with_sorted_keys() {
        let mut event = ClusterEvent {
            time_us: 5,
            text: "done".into(),
            kind: None,
        };
        assert_eq!(
            json_text(&event_json(&event)),
            r#"{"kind":"unknown","text":"done","time_us":5}"#
        );
        event.kind = Some(Kind::ChangeEnded(ChangeEnded { group_id: 7 }));
        assert_eq!(
            json_text(&event_json(&event)),
            r#"{"group_id":7,"kind":"change_ended","text":"done","time_us":5}"#
        );
    }
}
