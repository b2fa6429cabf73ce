//! Reports on client connections, their subscriptions and their accounts.
//!
//! The reports omit closed connections, round-trip times and the statistics of a subscription cache. `/connz` accepts
//! `offset`, `limit`, `cid`, `sort`, `subs`, `auth`, `acc`, `user` and `filter_subject`. `/subsz` accepts `subs`,
//! `acc`, `test`, `offset` and `limit`. `/accountz` and `/accstatz` accept `acc` and `unused`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use serde::Serialize;
use serde_json::{Value, json};

use super::{Detail, Query, ReportError, account_id, age, merged, streams, timestamp};
use crate::bus::Traffic;
use crate::client::{Client, Receiver};
use crate::model::subject::texts_overlap;
use crate::{Framing, Nats};

#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Volume {
    pub msgs: u64,
    pub bytes: u64,
}

/// The counters of a client, a link, an account or the node.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(super) connections: usize,
    pub(super) subscriptions: usize,
    pub(super) received: Volume,
    pub(super) sent: Volume,
    pub slow_consumers: u64,
}

impl Usage {
    pub fn of(received: &Traffic, sent: &Traffic) -> Self {
        let [received, sent] = [received, sent].map(|traffic| Volume {
            msgs: traffic.messages.load(Relaxed),
            bytes: traffic.bytes.load(Relaxed),
        });
        Self {
            received,
            sent,
            ..Self::default()
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.connections += other.connections;
        self.subscriptions += other.subscriptions;
        self.slow_consumers += other.slow_consumers;
        for (own, other) in [(&mut self.received, other.received), (&mut self.sent, other.sent)] {
            own.msgs += other.msgs;
            own.bytes += other.bytes;
        }
    }

    pub(super) fn of_node(nats: &Nats) -> Self {
        let mut total = Self::default();
        usage_by_namespace(nats).values().for_each(|usage| total.merge(usage));
        total
    }

    /// Returns the fields that servers, clients and links have in common.
    pub(super) fn activity(&self, started: SystemTime) -> Value {
        json!({
            "start": timestamp(started),
            "uptime": age(started),
            "in_msgs": self.received.msgs,
            "in_bytes": self.received.bytes,
            "out_msgs": self.sent.msgs,
            "out_bytes": self.sent.bytes,
        })
    }
}

pub(super) fn usage_by_namespace(nats: &Nats) -> BTreeMap<String, Usage> {
    let clients = nats.clients.lock();
    let mut usage = nats.totals.closed.lock().clone();
    for client in clients.values() {
        usage.entry(client.access.namespace.clone()).or_default().merge(&Usage {
            connections: 1,
            subscriptions: client.subscription_count(),
            ..Usage::of(&client.received, &client.sent)
        });
    }
    usage
}

fn selected_accounts(nats: &Nats, query: &Query) -> BTreeMap<String, Usage> {
    let mut accounts = usage_by_namespace(nats);
    for namespace in streams::namespaces(nats) {
        accounts.entry(namespace).or_default();
    }
    accounts.retain(|namespace, _| query.detail >= Detail::Names && query.includes(namespace));
    accounts
}

pub(super) fn accstatz(nats: &Nats, query: &Query) -> Value {
    let mut accounts = selected_accounts(nats, query);
    accounts.retain(|_, usage| usage.connections > 0 || query.is_set("unused"));
    let describe = |(namespace, usage): (&String, &Usage)| {
        json!({
            "acc": account_id(namespace),
            "name": namespace,
            "conns": usage.connections,
            "leafnodes": 0,
            "total_conns": usage.connections,
            "num_subscriptions": usage.subscriptions,
            "sent": usage.sent,
            "received": usage.received,
            "slow_consumers": usage.slow_consumers,
        })
    };
    json!({ "account_statz": accounts.iter().map(describe).collect::<Vec<_>>() })
}

pub(super) fn accountz(nats: &Nats, query: &Query) -> Result<Value, ReportError> {
    let accounts = selected_accounts(nats, query);
    if query.text("acc").is_none() {
        return Ok(json!({ "accounts": accounts.keys().map(|name| account_id(name)).collect::<Vec<_>>() }));
    }
    let (namespace, usage) = accounts.first_key_value().ok_or(ReportError::Unsupported("acc"))?;
    Ok(json!({ "account_detail": {
        "account_name": account_id(namespace),
        "name_tag": namespace,
        "update_time": timestamp(nats.started),
        "expired": false,
        "complete": true,
        "jetstream_enabled": true,
        "leafnode_connections": 0,
        "client_connections": usage.connections,
        "subscriptions": usage.subscriptions,
    } }))
}

fn selected_clients(nats: &Nats, query: &Query) -> Vec<Arc<Client>> {
    let clients = nats.clients.lock();
    clients
        .values()
        .filter(|client| query.includes(&client.access.namespace))
        .cloned()
        .collect()
}

fn describe_subscription(receiver: &Arc<Receiver>) -> Value {
    json!({
        "account": account_id(&receiver.client.access.namespace),
        "subject": receiver.filter,
        "qgroup": receiver.queue,
        "sid": receiver.sid,
        "msgs": receiver.delivered.load(Relaxed),
        "cid": receiver.client.id,
    })
}

pub(super) fn subsz(nats: &Nats, query: &Query) -> Result<Value, ReportError> {
    let ((offset, limit), subject) = (query.page()?, query.private_filter("test")?);
    let clients = selected_clients(nats, query);
    let count: usize = clients.iter().map(|client| client.subscription_count()).sum();
    let mut fields = json!({ "num_subscriptions": count, "total": 0, "offset": offset, "limit": limit });
    if query.is_set("subs") && query.detail == Detail::All {
        let mut receivers: Vec<_> = clients.iter().flat_map(|client| client.receivers()).collect();
        receivers.retain(|receiver| subject.is_none_or(|subject| texts_overlap(&receiver.filter, subject)));
        fields["total"] = json!(receivers.len());
        fields["subscriptions_list"] = receivers
            .iter()
            .skip(offset)
            .take(limit)
            .map(describe_subscription)
            .collect();
    }
    Ok(fields)
}

fn describe_client(client: &Client, query: &Query) -> Value {
    let last_input = *client.last_input.lock();
    let mut fields = json!({
        "cid": client.id,
        "kind": "Client",
        "type": if client.options.framing == Framing::Tcp { "nats" } else { "websocket" },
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

    if query.is_set("auth") && query.detail >= Detail::Names {
        fields["account"] = json!(account_id(&client.access.namespace));
    }
    if query.detail == Detail::All {
        if query.is_set("auth") {
            fields["authorized_user"] = json!(client.access.context.user());
        }
        if query.is_set("subs") {
            fields["subscriptions_list"] = json!(client.filters());
        }
        if query.text("subs") == Some("detail") || query.is_set("subscriptions_detail") {
            fields["subscriptions_list_detail"] = client.receivers().iter().map(describe_subscription).collect();
        }
    }
    merged(
        fields,
        Usage::of(&client.received, &client.sent).activity(client.started),
    )
}

fn idle_micros(client: &Client) -> u64 {
    client.last_input.lock().elapsed().unwrap_or_default().as_micros() as u64
}

pub(super) fn connz(nats: &Nats, query: &Query) -> Result<Value, ReportError> {
    let ((offset, limit), id) = (query.page()?, query.number("cid")?);
    let (user, subject) = (query.private_filter("user")?, query.private_filter("filter_subject")?);
    if !matches!(query.text("state"), None | Some("open" | "0")) {
        return Err(ReportError::Unsupported("state"));
    }
    let size: fn(&Client) -> u64 = match query.text("sort").unwrap_or_default() {
        "" | "cid" | "start" => |_| 0,
        "uptime" => |client| client.id,
        "subs" => |client| client.subscription_count() as u64,
        "pending" => |client| client.outbox.bytes() as u64,
        "msgs_to" => |client| client.sent.messages.load(Relaxed),
        "msgs_from" => |client| client.received.messages.load(Relaxed),
        "bytes_to" => |client| client.sent.bytes.load(Relaxed),
        "bytes_from" => |client| client.received.bytes.load(Relaxed),
        "idle" => idle_micros,
        "last" => |client| u64::MAX - idle_micros(client),
        _ => return Err(ReportError::Unsupported("sort")),
    };
    let mut clients = selected_clients(nats, query);
    clients.retain(|client| {
        id.is_none_or(|id| client.id == id as u64)
            && user.is_none_or(|user| client.access.context.user() == user)
            && subject.is_none_or(|subject| client.filters().iter().any(|filter| texts_overlap(filter, subject)))
    });
    clients.sort_by_cached_key(|client| std::cmp::Reverse(size(client)));
    let page = clients.iter().skip(offset).take(limit);
    let page: Vec<_> = page.map(|client| describe_client(client, query)).collect();
    Ok(json!({
        "num_connections": page.len(),
        "total": clients.len(),
        "offset": offset,
        "limit": limit,
        "connections": page,
    }))
}
