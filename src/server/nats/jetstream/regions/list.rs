//! Adds the streams of the clusters that share names to a list. Those clusters decide which streams the user may see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::jetstream::api::Account;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::service::Permission;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Account<'_> {
    /// Sends API requests, as pairs of subject and body, to a cluster. Returns their responses in any order.
    async fn call_cluster(&self, cluster: &str, calls: Vec<(String, String)>) -> ApiResult<Vec<Value>> {
        let (requests, mut chunks) = self.open_tunnel(cluster)?;
        for (subject, body) in &calls {
            let message = Message {
                subject,
                reply: "_",
                payload: body.as_bytes(),
                ..Message::default()
            };
            Envelope {
                has_domain: true,
                message,
                ..Envelope::new(EnvelopeKind::Request, 0)
            }
            .send(&requests.0);
        }
        let (deadline, mut responses) = (Instant::now() + RESPONSE_TIMEOUT, Vec::new());
        while responses.len() < calls.len() {
            let Ok(Some(chunk)) = timeout_at(deadline, chunks.next()).await else {
                return Err(ApiError::new(
                    503,
                    10008,
                    format!("cluster {cluster:?} is not responding"),
                ));
            };
            let chunk = chunk?;
            let mut rest = &chunk[..];
            while let Some(frame) = Envelope::decode(&mut rest).filter(|frame| frame.kind != EnvelopeKind::Closed) {
                responses.push(serde_json::from_slice(frame.message.payload).unwrap_or(Value::Null));
            }
        }
        Ok(responses)
    }

    async fn names_in(&self, cluster: &str, subject: &str) -> ApiResult<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        loop {
            let offset = names.len();
            let call = (
                "$JS.API.STREAM.NAMES".to_owned(),
                json!({ "subject": subject, "offset": offset }).to_string(),
            );
            let mut page = self.call_cluster(cluster, vec![call]).await?.pop().unwrap_or_default();
            let listed = page.get_mut("streams").map(Value::take).unwrap_or_default();
            names.extend(serde_json::from_value::<Vec<String>>(listed).unwrap_or_default());
            if names.len() == offset || page["total"].as_u64() <= Some(names.len() as u64) {
                return Ok(names);
            }
        }
    }

    /// Returns the remote streams that have no local copy, with their clusters. The cluster is `None` if it is
    /// unreachable. Unless `subject` is empty, the streams must overlap it.
    pub(in crate::jetstream) async fn remote_names(
        &self,
        subject: &str,
    ) -> ApiResult<BTreeMap<String, Option<Arc<str>>>> {
        let mut known = BTreeMap::<Arc<str>, Vec<Arc<str>>>::new();
        for stream in self.service().remote_streams(&self.access.namespace) {
            known.entry(stream.cluster).or_default().push(stream.name);
        }
        let calls: Vec<_> = known.keys().map(|cluster| self.names_in(cluster, subject)).collect();
        let responses = join_all(calls).await;
        let (mut found, mut failure) = (BTreeMap::new(), None);
        for ((cluster, mut names), response) in known.into_iter().zip(responses) {
            let cluster = response.is_ok().then_some(cluster);
            match response {
                Ok(visible) => names.retain(|name| visible.contains(&**name)),
                Err(error) if error.code == 403 => continue,
                Err(_) if subject.is_empty() => {
                    names.retain(|name| self.context().allows(Permission::visible(&self.access.namespace, name)));
                }
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            }
            found.extend(names.iter().map(|name| (name.to_string(), cluster.clone())));
        }
        match failure {
            // An empty result would mean that no stream has the subject.
            Some(error) if found.is_empty() => Err(error),
            Some(_) | None => Ok(found),
        }
    }

    /// Describes those of `names` that are in `remote` and available.
    pub(in crate::jetstream) async fn describe_remote(
        &self,
        names: &[String],
        remote: &BTreeMap<String, Option<Arc<str>>>,
    ) -> Vec<Value> {
        let mut calls = BTreeMap::<&str, Vec<(String, String)>>::new();
        for name in names {
            if let Some(Some(cluster)) = remote.get(name) {
                calls
                    .entry(cluster)
                    .or_default()
                    .push((format!("$JS.API.STREAM.INFO.{name}"), String::new()));
            }
        }
        let calls: Vec<_> = calls
            .into_iter()
            .map(|(cluster, calls)| self.call_cluster(cluster, calls))
            .collect();
        let infos = join_all(calls).await.into_iter().flatten().flatten();
        infos.filter(|info| info["config"].is_object()).collect()
    }
}
