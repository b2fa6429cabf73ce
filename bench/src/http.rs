//! A minimal HTTP/1.1 client for a node's client port.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::http::request::Builder;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::node::Node;

/// A persistent connection. Each request fails unless its status is 200.
pub struct Connection {
    address: String,
    sender: SendRequest<Full<Bytes>>,
}

impl Connection {
    pub async fn open(node: &Node) -> Result<Self> {
        let address = node.client_address().context("the node is not ready")?.to_owned();
        let socket = TcpStream::connect(&address).await?;
        socket.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        Ok(Self { address, sender })
    }

    /// Sends a request and returns the response body without reading it.
    pub async fn send(&mut self, request: Builder, body: Bytes) -> Result<Incoming> {
        let request = request.header(header::HOST, &self.address).body(Full::new(body))?;
        let uri = request.uri().clone();
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        if head.status != StatusCode::OK {
            bail!("{uri}: {}: {}", head.status, text(body).await?);
        }
        Ok(body)
    }

    pub async fn get(&mut self, path: &str) -> Result<String> {
        text(self.send(Request::get(path), Bytes::new()).await?).await
    }

    pub async fn post(&mut self, path: &str, content_type: &str, body: Bytes) -> Result<String> {
        let request = Request::post(path).header(header::CONTENT_TYPE, content_type);
        text(self.send(request, body).await?).await
    }
}

async fn text(body: Incoming) -> Result<String> {
    Ok(String::from_utf8(body.collect().await?.to_bytes().into())?)
}
