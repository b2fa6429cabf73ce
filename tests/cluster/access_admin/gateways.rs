//! Access control for requests that are forwarded between clusters, and for mirrors.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use mainstem::client::ApiKey;
use mainstem::wire::internal::gateway_client::GatewayClient;
use mainstem::wire::internal::gateway_server::{Gateway, GatewayServer};
use mainstem::wire::v1::server_service_server::{ServerService, ServerServiceServer};
use mainstem::wire::{internal as pb, v1};
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::{Caller, reason};
use crate::harness::{Failure, TIMEOUT, until};
use crate::regions::forwarding::{Region, link};
use crate::regions::mirrors::ALL;

const TO_US: [(&str, &str); 1] = [("mainstem-cluster", "us")];
const PASSED_ON: &str = "mainstem-passed-on";

/// Two linked clusters, each with an administrator. `us` has the stream `orders`.
struct Linked {
    eu: Region,
    us: Region,
    eu_admin: Caller,
    us_admin: Caller,
}

impl Linked {
    async fn start(rights: &str) -> Self {
        let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
        link(&eu, &us, rights).await;
        let [eu_admin, us_admin] =
            [&eu, &us].map(|region| Caller::anonymous(&region.node).create_user("anna --role admin"));
        us_admin.run("stream create orders");
        Self {
            eu,
            us,
            eu_admin,
            us_admin,
        }
    }
}

fn set_mode(admin: &Caller, mode: &str) {
    admin.run(&format!("access {mode} --yes"));
}

async fn publish(caller: &Caller) -> Result<(), Failure> {
    caller.publish("orders", ["orders"]).await
}

/// Opens a read session at the tail of `orders`, and waits for its first frame.
pub(super) async fn follow(caller: &Caller) -> Streaming<v1::ReadSessionResponse> {
    let open = v1::read_session_request::Frame::Open(v1::ReadOpen {
        stream: "orders".into(),
        consistency: v1::Consistency::Local.into(),
        ..v1::ReadOpen::default()
    });
    let frames = tokio_stream::once(v1::ReadSessionRequest { frame: Some(open) }).chain(tokio_stream::pending());
    let session = caller.api().await.reader().read_session(caller.request(frames)).await;
    let mut session = session.unwrap().into_inner();
    session.message().await.unwrap().unwrap();
    session
}

/// Returns the reason of the error that ends a session.
pub(super) async fn end_of(mut session: Streaming<v1::ReadSessionResponse>) -> String {
    let end = async {
        while session.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    reason(tokio::time::timeout(TIMEOUT, end).await.expect("the session ends"))
}

#[tokio::test(flavor = "multi_thread")]
async fn stricter_mode_of_the_two_clusters_applies() {
    let linked = Linked::start("read,publish").await;
    let (eu_admin, us_admin) = (&linked.eu_admin, &linked.us_admin);
    let anonymous = Caller::anonymous(&linked.eu.node).with_metadata(&TO_US);
    let billing = eu_admin.create_user("billing").with_metadata(&TO_US);
    // Grants in the caller's cluster, and those of a namesake in the other cluster, do not count.
    let shop = eu_admin.create_user("shop --publish orders").with_metadata(&TO_US);
    us_admin.run("user create shop --publish orders");
    us_admin.run("user create eu/billing --publish orders --manage orders");
    assert_eq!(billing.who_am_i().await.unwrap(), "eu/billing");
    let stranger = anonymous.with_key(ApiKey::generate().expose());

    for at_home in ["open", "watch", "close"] {
        set_mode(eu_admin, at_home);
        for remote in ["open", "watch", "close"] {
            set_mode(us_admin, remote);
            let mut outcomes = Vec::new();
            for caller in [&billing, &shop, &anonymous, &stranger] {
                outcomes.push(reason(publish(caller).await));
            }
            let expected = if [at_home, remote].contains(&"close") {
                ["OK", "PERMISSION_DENIED", "AUTHENTICATION_REQUIRED", "BAD_CREDENTIAL"]
            } else {
                ["OK", "OK", "OK", "BAD_CREDENTIAL"]
            };
            assert_eq!(outcomes, expected, "eu: {at_home}, us: {remote}");
        }
    }

    // The link's rights are an upper bound.
    let refused = billing.try_run("stream purge orders --yes --cluster us").unwrap_err();
    assert!(
        refused.contains("does not allow \"eu\" to admin: connect to"),
        "{refused}"
    );
    // The denial and the report have the command, and the denial says where to run it.
    let denial = publish(&shop).await.unwrap_err().message;
    assert!(
        denial.contains("cluster \"us\"") && denial.contains("mainstem user create eu/shop"),
        "{denial}"
    );
    let report = us_admin.report().await;
    us_admin.paste(&report.denials.iter().find(|row| row.user == "eu/shop").unwrap().command);
    publish(&shop).await.unwrap();
    // Anonymous requests need a user in both clusters.
    us_admin.run("user create eu/anonymous --publish orders");
    assert_eq!(reason(publish(&anonymous).await), "AUTHENTICATION_REQUIRED");
    eu_admin.run("user create anonymous");
    publish(&anonymous).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_sessions_end_when_either_cluster_revokes_access() {
    let linked = Linked::start("read").await;
    let (eu_admin, us_admin) = (&linked.eu_admin, &linked.us_admin);
    let [billing, shop, ungranted] =
        ["billing", "shop", "ungranted"].map(|name| eu_admin.create_user(name).with_metadata(&TO_US));
    us_admin.run("user create eu/billing --read orders");
    us_admin.run("user create eu/shop --read orders");

    let anonymous = follow(&Caller::anonymous(&linked.eu.node).with_metadata(&TO_US)).await;
    let opened_while_open = follow(&ungranted).await;
    set_mode(eu_admin, "close");
    assert_eq!(end_of(anonymous).await, "AUTHENTICATION_REQUIRED");
    assert_eq!(end_of(opened_while_open).await, "CLUSTER_UNREACHABLE");

    let (of_billing, of_shop) = (follow(&billing).await, follow(&shop).await);
    eu_admin.run(&format!("key revoke {}", billing.key_id()));
    assert_eq!(end_of(of_billing).await, "BAD_CREDENTIAL");
    us_admin.run("revoke eu/shop read orders");
    assert_eq!(end_of(of_shop).await, "PERMISSION_DENIED");
}

/// Closing the cluster both revokes these sessions and changes their mode. The node notifies a session of the two events
/// in a random order, so the test needs many sessions.
#[tokio::test(flavor = "multi_thread")]
async fn lost_access_takes_precedence_over_a_mode_change() {
    let linked = Linked::start("read").await;
    let anonymous = Caller::anonymous(&linked.eu.node).with_metadata(&TO_US);
    for _ in 0..10 {
        let sessions = join_all((0..50).map(|_| follow(&anonymous))).await;
        set_mode(&linked.eu_admin, "close");
        for session in sessions {
            assert_eq!(end_of(session).await, "AUTHENTICATION_REQUIRED");
        }
        set_mode(&linked.eu_admin, "open");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_claim_the_authority_of_a_link() {
    let linked = Linked::start(ALL).await;
    let (eu_admin, us_admin) = (&linked.eu_admin, &linked.us_admin);
    us_admin.run("user create eu/billing --publish orders");
    set_mode(us_admin, "close");
    let (in_eu, in_us) = (Caller::anonymous(&linked.eu.node), Caller::anonymous(&linked.us.node));
    for claim in ["link", "user billing open"] {
        let claim = [(PASSED_ON, "eu"), (PASSED_ON, claim)];
        for (caller, user) in [(&in_eu, "eu/anonymous"), (&in_us, "anonymous")] {
            let caller = caller.with_metadata(&TO_US).with_metadata(&claim);
            assert_eq!(caller.who_am_i().await.unwrap(), user);
            assert_eq!(reason(publish(&caller).await), "AUTHENTICATION_REQUIRED");
        }
    }
    let request = eu_admin.with_metadata(&TO_US).request(pb::ListNamesRequest::default());
    let internal = GatewayClient::new(eu_admin.channel().await).list_names(request).await;
    assert_eq!(internal.unwrap_err().code(), tonic::Code::Unimplemented);

    // A key gives a caller on the gateway listener no identity.
    let unnamed = Caller {
        address: linked.us.gateway.clone(),
        ..us_admin.with_metadata(&[(PASSED_ON, "eu")])
    };
    assert_eq!(reason(unnamed.who_am_i().await), "REMOTE_DENIED");
    let as_user = unnamed.with_metadata(&[(PASSED_ON, "user billing open")]);
    assert_eq!(as_user.who_am_i().await.unwrap(), "eu/billing");
    let mut gateway = GatewayClient::new(unnamed.channel().await);
    let request = unnamed
        .with_metadata(&[(PASSED_ON, "link")])
        .request(pb::ListNamesRequest {
            known: Some(pb::KnownListing::default()),
        });
    let listed = format!("{:?}", gateway.list_names(request).await.unwrap().into_inner());
    assert!(listed.contains("orders") && !listed.contains("audit"), "{listed}");
    let listed = gateway
        .list_names(as_user.request(pb::ListNamesRequest::default()))
        .await;
    assert_eq!(reason(listed), "REMOTE_DENIED");
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_use_the_link_and_redirected_clients_need_a_remote_grant() {
    let linked = Linked::start("read,publish,mirror,take-over").await;
    let (eu_admin, us_admin) = (&linked.eu_admin, &linked.us_admin);
    set_mode(eu_admin, "close");
    set_mode(us_admin, "close");
    let billing = eu_admin.create_user("billing --publish orders --read orders");
    let shop = us_admin.create_user("shop --publish orders");
    eu_admin.run("mirror create orders --from us");
    shop.run("pub orders first");
    until("the mirror has the message", async || {
        billing.run("sub orders --raw") == "first\n"
    })
    .await;
    eu_admin
        .try_run("mirror create audit --namespace mainstem.system --from us")
        .unwrap_err();

    let refused = billing.try_run("pub orders redirected").unwrap_err();
    assert!(
        refused.contains("cluster \"us\"") && refused.contains("user create eu/billing"),
        "{refused}"
    );
    us_admin.run("user create eu/billing --publish orders");
    billing.run("pub orders redirected");

    eu_admin.run("mirror promote orders");
    billing.run("pub orders local");
    let refused = shop.try_run("pub orders last").unwrap_err();
    assert!(
        refused.contains("cluster \"eu\"") && refused.contains("user create us/shop"),
        "{refused}"
    );
    eu_admin.run("user create us/shop --publish orders");
    shop.run("pub orders last");
    assert_eq!(billing.run("sub orders --raw"), "first\nredirected\nlocal\nlast\n");
}

/// A cluster that reports a cluster version, and records the metadata of the requests that are forwarded to it.
#[derive(Clone, Default)]
struct FakeCluster {
    version: Arc<Mutex<u32>>,
    received: Arc<Mutex<Vec<MetadataMap>>>,
}

#[tonic::async_trait]
impl ServerService for FakeCluster {
    async fn get_server_info(
        &self,
        request: Request<v1::GetServerInfoRequest>,
    ) -> Result<Response<v1::GetServerInfoResponse>, Status> {
        self.received.lock().push(request.metadata().clone());
        Ok(Response::new(v1::GetServerInfoResponse::default()))
    }
}

impl Gateway for FakeCluster {
    async fn hello(&self, _: Request<pb::GatewayHello>) -> Result<Response<pb::GatewayWelcome>, Status> {
        Ok(Response::new(pb::GatewayWelcome {
            cluster_id: "1".repeat(32),
            cluster_name: "us".into(),
            version: 1,
            oldest_version: 1,
            feature_level: *self.version.lock(),
            ..pb::GatewayWelcome::default()
        }))
    }

    async fn share_users(&self, _: Request<pb::ShareUsersRequest>) -> Result<Response<pb::ShareUsersResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    type FollowStream = BoxStream<'static, Result<pb::FollowFrame, Status>>;

    async fn follow(&self, _: Request<pb::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        Err(Status::not_found("no streams"))
    }

    async fn declare(&self, _: Request<pb::DeclareRequest>) -> Result<Response<pb::DeclareResponse>, Status> {
        Err(Status::unimplemented("unknown method"))
    }

    async fn compare_copies(
        &self,
        _: Request<pb::CompareCopiesRequest>,
    ) -> Result<Response<pb::CompareCopiesResponse>, Status> {
        Ok(Response::new(pb::CompareCopiesResponse::default()))
    }

    async fn hand_over(&self, _: Request<pb::HandOverRequest>) -> Result<Response<pb::HandOverResponse>, Status> {
        Err(Status::not_found("no streams"))
    }

    async fn list_names(&self, _: Request<pb::ListNamesRequest>) -> Result<Response<pb::ListNamesResponse>, Status> {
        Ok(Response::new(pb::ListNamesResponse::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn link_waits_for_the_upgrade_of_an_old_cluster_and_forwards_no_key() {
    let (us, listener) = (
        FakeCluster::default(),
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
    );
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder()
        .add_service(GatewayServer::new(us.clone()))
        .add_service(ServerServiceServer::new(us.clone()));
    tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)));
    *us.version.lock() = 5;
    let eu = Region::start("eu", &[]).await;
    eu.says(&format!("gateway add us --url {address}"));
    until("the link is refused", async || {
        eu.link("us").1.contains("is below cluster version 6")
    })
    .await;
    *us.version.lock() = 6;
    until("the link is up", async || eu.link("us").0 == "up").await;
    let admin = Caller::anonymous(&eu.node).create_user("anna --role admin");
    let billing = admin.create_user("billing");
    let call = async |caller: &Caller| {
        let request = caller.with_metadata(&TO_US).request(v1::GetServerInfoRequest {});
        caller.api().await.server().get_server_info(request).await
    };

    call(&billing).await.unwrap();
    set_mode(&admin, "close");
    call(&admin).await.unwrap();
    let received = us.received.lock();
    assert_eq!(received.len(), 2);
    for metadata in received.iter() {
        assert_eq!(metadata.get(PASSED_ON).unwrap(), "eu");
        assert!(!metadata.contains_key("authorization"), "the key stays in its cluster");
    }
}
