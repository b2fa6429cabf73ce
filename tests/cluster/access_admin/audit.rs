//! The audit stream: its contents, its completeness across failovers, and its protection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstem::client::ApiKey;
use mainstem::wire::v1;
use mainstem::wire::v1::purge_stream_request::Upto;
use parking_lot::Mutex;
use serde_json::Value;

use super::{Caller, reason, two_nodes};
use crate::harness::{Cluster, Failure, Node, Options, until};

const SYSTEM: &str = "mainstem.system";
const AUDIT: &str = "audit";

async fn audit_stream(caller: &Caller) -> Result<v1::Stream, Failure> {
    let request = caller.request(v1::GetStreamRequest {
        namespace: SYSTEM.into(),
        name: AUDIT.into(),
    });
    let response = caller.api().await.streams().get_stream(request).await?;
    Ok(response.into_inner().stream.unwrap())
}

/// Waits for the first event with this action.
async fn event(caller: &Caller, action: &str) -> Value {
    let mut found = None;
    until(&format!("the audit stream has the action {action}"), async || {
        found = caller.audit().into_iter().find(|event| event["action"] == action);
        tokio::time::sleep(Duration::from_millis(50)).await;
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// Creates roles through one node until `stop` is set, and collects the names whose creation was acknowledged.
async fn create_roles(caller: Caller, prefix: usize, created: Arc<Mutex<Vec<String>>>, stop: Arc<AtomicBool>) {
    let mut access = caller.access().await;
    for n in (0..300).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let name = format!("role-{prefix}-{n}");
        let role = v1::Role {
            name: name.clone(),
            ..v1::Role::default()
        };
        let request = v1::CreateRoleRequest {
            role: Some(role),
            ..v1::CreateRoleRequest::default()
        };
        match access.create_role(request).await {
            Ok(_) => created.lock().push(name),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_change_is_recorded_once_across_catalog_failover() {
    let mut cluster = Cluster::found(Options::plain()).await;
    let first = Caller::anonymous(&cluster[0]);
    assert_eq!(reason(audit_stream(&first).await), "STREAM_NOT_FOUND");
    first.run("access watch");
    assert_eq!(audit_stream(&first).await.unwrap().spec.unwrap().replicas, 1);
    cluster.join().await;
    cluster.join().await;
    cluster.voters_are(3).await;
    until("the audit stream has three current replicas", async || {
        let stream = audit_stream(&first).await.unwrap();
        let is_current = |replica: &&v1::Replica| replica.state == "current" && !replica.learner;
        stream.shards[0].replicas.iter().filter(is_current).count() == 3
    })
    .await;
    cluster.wait().healthy().await;

    let (created, stop) = (Arc::<Mutex<Vec<String>>>::default(), Arc::<AtomicBool>::default());
    let writers: Vec<_> = (0..3)
        .map(|i| tokio::spawn(create_roles(first.at(&cluster[i]), i, created.clone(), stop.clone())))
        .collect();
    let report = cluster[0].api().await.report().await.unwrap();
    let leader = report.meta.unwrap().leader_node.unwrap() as usize - 1;
    until("changes are being made", async || created.lock().len() >= 30).await;
    cluster.kill(leader).await;
    let before = created.lock().len();
    until("changes continue", async || created.lock().len() >= before + 30).await;
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }

    // The queue is ordered, so the event of a final change follows all earlier ones.
    let survivor = first.at(&cluster[(leader + 1) % 3]);
    survivor.run("stream create last");
    until("the last change is recorded", async || {
        survivor.audit().iter().any(|event| event["target"] == "default/last")
    })
    .await;
    let events = survivor.audit();
    let ids: Vec<u64> = events.iter().filter_map(|event| event["id"].as_u64()).collect();
    assert!(ids.windows(2).all(|pair| pair[1] == pair[0] + 1), "{ids:?}");
    let is_role = |event: &&Value| event["action"] == "role.create";
    let recorded = events
        .iter()
        .filter(is_role)
        .map(|event| event["target"].as_str().unwrap());
    let mut recorded: Vec<&str> = recorded.collect();
    recorded.sort_unstable();
    let request = v1::ListRolesRequest {
        page_size: 1_000,
        ..v1::ListRolesRequest::default()
    };
    let roles = survivor
        .access()
        .await
        .list_roles(request)
        .await
        .unwrap()
        .into_inner()
        .roles;
    let roles = roles.iter().filter(|role| !role.built_in);
    assert_eq!(recorded, roles.map(|role| role.name.as_str()).collect::<Vec<_>>());
    assert!(created.lock().iter().all(|name| recorded.contains(&name.as_str())));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_name_the_user_and_never_the_key() {
    let cluster = two_nodes().await;
    let admin = Caller::anonymous(&cluster[0]).create_user("anna --role admin");
    admin.run("access close --yes");
    admin.run("stream create orders");
    let billing = admin.create_user("billing --read * --observe *");
    admin.run("stream purge orders --yes");
    for (action, target, outcome) in [
        ("stream.create", "default/orders", "ok"),
        ("user.create", "billing", "ok"),
        ("stream.purge", "default/orders", "requested"),
    ] {
        let event = event(&admin, action).await;
        let fields = ["user", "credential", "target", "outcome"].map(|field| event[field].as_str().unwrap());
        assert_eq!(fields, ["anna", admin.key_id(), target, outcome], "{event}");
        assert!(event["time"].as_str().unwrap().ends_with('Z'), "{event}");
    }

    // A node writes its counts at most once a minute, so use one node for each kind.
    assert_eq!(
        reason(billing.publish("orders", ["orders.eu"]).await),
        "PERMISSION_DENIED"
    );
    let stranger = admin.at(&cluster[1]).with_key(ApiKey::generate().expose());
    assert_eq!(reason(stranger.who_am_i().await), "BAD_CREDENTIAL");
    let denied = event(&admin, "publish").await;
    let fields = ["type", "user", "target", "outcome"].map(|field| denied[field].as_str().unwrap());
    assert_eq!(fields, ["denied", "billing", "default/orders", "denied"], "{denied}");
    let failed = event(&admin, "authenticate").await;
    let fields = ["type", "node", "address"].map(|field| failed[field].as_str().unwrap());
    assert_eq!(fields, ["unauthenticated", "node-2", "127.0.0.1"], "{failed}");
    assert_eq!((denied["count"].as_u64(), failed["count"].as_u64()), (Some(1), Some(1)));

    let text = serde_json::to_string(&admin.audit()).unwrap();
    for caller in [&admin, &billing, &stranger] {
        assert!(!text.contains(&caller.key.as_ref().unwrap()[11..]));
    }
    assert!(
        billing.audit().is_empty(),
        "a wildcard grant does not cover the audit stream"
    );
    admin.run("grant billing read audit --namespace mainstem.system");
    assert!(!billing.audit().is_empty());
}

async fn update(caller: &Caller, path: &str, change: fn(&mut v1::StreamSpec)) -> Result<(), Failure> {
    let mut spec = audit_stream(caller).await?.spec.unwrap();
    change(&mut spec);
    let paths = vec![path.to_owned()];
    let request = caller.request(v1::UpdateStreamRequest {
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask { paths }),
        ..v1::UpdateStreamRequest::default()
    });
    caller.api().await.streams().update_stream(request).await?;
    Ok(())
}

fn limits(spec: &mut v1::StreamSpec) -> &mut v1::Limits {
    spec.limits.get_or_insert_default()
}

/// Tries every operation that could add, delete or block the messages of the audit stream.
async fn assert_protected(caller: &Caller) {
    let api = caller.api().await;
    let mut outcomes = Vec::new();
    let bounds = [Upto::BeforeSequence(2), Upto::Keep(0), Upto::OnlySequence(1)];
    for (upto, filter) in bounds
        .map(|upto| (Some(upto), ""))
        .into_iter()
        .chain([(None, ""), (None, "audit.>")])
    {
        let request = caller.request(v1::PurgeStreamRequest {
            namespace: SYSTEM.into(),
            name: AUDIT.into(),
            upto,
            filter: filter.into(),
            ..v1::PurgeStreamRequest::default()
        });
        outcomes.push(("purge", reason(api.streams().purge_stream(request).await)));
    }
    let remove = caller.request(v1::DeleteStreamRequest {
        namespace: SYSTEM.into(),
        name: AUDIT.into(),
        ..v1::DeleteStreamRequest::default()
    });
    outcomes.push(("remove", reason(api.streams().delete_stream(remove).await)));
    let create = caller.request(v1::CreateStreamRequest {
        spec: Some(v1::StreamSpec {
            namespace: SYSTEM.into(),
            name: "other".into(),
            ..v1::StreamSpec::default()
        }),
        ..v1::CreateStreamRequest::default()
    });
    outcomes.push(("create", reason(api.streams().create_stream(create).await)));
    for stream in ["mainstem.system/audit", "mainstem.system/"] {
        outcomes.push(("publish", reason(caller.publish(stream, ["audit.denied"]).await)));
    }
    let open = v1::publish_session_request::Frame::Open(v1::PublishOpen {
        namespace: SYSTEM.into(),
        stream: AUDIT.into(),
        ..v1::PublishOpen::default()
    });
    let frames = tokio_stream::once(v1::PublishSessionRequest { frame: Some(open) });
    let session = async {
        api.publisher()
            .publish_session(caller.request(frames))
            .await?
            .into_inner()
            .message()
            .await
    };
    outcomes.push(("publish session", reason(session.await)));
    type Change = fn(&mut v1::StreamSpec);
    let changes: [(&str, Change); 10] = [
        ("limits", |spec| limits(spec).max_age_us = Some(1_000_000)),
        ("limits", |spec| limits(spec).max_messages = Some(1)),
        ("limits", |spec| limits(spec).max_bytes = Some(1 << 20)),
        ("limits", |spec| limits(spec).max_message_bytes = Some(100)),
        ("subjects", |spec| spec.subjects = vec!["other".into()]),
        ("duplicate_ids_max", |spec| spec.duplicate_ids_max = Some(1)),
        ("sealed", |spec| spec.sealed = true),
        ("allow_ttl", |spec| spec.allow_ttl = true),
        ("allow_schedules", |spec| spec.allow_schedules = true),
        ("sources", |spec| {
            spec.sources = vec![v1::StreamSource {
                cluster: "eu".into(),
                stream: AUDIT.into(),
                ..v1::StreamSource::default()
            }];
        }),
    ];
    for (path, change) in changes {
        outcomes.push((path, reason(update(caller, path, change).await)));
    }
    let is_refused = |reason: &str| ["STREAM_PROTECTED", "REMOVAL_DENIED"].contains(&reason);
    assert!(outcomes.iter().all(|(_, reason)| is_refused(reason)), "{outcomes:?}");
    // These settings conflict with the stream's other settings, which may be detected first.
    update(caller, "allow_rollup", |spec| spec.allow_rollup = true)
        .await
        .unwrap_err();
    update(caller, "deny_purge", |spec| spec.deny_purge = false)
        .await
        .unwrap_err();
    update(caller, "deny_delete", |spec| spec.deny_delete = false)
        .await
        .unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_can_change_or_delete_audit_events() {
    let node = Node::start(Options::plain()).await;
    let anonymous = Caller::anonymous(&node);
    let admin = anonymous.create_user("anna --role admin");
    admin.run("access close --yes");
    let first = event(&admin, "access.mode").await;
    assert_protected(&admin).await;
    admin.run("access open --yes");
    assert_protected(&anonymous).await;

    update(&admin, "limits", |spec| limits(spec).max_age_us = None)
        .await
        .unwrap();
    assert_eq!(event(&admin, "stream.update").await["target"], "mainstem.system/audit");
    assert_eq!(event(&admin, "access.mode").await, first);
    assert_eq!(audit_stream(&admin).await.unwrap().shards[0].floor, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_until_a_lost_audit_stream_is_replaced() {
    // The first of two nodes is the catalog's only voter, so the catalog survives the loss of the second.
    let mut cluster = two_nodes().await;
    let caller = Caller::anonymous(&cluster[0]);
    caller.run("access watch");
    event(&caller, "access.mode").await;
    until("the audit stream has two voters", async || {
        let replicas = audit_stream(&caller).await.unwrap().shards.remove(0).replicas;
        replicas.iter().filter(|replica| !replica.learner).count() == 2
    })
    .await;
    cluster.kill(1).await;
    caller.run("role create during-outage");
    let remove = "stream rm audit --namespace mainstem.system --now --yes";
    let refused = caller.try_run(remove).unwrap_err();
    assert!(refused.contains("cannot be removed"), "the node may return: {refused}");

    until("the node is removed", async || {
        caller.try_run("node remove node-2 --force --accept-loss --yes").is_ok()
    })
    .await;
    caller.run(remove);
    assert_eq!(event(&caller, "stream.delete").await["target"], "mainstem.system/audit");
    assert_eq!(event(&caller, "role.create").await["target"], "during-outage");
    assert_eq!(event(&caller, "node.remove").await["target"], "node-2");
}
