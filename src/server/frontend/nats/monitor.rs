//! The HTTP monitoring endpoints of nats-server, with the fields that its tools read.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use axum::extract::{Query, State};
use axum::routing::get;
use axum::{Json, Router};
use http::StatusCode;
use serde_json::{Value, json};

use super::access::Access;
use super::client::Client;
use super::connection::{PING_INTERVAL, PINGS_MAX, WRITE_TIMEOUT};
use super::jetstream::Account;
use super::protocol::CONTROL_LINE_MAX;
use super::{Nats, VERSION};
use crate::bus::{Link, LinkKind, Traffic};
use crate::http::Monitor;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::service::RequestContext;
use crate::wire::v1;

type Parameters = Query<HashMap<String, String>>;

impl Nats {
    pub fn monitor_routes(self: Arc<Self>, monitor: Monitor) -> Router {
        let healthz = move || {
            std::future::ready(match monitor.unready() {
                None => (StatusCode::OK, Json(json!({ "status": "ok" }))),
                Some(error) => (
                    StatusCode::SERVICE_UNAVAILABLE,
                    Json(json!({ "status": "unavailable", "error": error })),
                ),
            })
        };
        Router::new()
            .route("/varz", get(varz))
            .route("/connz", get(connz))
            .route("/routez", get(routez))
            .route("/gatewayz", get(gatewayz))
            .route("/jsz", get(jsz))
            .route("/healthz", get(healthz))
            .fallback(async || {
                (
                    StatusCode::NOT_FOUND,
                    "the endpoints are /varz, /connz, /routez, /gatewayz, /jsz and /healthz\n",
                )
            })
            .with_state(self)
    }

    fn report(&self, fields: Value) -> Json<Value> {
        Json(merged(
            json!({ "server_id": self.bus.hello().server_id, "now": timestamp(SystemTime::now()) }),
            fields,
        ))
    }

    fn links_of(&self, kind: LinkKind) -> Vec<Arc<Link>> {
        self.bus.links().into_iter().filter(|link| link.kind == kind).collect()
    }

    /// The port has no authentication. Inbox names are secrets in a closed cluster, so it reveals no subjects there.
    fn shows_subjects(&self) -> bool {
        self.service.access_mode() != v1::AccessMode::Closed
    }
}

fn merged(mut object: Value, more: Value) -> Value {
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
    object
}

fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_micros(time).to_string()
}

fn age(time: SystemTime) -> String {
    let seconds = time.elapsed().unwrap_or_default().as_secs();
    let units = [
        (seconds / 86_400, 'd'),
        (seconds / 3_600 % 24, 'h'),
        (seconds / 60 % 60, 'm'),
        (seconds % 60, 's'),
    ];
    units
        .into_iter()
        .skip_while(|(count, unit)| *count == 0 && *unit != 's')
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect()
}

fn is_set(parameters: &Parameters, name: &str) -> bool {
    parameters
        .get(name)
        .is_some_and(|value| !matches!(value.as_str(), "" | "0" | "false"))
}

/// Returns the fields that servers, clients and links have in common. Each pair is received and sent traffic.
fn activity(started: SystemTime, traffic: &[(&Traffic, &Traffic)]) -> Value {
    let sum = |field: for<'a> fn(&(&'a Traffic, &'a Traffic)) -> &'a AtomicU64| {
        traffic.iter().map(|pair| field(pair).load(Relaxed)).sum::<u64>()
    };
    json!({
        "start": timestamp(started),
        "uptime": age(started),
        "in_msgs": sum(|pair| &pair.0.messages),
        "in_bytes": sum(|pair| &pair.0.bytes),
        "out_msgs": sum(|pair| &pair.1.messages),
        "out_bytes": sum(|pair| &pair.1.bytes),
    })
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes: u64 = status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

async fn varz(State(nats): State<Arc<Nats>>) -> Json<Value> {
    let (node, options, totals) = (nats.bus.hello(), &nats.options, &nats.totals);
    let (routes, clients) = (nats.links_of(LinkKind::Route).len(), nats.clients.lock());
    let open = clients.values().map(|client| (&client.received, &client.sent));
    let traffic: Vec<_> = open.chain([(&totals.received, &totals.sent)]).collect();
    let fields = json!({
        "server_name": node.name,
        "version": VERSION,
        "proto": 1,
        "host": options.address.map(|address| address.ip()),
        "port": options.address.map(|address| address.port()),
        "connect_urls": nats.connect_urls(super::Framing::Tcp),
        "auth_required": nats.service.access_mode() == v1::AccessMode::Closed,
        "tls_required": options.tls.is_some(),
        "max_connections": options.connections_max,
        "max_payload": options.payload_max,
        "max_control_line": CONTROL_LINE_MAX,
        "ping_interval": PING_INTERVAL.as_nanos(),
        "ping_max": PINGS_MAX,
        "write_deadline": WRITE_TIMEOUT.as_nanos(),
        "cluster": { "name": node.cluster },
        "gateway": { "name": node.cluster },
        "jetstream": { "config": jetstream_config(&nats) },
        "mem": resident_bytes(),
        "cores": std::thread::available_parallelism().ok(),
        "connections": clients.len(),
        "total_connections": totals.connections.load(Relaxed),
        "routes": routes,
        "remotes": routes,
        "leafnodes": 0,
        "slow_consumers": totals.slow_consumers.load(Relaxed),
        "subscriptions": clients.values().map(|client| client.subscription_count()).sum::<usize>(),
    });
    nats.report(merged(fields, activity(nats.started, &traffic)))
}

fn describe_client(client: &Client) -> Value {
    let last_input = *client.last_input.lock();
    let mut fields = json!({
        "cid": client.id,
        "kind": "Client",
        "type": "nats",
        "ip": client.peer.ip(),
        "port": client.peer.port(),
        "last_activity": timestamp(last_input),
        "idle": age(last_input),
        "pending_bytes": client.outbox.bytes(),
        "subscriptions": client.subscription_count(),
    });
    for (name, value) in [
        ("name", &client.options.name),
        ("lang", &client.options.lang),
        ("version", &client.options.version),
    ] {
        if let Some(value) = value {
            fields[name] = json!(value);
        }
    }
    merged(fields, activity(client.started, &[(&client.received, &client.sent)]))
}

async fn connz(State(nats): State<Arc<Nats>>, parameters: Parameters) -> Result<Json<Value>, (StatusCode, String)> {
    let unsupported = |name: &str| {
        (
            StatusCode::BAD_REQUEST,
            format!("this value of `{name}` is not supported\n"),
        )
    };
    let number = |name| {
        parameters
            .get(name)
            .map(|text| text.parse::<usize>().map_err(|_| unsupported(name)))
            .transpose()
    };
    let (offset, limit, id) = (
        number("offset")?.unwrap_or(0),
        number("limit")?.unwrap_or(1_024),
        number("cid")?,
    );
    if parameters.get("state").is_some_and(|state| state != "open") {
        return Err(unsupported("state"));
    }
    let size: fn(&Client) -> u64 = match parameters.get("sort").map_or("", String::as_str) {
        "" | "cid" | "start" => |_| 0,
        "uptime" => |client| client.id,
        "subs" => |client| client.subscription_count() as u64,
        "pending" => |client| client.outbox.bytes() as u64,
        "msgs_to" => |client| client.sent.messages.load(Relaxed),
        "msgs_from" => |client| client.received.messages.load(Relaxed),
        "bytes_to" => |client| client.sent.bytes.load(Relaxed),
        "bytes_from" => |client| client.received.bytes.load(Relaxed),
        _ => return Err(unsupported("sort")),
    };
    let mut clients: Vec<_> = nats.clients.lock().values().cloned().collect();
    clients.retain(|client| id.is_none_or(|id| client.id == id as u64));
    clients.sort_by_cached_key(|client| std::cmp::Reverse(size(client)));
    let describe = |client: &Arc<Client>| {
        let mut fields = describe_client(client);
        if is_set(&parameters, "subs") && nats.shows_subjects() {
            fields["subscriptions_list"] = json!(client.filters());
        }
        fields
    };
    let page: Vec<_> = clients.iter().skip(offset).take(limit).map(describe).collect();
    Ok(nats.report(json!({
        "num_connections": page.len(),
        "total": clients.len(),
        "offset": offset,
        "limit": limit,
        "connections": page,
    })))
}

fn describe_link(link: &Link, mut fields: Value) -> Value {
    fields["subscriptions"] = json!(link.interests.load(Relaxed));
    if let Some((host, port)) = link.peer.nats_address.rsplit_once(':') {
        (fields["ip"], fields["port"]) = (json!(host), json!(port.parse::<u16>().ok()));
    }
    merged(fields, activity(link.started, &[(&link.received, &link.sent)]))
}

async fn routez(State(nats): State<Arc<Nats>>) -> Json<Value> {
    let describe = |route: &Arc<Link>| {
        let fields = json!({
            "rid": route.peer.node_id,
            "remote_id": route.peer.server_id,
            "remote_name": route.peer.name,
            "did_solicit": !route.peer.has_listener || route.peer.node_id > nats.bus.hello().node_id,
            "is_configured": true,
            "pending_size": route.outbox.bytes(),
        });
        describe_link(route, fields)
    };
    let routes: Vec<_> = nats.links_of(LinkKind::Route).iter().map(describe).collect();
    nats.report(json!({ "server_name": nats.bus.hello().name, "num_routes": routes.len(), "routes": routes }))
}

async fn gatewayz(State(nats): State<Arc<Nats>>) -> Json<Value> {
    let describe = |link: &Link| {
        let fields =
            json!({ "cid": link.peer.node_id, "name": link.peer.server_id, "pending_bytes": link.outbox.bytes() });
        json!({ "configured": true, "connection": describe_link(link, fields) })
    };
    let (mut outbound, mut inbound) = (HashMap::new(), HashMap::<_, Vec<_>>::new());
    for link in nats.links_of(LinkKind::GatewayOut) {
        outbound.insert(link.peer.cluster.clone(), describe(&link));
    }
    for link in nats.links_of(LinkKind::GatewayIn) {
        inbound
            .entry(link.peer.cluster.clone())
            .or_default()
            .push(describe(&link));
    }
    nats.report(json!({ "name": nats.bus.hello().cluster, "outbound_gateways": outbound, "inbound_gateways": inbound }))
}

fn jetstream_config(nats: &Nats) -> Value {
    json!({ "max_memory": -1, "max_storage": -1, "sync_always": true, "domain": nats.bus.hello().cluster })
}

async fn meta_cluster(nats: &Nats) -> Option<Value> {
    let cluster = nats
        .service
        .cluster
        .get_cluster(&RequestContext::system(), v1::GetClusterRequest::default())
        .await
        .ok()?;
    let (leaders, followers): (Vec<_>, Vec<_>) = cluster.meta?.replicas.into_iter().partition(|replica| replica.leader);
    let describe = |replica: &v1::ReplicaReport| {
        json!({
            "name": replica.node_name,
            "current": replica.state() == v1::ReplicaState::Current,
            "offline": replica.state() == v1::ReplicaState::Offline,
            "lag": replica.lag_entries(),
        })
    };
    Some(json!({
        "name": cluster.name,
        "leader": leaders.first().map_or("", |leader| &leader.node_name),
        "replicas": followers.iter().map(describe).collect::<Vec<_>>(),
        "cluster_size": cluster.nodes,
    }))
}

/// Reports the streams of the whole cluster, because every node serves all of them.
async fn jsz(State(nats): State<Arc<Nats>>, parameters: Parameters) -> Json<Value> {
    let wants = |names: &[&str]| names.iter().any(|name| is_set(&parameters, name)) && nats.shows_subjects();
    let mut access = Access::new(RequestContext::system());
    let mut namespaces: BTreeSet<_> = nats
        .service
        .visible_streams(&access.context)
        .iter()
        .map(|stream| stream.spec.namespace.clone())
        .collect();
    namespaces.remove(SYSTEM_NAMESPACE);
    let (mut accounts, mut states) = (Vec::new(), Vec::new());
    for namespace in namespaces {
        access.namespace = namespace;
        let account = Account {
            nats: &nats,
            access: &access,
        };
        let mut streams = account.describe_streams(&account.streams()).await;
        for stream in &mut streams {
            states.push(stream["state"].clone());
            let name = stream["config"]["name"].as_str().unwrap_or_default().to_owned();
            if wants(&["consumers"])
                && let Ok(names) = account.consumer_names(&name).await
            {
                stream["consumer_detail"] = json!(account.describe_consumers(&name, &names).await.ok());
            }
            stream["name"] = json!(name);
        }
        let mut details = json!({ "name": access.namespace, "id": access.namespace });
        if wants(&["streams", "consumers"]) {
            details["stream_detail"] = json!(streams);
        }
        accounts.push(details);
    }
    let meta_cluster = meta_cluster(&nats).await;
    let (sum, totals) = (
        |field: &str| states.iter().filter_map(|state| state[field].as_u64()).sum::<u64>(),
        &nats.totals,
    );
    let mut fields = json!({
        "config": jetstream_config(&nats),
        "memory": 0,
        "storage": sum("bytes"),
        "reserved_memory": 0,
        "reserved_storage": 0,
        "accounts": accounts.len(),
        "api": { "level": 1, "total": totals.api_requests.load(Relaxed), "errors": totals.api_errors.load(Relaxed) },
        "streams": states.len(),
        "consumers": sum("consumer_count"),
        "messages": sum("messages"),
        "bytes": sum("bytes"),
        "meta_cluster": meta_cluster,
    });
    if wants(&["accounts", "streams", "consumers"]) {
        fields["account_details"] = json!(accounts);
    }
    nats.report(fields)
}
