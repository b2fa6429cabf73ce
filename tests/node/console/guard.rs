//! The checks of `Host` and `Origin`, and the separation of gRPC from web requests.

use std::sync::Arc;

use bytes::Bytes;
use mainstem::frontend::console::{Audience, ROUTES, Verb};
use mainstem::wire::v1;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Web, message};
use crate::harness::access::user;
use crate::harness::{Api, Node, Options};

const PUBLISH: &str = "/mainstem.v1.PublishService/Publish";

/// Sends a valid gRPC publish over HTTP/2 with the given headers, and returns the response's head.
async fn publish_over_http2(
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    origin: &str,
    headers: &[(&str, &str)],
) -> http::response::Parts {
    let request = v1::PublishRequest {
        messages: vec![message("orders", "x")],
        ..Default::default()
    };
    let mut frame = vec![0];
    frame.extend((request.encoded_len() as u32).to_be_bytes());
    frame.extend(request.encode_to_vec());

    let (client, connection) = h2::client::handshake(connection).await.unwrap();
    let connection = tokio::spawn(connection);
    let mut request = http::Request::post(format!("{origin}{PUBLISH}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut client = client.ready().await.unwrap();
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    // The server may have responded already.
    let _ = body.send_data(Bytes::from(frame), true);
    let head = response.await.unwrap().into_parts().0;
    connection.abort();
    head
}

#[tokio::test(flavor = "multi_thread")]
async fn other_sites_cannot_use_the_console_or_grpc() {
    let options = Options::plain()
        .flag("--console-hosts", "console.invalid")
        .flag("--advertise-client", "node.invalid:7411");
    let node = Node::start(options).await;
    let (api, web) = (node.api().await, Web::of(&node));
    api.create_simple("orders", 1).await;
    let form = [("subject", "orders")];

    let rebound = web.with("host", "other.invalid").with("origin", "http://other.invalid");
    let foreign = [
        rebound.with("origin", ""),
        rebound.clone(),
        web.with("origin", "http://other.invalid"),
        web.with("origin", "http://127.0.0.1:1"),
        web.with("origin", "null"),
        web.with("origin", "").with("sec-fetch-site", "cross-site"),
    ];
    for route in ROUTES {
        let path = route
            .path
            .replace("{namespace}", "default")
            .replace("{stream}", "orders");
        let path = path.replace(['{', '}'], "");
        let method = if route.verb == Verb::Get { "GET" } else { "POST" };
        for web in &foreign {
            assert_eq!(
                web.send(method, &path, &form).await.status,
                403,
                "{path} {:?}",
                web.headers
            );
        }
        if route.verb == Verb::Post {
            assert_eq!(web.with("origin", "").post(&path, &form).await.status, 403, "{path}");
        }
    }
    assert!(rebound.get("/").await.body.contains("console.hosts"));
    let without_origin = web.with("origin", "");
    for (host, status) in [
        ("localhost:1", 200),
        ("[::1]:1", 200),
        ("NODE.invalid", 200),
        ("console.invalid:8080", 200),
        ("localhost.other.invalid", 403),
        ("192.0.2.1", 403),
        ("other.invalid@localhost", 400),
        ("", 400),
    ] {
        assert_eq!(
            without_origin.with("host", host).get("/").await.status,
            status,
            "{host}"
        );
    }
    let link = without_origin
        .with("sec-fetch-site", "cross-site")
        .with("sec-fetch-mode", "navigate");
    let page = link.get("/").await;
    assert_eq!(page.status, 200);
    assert!(page.header("content-security-policy").starts_with("default-src 'none'"));
    let too_large = web.post("/login", &[("key", &"k".repeat(5_000))]).await;
    assert_eq!(too_large.status, 413);
    assert_eq!(node.metric("mainstem_console_requests_total{code=\"413\"}").await, 1.0);

    // A key is accepted through a proxy only if the browser uses TLS.
    let key = api.create_user(user("anna", &[])).await;
    let login = [("key", key.expose())];
    let proxied = web.with("host", "console.invalid");
    let plain = proxied
        .with("origin", "http://console.invalid")
        .post("/login", &login)
        .await;
    assert_eq!((plain.status, plain.header("set-cookie")), (403, ""));
    let encrypted = proxied
        .with("origin", "https://console.invalid")
        .post("/login", &login)
        .await;
    assert!(encrypted.header("set-cookie").contains("Secure"), "{encrypted:?}");
    // A scraper with a key may use any host name.
    let scraper = rebound
        .with("origin", "")
        .with("authorization", &format!("Bearer {}", key.expose()));
    assert_eq!(
        (scraper.get("/metrics").await.status, scraper.get("/").await.status),
        (200, 403)
    );

    let grpc = ("content-type", "application/grpc");
    let http1 = web.with(grpc.0, grpc.1).post(PUBLISH, &[]).await;
    assert!(http1.status == 415 && http1.body.contains("HTTP/2"), "{http1:?}");
    assert_eq!(web.post(PUBLISH, &[]).await.status, 415);
    let origin = format!("http://{}", node.client_addr());
    let over_http2 = async |headers: &[(&str, &str)]| {
        let connection = TcpStream::connect(node.client_addr()).await.unwrap();
        publish_over_http2(connection, &origin, headers).await.status.as_u16()
    };
    assert_eq!(over_http2(&[("origin", &origin)]).await, 415);
    assert_eq!(over_http2(&[("sec-fetch-site", "cross-site")]).await, 403);
    // Another site can send only a few content types without a preflight.
    let disguised = ("content-type", "text/plain; application/grpc");
    assert_eq!(over_http2(&[disguised, ("origin", "http://other.invalid")]).await, 403);
    let preflight = web.with("origin", "http://other.invalid");
    let preflight = preflight.send("OPTIONS", PUBLISH, &[]).await;
    assert!(preflight.status == 403 && !preflight.head.contains("access-control"));
    assert_eq!(
        over_http2(&[("content-type", "text/plain"), ("origin", "null")]).await,
        403
    );
    assert!(api.read_all("orders").await.unwrap().is_empty());
    // A gRPC-Web proxy forwards the browser's headers.
    let forwarded = [
        grpc,
        ("origin", "https://app.invalid"),
        ("sec-fetch-site", "cross-site"),
    ];
    assert_eq!(over_http2(&forwarded).await, 200);
    assert_eq!(api.read_all("orders").await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_listener_serves_both_protocols_with_secure_cookies() {
    let dir = tempfile::tempdir().unwrap();
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (cert, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    std::fs::write(&cert, certified.cert.pem()).unwrap();
    std::fs::write(&key, certified.signing_key.serialize_pem()).unwrap();
    let options = Options::plain()
        .flag("--tls-cert", cert.to_str().unwrap())
        .flag("--tls-key", key.to_str().unwrap());
    let node = Node::start(options).await;
    let origin = format!("https://{}", node.client_addr());

    let tls = tonic::transport::ClientTlsConfig::new()
        .ca_certificate(tonic::transport::Certificate::from_pem(certified.cert.pem()))
        .domain_name("localhost");
    let endpoint = tonic::transport::Endpoint::from_shared(origin.clone()).unwrap();
    let api = Api::from(endpoint.tls_config(tls).unwrap().connect().await.unwrap());
    api.create_simple("orders", 1).await;
    let key = api.create_user(user("anna", &[])).await;

    let connect = async |protocols: &[&str]| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certified.cert.der().clone()).unwrap();
        let mut config = mainstem_tls::client()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let connection = TcpStream::connect(node.client_addr()).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        connector
            .connect("localhost".try_into().unwrap(), connection)
            .await
            .unwrap()
    };
    let browser = connect(&["http/1.1", "h2"]).await;
    assert_eq!(browser.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let response = publish_over_http2(browser, &origin, &[("origin", &origin)]).await;
    assert_eq!(response.status, 415);
    assert!(api.read_all("orders").await.unwrap().is_empty());

    let (web, login) = (Web::of(&node), [("key", key.expose())]);
    let from_plain_page = web
        .send_on(connect(&["http/1.1"]).await, "POST", "/login", &login)
        .await;
    assert_eq!(from_plain_page.status, 403);
    let web = web.with("origin", &origin);
    let reply = web
        .send_on(connect(&["http/1.1"]).await, "POST", "/login", &login)
        .await;
    let cookie = reply.header("set-cookie");
    assert!(
        cookie.starts_with("__Host-mainstem-") && cookie.contains("Secure"),
        "{reply:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_console_serves_only_metrics() {
    let mut options = Options::plain();
    options.env.push(("MAINSTEM_CONSOLE".into(), "false".into()));
    let node = Node::start(options).await;
    for route in ROUTES.iter().filter(|route| !route.path.contains('{')) {
        let expected = if route.audience == Audience::Scraper { 200 } else { 404 };
        assert_eq!(Web::of(&node).get(route.path).await.status, expected, "{}", route.path);
    }
}
