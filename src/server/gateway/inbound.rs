//! Authorises and serves calls from other clusters. Each cluster has only the rights that this cluster's operator has
//! granted it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response as HttpResponse;
use futures_util::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request as Call, Response, Status};

use super::body::ResponseBody;
use super::{Gateway, feed, version};
use crate::base::{Principal, reason};
use crate::service::ServiceError;
use crate::wire::internal::gateway_server;
use crate::wire::v1::RemoteRight;
use crate::wire::{CLUSTER_HEADER, PASSED_ON_HEADER, internal as pb, v1};

/// Prefix of the certificate URI that identifies a cluster.
pub const CLUSTER_URI: &str = "mainstem://";
const HELLO_PATH: &str = "/mainstem.internal.v1.Gateway/Hello";

/// Request extension with the name of the authorised calling cluster.
#[derive(Debug, Clone)]
pub(super) struct Caller(pub String);

/// The cluster names in a caller's certificate. `None` if the listener does not require client certificates.
#[derive(Debug, Clone)]
struct CertifiedNames(Option<Vec<String>>);

impl CertifiedNames {
    fn from_principal(principal: Option<&Principal>) -> Self {
        let Some(Principal::Certificate { names, .. }) = principal else {
            return Self(None);
        };
        let clusters = names.iter().filter_map(|name| name.strip_prefix(CLUSTER_URI));
        Self(Some(clusters.map(str::to_owned).collect()))
    }

    /// Checks that the caller is entitled to identify itself as `cluster`.
    fn check(&self, cluster: &str) -> Result<(), String> {
        match &self.0 {
            Some(names) if !names.iter().any(|name| name == cluster) => Err(format!(
                "the caller claims to be cluster {cluster:?}, but its certificate names {}: the certificate needs \
                 the URI {CLUSTER_URI}{cluster}",
                match names.as_slice() {
                    [] => "no cluster".to_owned(),
                    names => names.join(", "),
                }
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns the right that a gRPC method requires.
fn required_right(path: &str) -> RemoteRight {
    let mut parts = path.trim_start_matches('/').split('/');
    let (service, method) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    match (service.rsplit('.').next().unwrap_or_default(), method) {
        ("PublishService", _) => RemoteRight::Publish,
        ("Gateway", "ListNames") => RemoteRight::Read,
        ("Gateway", "Follow" | "CompareCopies") => RemoteRight::Mirror,
        ("Gateway", "HandOver") => RemoteRight::TakeOver,
        ("ConsumerService", "Consume" | "ConsumeSession" | "GetConsumer" | "ListConsumers") => RemoteRight::Read,
        ("ReadService", _) | ("StreamService", "GetStream" | "ListStreams") | ("ServerService", _) => RemoteRight::Read,
        _ => RemoteRight::Admin,
    }
}

fn name_of(right: RemoteRight) -> &'static str {
    match right {
        RemoteRight::Read => "read",
        RemoteRight::Publish => "publish",
        RemoteRight::Admin | RemoteRight::Unspecified => "admin",
        RemoteRight::Mirror => "mirror",
        RemoteRight::TakeOver => "take over",
    }
}

/// Middleware that rejects calls for which the calling cluster does not have the right.
pub async fn admit(State(gateway): State<Arc<Gateway>>, mut request: Request, next: Next) -> HttpResponse {
    let named = CertifiedNames::from_principal(request.extensions().get::<Principal>());
    if request.uri().path() == HELLO_PATH {
        request.extensions_mut().insert(named);
        return next.run(request).await;
    }
    let caller = request.headers().get(PASSED_ON_HEADER);
    let caller = caller.map(|caller| String::from_utf8_lossy(caller.as_bytes()).into_owned());
    let refusal = {
        let (gateway, caller) = (gateway.clone(), caller.clone());
        // A paused link is temporary, so report it as unreachable, which clients retry.
        move |why: String| {
            let is_paused = |remote: &v1::Remote| remote.paused && Some(&remote.name) == caller.as_ref();
            match gateway.cluster().remotes.iter().any(is_paused) {
                true => ServiceError::new(reason::CLUSTER_UNREACHABLE, why),
                false => ServiceError::new(reason::REMOTE_DENIED, why),
            }
        }
    };
    let admitted = match caller {
        None => Err("this port is for other clusters; clients must use the `--listen` address".to_owned()),
        Some(caller) => named
            .check(&caller)
            .and_then(|()| gateway.admit(&caller, required_right(request.uri().path()))),
    };
    let guest = match admitted {
        Ok(guest) => guest,
        Err(why) => return refusal(why).into_status().into_http(),
    };
    let uses_messages = matches!(needed(request.uri().path()), RemoteRight::Publish | RemoteRight::Read);
    if uses_messages && !gateway.has_asked.load(Ordering::Acquire) {
        let why = "this node has just started and is checking whether its streams have failed over";
        return ServiceError::new(reason::NOT_READY, why).into_status().into_http();
    }
    if let Some(caller) = request.headers().get(PASSED_ON_HEADER) {
        let caller = Caller(String::from_utf8_lossy(caller.as_bytes()).into_owned());
        request.extensions_mut().insert(caller);
    }
    // Remove the routing header, so that a request is never forwarded twice.
    request.headers_mut().remove(CLUSTER_HEADER);
    let end = async move {
        guest.cancelled().await;
        refusal("the other cluster has paused or removed the link, or has revoked a right".to_owned())
    };
    next.run(request).await.map(|body| ResponseBody::until(end, (), body))
}

impl Gateway {
    /// Checks that `caller` has been granted `right`. Returns a token that is cancelled when its calls must end.
    fn authorize(&self, caller: &str, right: RemoteRight) -> Result<CancellationToken, String> {
        // Lock before reading the rights, so that a revocation after the check still cancels the token.
        let mut guests = self.inbound_calls.lock();
        let own = self.cluster();
        let rights = &self.linked(&own, caller)?.rights;
        // The mirror right implies the read right.
        let is_implied = right == RemoteRight::Read && rights.contains(&RemoteRight::Mirror.into());
        match rights.contains(&right.into()) || is_implied {
            true => Ok(guests.entry(caller.to_owned()).or_default().clone()),
            false => {
                // `--allow` replaces all rights, so the suggested command must include the existing ones.
                let all = rights.iter().filter_map(|right| RemoteRight::try_from(*right).ok());
                let all: Vec<String> = all.chain([right]).map(RemoteRight::word).collect();
                Err(format!(
                    "cluster {:?} does not allow {caller:?} to {}: run `mainstem gateway add {caller} --allow {}` in \
                     that cluster",
                    self.cluster_name,
                    name_of(right),
                    all.join(",")
                ))
            }
        }
    }

    /// Returns true if `cluster` has been granted `right`.
    pub(super) fn allows(&self, cluster: &str, right: RemoteRight) -> bool {
        let own = self.cluster();
        self.linked(&own, cluster)
            .is_ok_and(|remote| remote.rights.contains(&right.into()))
    }

    /// Returns the catalog's entry for the calling cluster. Fails if there is none or the link is paused.
    fn linked<'a>(&self, own: &'a pb::ClusterRecord, caller: &str) -> Result<&'a v1::Remote, String> {
        let name = &self.cluster_name;
        let Some(remote) = own.remotes.iter().find(|remote| remote.name == caller) else {
            return Err(format!(
                "cluster {name:?} has no link to {caller:?}: run `mainstem gateway add {caller}` in that cluster"
            ));
        };
        match remote.paused {
            true => Err(format!("cluster {name:?} has paused its link to {caller:?}")),
            false => Ok(remote),
        }
    }

    fn welcome(&self, hello: &pb::GatewayHello, named: &CertifiedNames) -> pb::GatewayWelcome {
        let own = self.cluster();
        let refused = self.check_hello(&own, hello, named).err().unwrap_or_default();
        if !refused.is_empty() {
            self.record_rejected_caller(&hello.cluster_name, &refused);
        } else if hello.begins {
            self.rejected_callers
                .lock()
                .retain(|caller| caller.cluster != hello.cluster_name);
            if let Some(link) = self.links.read().get(&hello.cluster_name) {
                link.try_again();
            }
        }
        let nodes = self.control.view().nodes();
        let present = nodes.iter().filter(|node| node.state() != pb::NodeState::Removed);
        let addresses = present
            .map(|node| node.gateway_address.clone())
            .filter(|a| !a.is_empty());
        pb::GatewayWelcome {
            cluster_id: own.cluster_id,
            cluster_name: self.cluster_name.clone(),
            version: version::NEWEST,
            oldest_version: version::OLDEST,
            node_name: self.node_name.clone(),
            addresses: match refused.is_empty() {
                true => addresses.collect(),
                false => Vec::new(),
            },
            refused,
            cut_off: self.control.is_cut_off(),
        }
    }

    fn check_hello(
        &self,
        own: &pb::ClusterRecord,
        hello: &pb::GatewayHello,
        named: &CertifiedNames,
    ) -> Result<(), String> {
        let (name, caller) = (&self.cluster_name, &hello.cluster_name);
        if own.cluster_id.is_empty() {
            return Err(format!("this node of {name:?} has not loaded its catalog yet"));
        }
        if hello.cluster_id == own.cluster_id {
            return Err("that address belongs to this cluster itself".into());
        }
        version::check((name, caller), (hello.oldest_version, hello.version))?;
        named.check(caller)?;
        let meant = &hello.callee_name;
        if !meant.is_empty() && meant != name {
            return Err(format!(
                "{caller:?} has linked this address as {meant:?}, but its cluster is called {name:?}: link it only \
                 under its own name"
            ));
        }
        if !hello.callee_id.is_empty() && hello.callee_id != own.cluster_id {
            return Err(format!(
                "this is not the {name:?} that {caller:?} originally linked; if it was rebuilt, run `mainstem \
                 gateway add {name} --renew` in {caller:?}"
            ));
        }
        let remote = self.linked(own, caller)?;
        if !remote.cluster_id.is_empty() && remote.cluster_id != hello.cluster_id {
            return Err(format!(
                "{caller:?} is not the cluster that {name:?} originally linked under that name; if it was rebuilt, \
                 run `mainstem gateway add {caller} --renew` in {name:?}"
            ));
        }
        Ok(())
    }
}

/// The internal gRPC service that nodes of other clusters call.
pub struct LinkService(pub Arc<Gateway>);

#[tonic::async_trait]
impl gateway_server::Gateway for LinkService {
    async fn hello(&self, request: Call<pb::GatewayHello>) -> Result<Response<pb::GatewayWelcome>, Status> {
        let named = request.extensions().get::<CertifiedNames>().cloned();
        let named = named.unwrap_or(CertifiedNames(Some(Vec::new())));
        Ok(Response::new(self.0.welcome(request.get_ref(), &named)))
    }

    type FollowStream = BoxStream<'static, Result<pb::FollowFrame, Status>>;

    async fn follow(&self, request: Call<pb::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let frames = feed::follow(&self.0, request.into_inner()).await?;
        Ok(Response::new(frames))
    }

    async fn compare_copies(
        &self,
        request: Call<pb::CompareCopiesRequest>,
    ) -> Result<Response<pb::CompareCopiesResponse>, Status> {
        let caller = caller_of(&request)?;
        Ok(Response::new(
            self.0.compare_copies(&caller, request.into_inner()).await,
        ))
    }

    async fn hand_over(&self, request: Call<pb::HandOverRequest>) -> Result<Response<pb::HandOverResponse>, Status> {
        let caller = caller_of(&request)?;
        Ok(Response::new(self.0.hand_over(&caller, request.into_inner()).await?))
    }

    async fn list_names(&self, request: Call<pb::ListNamesRequest>) -> Result<Response<pb::ListNamesResponse>, Status> {
        Ok(Response::new(self.0.own_names(request.get_ref())))
    }
}

fn caller_of<T>(request: &Call<T>) -> Result<String, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    let nobody = || {
        ServiceError::new(
            reason::REMOTE_DENIED,
            "the request does not identify the calling cluster",
        )
    };
    Ok(caller.ok_or_else(nobody)?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_requires_its_right() {
        for (path, right) in [
            ("/mainstem.v1.PublishService/Publish", RemoteRight::Publish),
            ("/mainstem.v1.PublishService/PublishSession", RemoteRight::Publish),
            ("/mainstem.v1.ReadService/Fetch", RemoteRight::Read),
            ("/mainstem.v1.StreamService/GetStream", RemoteRight::Read),
            ("/mainstem.v1.StreamService/DeleteStream", RemoteRight::Admin),
            ("/mainstem.v1.ClusterService/RemoveNode", RemoteRight::Admin),
            ("/mainstem.v1.GatewayService/SetRemote", RemoteRight::Admin),
            ("/mainstem.internal.v1.Gateway/Follow", RemoteRight::Mirror),
            ("/mainstem.internal.v1.Gateway/HandOver", RemoteRight::TakeOver),
            ("/mainstem.internal.v1.Gateway/something", RemoteRight::Admin),
            ("/something.else", RemoteRight::Admin),
        ] {
            assert_eq!(needed(path), right, "{path}");
        }
    }

    #[test]
    fn certificate_authorizes_only_the_clusters_it_names() {
        let certificate = |names: &[&str]| Principal::Certificate {
            subject: "x".into(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        };
        let eu = CertifiedNames::from_principal(Some(&certificate(&["eu1.example", "mainstem://eu"])));
        assert!(eu.is("eu").is_ok() && eu.is("us").is_err());
        assert!(Named::of(Some(&certificate(&["eu"]))).is("eu").is_err());
        assert!(
            Named::of(Some(&Principal::Anonymous)).is("eu").is_ok(),
            "no certificate is required"
        );
    }
}
