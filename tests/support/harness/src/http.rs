//! A client of the HTTP API. Each request uses a new connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{HeaderMap, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Http {
    address: String,
    headers: Vec<(String, String)>,
    is_http2: bool,
    roots: Option<RootCertStore>,
}

impl Http {
    /// `address` is `HOST:PORT`. A scheme is ignored.
    pub fn new(address: impl ToString) -> Self {
        Self {
            address: address.to_string().rsplit("://").next().unwrap().to_owned(),
            headers: Vec::new(),
            is_http2: false,
            roots: None,
        }
    }

    pub fn key(&self, key: &str) -> Self {
        self.header("authorization", format!("Bearer {key}"))
    }

    pub fn header(&self, name: &str, value: impl ToString) -> Self {
        let mut client = self.clone();
        client.headers.push((name.to_ascii_lowercase(), value.to_string()));
        client
    }

    pub fn http2(&self) -> Self {
        Self {
            is_http2: true,
            ..self.clone()
        }
    }

    pub fn tls(&self, ca_pem: &[u8]) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca_pem).map(Result::unwrap));
        Self {
            roots: Some(roots),
            ..self.clone()
        }
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, "").await.unwrap()
    }

    pub async fn post(&self, path: &str, body: impl AsRef<[u8]>) -> Reply {
        self.send("POST", path, body).await.unwrap()
    }

    /// Calls a unary method such as `StreamService/GetStream`.
    pub async fn call(&self, method: &str, request: &Value) -> Reply {
        self.try_call(method, request).await.unwrap()
    }

    pub async fn try_call(&self, method: &str, request: &Value) -> io::Result<Reply> {
        let client = self.header("content-type", "application/json");
        client
            .send("POST", &format!("/mainstem.v1.{method}"), request.to_string())
            .await
    }

    pub async fn send(&self, method: &str, path: &str, body: impl AsRef<[u8]>) -> io::Result<Reply> {
        let Streaming { status, headers, body } = self.open(method, path, body).await?;
        let body = timeout(TIMEOUT, body.collect())
            .await?
            .map_err(io::Error::other)?
            .to_bytes();
        Ok(Reply { status, headers, body })
    }

    /// Sends a request and returns as soon as the response's headers arrive.
    pub async fn open(&self, method: &str, path: &str, body: impl AsRef<[u8]>) -> io::Result<Streaming> {
        let host = self.headers.iter().find(|(name, _)| name == "host");
        let host = host.map_or(&self.address, |(_, host)| host);
        let scheme = if self.roots.is_some() { "https" } else { "http" };
        let mut request = if self.is_http2 {
            Request::builder().uri(format!("{scheme}://{host}{path}"))
        } else {
            Request::builder().uri(path).header("host", host)
        };
        for (name, value) in self.headers.iter().filter(|(name, _)| name != "host") {
            request = request.header(name, value);
        }
        let request = request.method(method).body(Full::from(body.as_ref().to_vec())).unwrap();
        timeout(TIMEOUT, Box::pin(self.connect(request))).await?
    }

    async fn connect(&self, request: Request<Full<Bytes>>) -> io::Result<Streaming> {
        let socket = TcpStream::connect(&self.address).await?;
        socket.set_nodelay(true)?;
        let Some(roots) = self.roots.clone() else {
            return self.exchange(socket, request).await.map_err(io::Error::other);
        };
        let mut config = mainstem_tls::client()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![if self.is_http2 { "h2" } else { "http/1.1" }.into()];
        let name = ServerName::try_from(self.address.rsplit_once(':').unwrap().0.to_owned()).unwrap();
        let socket = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
        self.exchange(socket, request).await.map_err(io::Error::other)
    }

    async fn exchange(
        &self,
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Streaming> {
        let response = if self.is_http2 {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?
        } else {
            let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?
        };
        let (head, body) = response.into_parts();
        Ok(Streaming {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }
}

/// A response whose body has not been read yet.
#[derive(Debug)]
pub struct Streaming {
    pub status: u16,
    pub headers: HeaderMap,
    body: Incoming,
}

impl Streaming {
    /// Returns the next part of the body, or `None` at its end.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let frame = timeout(TIMEOUT, self.body.frame())
            .await?
            .transpose()
            .map_err(io::Error::other)?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Reply {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts that the status is 200, and returns the JSON body.
    #[track_caller]
    pub fn ok(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.text());
        self.json()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// Returns the error's reason, or an empty string if the response is not an error.
    pub fn reason(&self) -> String {
        let json: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        json["reason"].as_str().unwrap_or_default().to_owned()
    }
}
