//! A broker for the unit tests of this crate and of the layers above it.
#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::Broker;
use crate::base::{Alarms, ByteBudget, Clock, Tasks};
use crate::control::view::View;
use crate::machine::{FEATURE_LEVEL, GroupOutcome};
use crate::model::batch::{BatchBuilder, Codec, RecordFields};
use crate::model::{GroupId, ReplicaId, ShardId, ShardMap};
use crate::raft::{Applied, Group, Groups, MetaChange, MetaObserver};
use crate::storage::{Store, StoreOptions};
use crate::wire::internal::{self as pb, group_command::Op};
use crate::wire::v1;

const GROUP: GroupId = GroupId::new(7);
pub(crate) const SHARD: ShardId = ShardId::new(3);
/// A timestamp far in the future, so that messages expire only when a test proposes it.
pub(crate) const TIME: u64 = 1 << 60;
pub(crate) const MAX_AGE_US: u64 = 1_000;

/// A broker with one shard on a single node.
pub struct TestBroker {
    pub broker: Arc<Broker>,
    group: Group,
    tasks: Tasks,
    pub(crate) store: Arc<Store>,
    _dir: tempfile::TempDir,
}

fn catalog() -> [MetaChange; 2] {
    let group = pb::GroupRecord {
        group_id: GROUP.get(),
        ..pb::GroupRecord::default()
    };
    let stream = pb::StreamRecord {
        stream_id: format!("{:032x}", 5),
        state: v1::StreamState::Active.into(),
        spec: Some(v1::StreamSpec {
            namespace: "default".into(),
            name: "s".into(),
            subjects: vec![">".into()],
            ..v1::StreamSpec::default()
        }),
        map: Some(v1::ShardMap::from(&ShardMap::even(1).unwrap())),
        shards: vec![pb::ShardPlacement {
            shard_id: SHARD.get(),
            group_id: GROUP.get(),
            ..pb::ShardPlacement::default()
        }],
        ..pb::StreamRecord::default()
    };
    [MetaChange::Group(Arc::new(group)), MetaChange::Stream(Arc::new(stream))]
}

impl TestBroker {
    /// Starts the broker. The newest `recent_bytes` of batches are read from memory.
    pub async fn start(recent_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            dir: dir.path().to_owned(),
            min_free_bytes: 0,
            ..StoreOptions::default()
        };
        let store = Store::open(options, None).unwrap();
        let view = Arc::new(View::default());
        view.changed(&catalog());
        let groups = Groups::new(&store, recent_bytes, view.clone());
        let group = groups.start(GROUP, ReplicaId::new(1)).await.unwrap();
        let (tasks, clock) = (Tasks::new("test"), Clock::system());
        let broker = Broker::start(
            view,
            groups,
            store.clone(),
            clock.clone(),
            Alarms::new(clock),
            tasks.clone(),
            ByteBudget::new("test", 1 << 20),
            None,
        );
        let lab = Self {
            broker,
            group,
            tasks,
            store,
            _dir: dir,
        };
        let limits = v1::Limits {
            max_age_us: Some(MAX_AGE_US),
            ..v1::Limits::default()
        };
        let config = pb::ShardConfig {
            stream_id: format!("{:032x}", 5),
            limits: Some(limits),
            subject_in_one_shard: true,
            ..pb::ShardConfig::default()
        };
        lab.apply(Op::CreateShard(pb::CreateShard {
            shard_id: SHARD.get(),
            config: Some(config),
        }))
        .await;
        lab
    }

    pub async fn shutdown(self) {
        self.tasks.cancel();
        self.tasks.drain(Duration::from_secs(30)).await.unwrap();
        self.broker.groups().shutdown().await;
        tokio::task::spawn_blocking(move || drop(self.store)).await.unwrap();
    }

    pub(crate) async fn apply(&self, op: Op) -> GroupOutcome {
        let command = pb::GroupCommand {
            feature_level: FEATURE_LEVEL,
            op: Some(op),
        };
        let command: Bytes = command.encode_to_vec().into();
        let started = std::time::Instant::now();
        loop {
            let proposed = match self.group.propose(command.clone()).await {
                Ok(mut pending) => pending.wait().await,
                Err(e) => Err(e),
            };
            match proposed {
                Ok((_, _, Applied::Command(outcome))) => return outcome,
                Ok((_, _, Applied::Done)) => panic!("no outcome"),
                // The replica has not been elected yet.
                Err(e) => assert!(started.elapsed() < Duration::from_secs(60), "{e}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Publishes one batch. `time` is in multiples of the stream's maximum age.
    pub async fn publish(&self, subjects: &[&str], time: u64) {
        let mut builder = BatchBuilder::new();
        for subject in subjects {
            let fields = RecordFields {
                subject,
                payload: b"x",
                ..RecordFields::default()
            };
            builder.push(&fields).unwrap();
        }
        let item = pb::PublishItem {
            batch: builder.build(Codec::None).unwrap(),
            ..pb::PublishItem::default()
        };
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us: TIME + time * MAX_AGE_US,
            items: vec![item],
            ..pb::Publish::default()
        };
        let outcome = self.apply(Op::Publish(publish)).await;
        assert_matches!(outcome, GroupOutcome::Published(_));
    }
}
