//! A connection to one broker, with one request at a time.

use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiVersionsRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Error, Login, check};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A TLS alert, read as a size, is above this limit.
const RESPONSE_BYTES_MAX: usize = 128 << 20;

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// Splits `HOST:PORT`.
pub fn split_address(address: &str) -> Result<(&str, u16), Error> {
    let parts = address.rsplit_once(':').filter(|(host, _)| !host.contains(['/', '@']));
    let parts = parts.and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    // The text is not repeated, because it may contain a password.
    parts.ok_or_else(|| Error::InvalidOption("the address of a broker must have the form HOST:PORT".to_owned()))
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = tokio::time::timeout(limit, work).await;
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn connect_error(address: &str, error: &io::Error) -> Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(cause)) => Error::Certificate(address.to_owned(), cause.clone()),
        _ => Error::Unavailable(format!("{address}: {error}")),
    }
}

pub struct Connection {
    address: String,
    transport: Box<dyn Transport>,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
}

impl Connection {
    pub async fn open(address: &str, tls: Option<&TlsConnector>, login: Option<&Login>) -> Result<Self, Error> {
        let (host, port) = split_address(address)?;
        let transport = within(CONNECT_TIMEOUT, async {
            let socket = TcpStream::connect((host, port)).await?;
            socket.set_nodelay(true)?;
            let Some(tls) = tls else {
                return Ok(Box::new(socket) as Box<dyn Transport>);
            };
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            Ok(Box::new(tls.connect(name, socket).await?))
        });
        let mut connection = Self {
            address: address.to_owned(),
            transport: transport.await.map_err(|error| connect_error(address, &error))?,
            versions: Vec::new(),
            correlation_id: 0,
        };
        let supported = connection.send(&ApiVersionsRequest::default(), 0).await?;
        check(supported.error_code, "ApiVersions")?;
        connection.versions = supported.api_keys;
        if let Some(login) = login {
            connection.log_in(login).await?;
        }
        Ok(connection)
    }

    async fn log_in(&mut self, login: &Login) -> Result<(), Error> {
        let name = login.mechanism.name();
        let request = SaslHandshakeRequest::default().with_mechanism(name.into());
        let offer = self.send(&request, 1).await?;
        if offer.error_code != 0 {
            let offered = Vec::from_iter(offer.mechanisms.iter().map(StrBytes::as_str));
            return Err(Error::Source(format!(
                "{} does not offer {name}, but {offered:?}",
                self.address
            )));
        }
        let exchange = async |message: String| {
            let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
            let reply = self.send(&request, 0).await?;
            check(reply.error_code, &format!("the login of {:?}", login.user))?;
            Ok(String::from_utf8_lossy(&reply.auth_bytes).into_owned())
        };
        login.run(exchange).await
    }

    /// Returns the highest of `versions` that the broker supports.
    pub fn version<R: Request>(&self, versions: RangeInclusive<i16>) -> Result<i16, Error> {
        let api = self.versions.iter().find(|api| api.api_key == R::KEY);
        let highest = api.and_then(|api| {
            versions
                .rev()
                .find(|one| (api.min_version..=api.max_version).contains(one))
        });
        highest.ok_or_else(|| Error::Source(format!("{} has no usable version of API {}", self.address, R::KEY)))
    }

    pub async fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, Error> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some("mainstem-import".into()));
        let mut frame = BytesMut::zeroed(4);
        let encoded = header.encode(&mut frame, R::header_version(version));
        let encoded = encoded.and_then(|()| request.encode(&mut frame, version));
        encoded.map_err(|error| Error::Source(error.to_string()))?;
        let mut reply = match within(REQUEST_TIMEOUT, self.exchange(frame)).await {
            Ok(reply) => reply,
            Err(error) => return Err(Error::Unavailable(format!("{}: {error}", self.address))),
        };
        let invalid = |why: String| Error::Source(format!("{} sent an invalid response: {why}", self.address));
        let header = ResponseHeader::decode(&mut reply, R::Response::header_version(version));
        if header.map_err(|error| invalid(error.to_string()))?.correlation_id != self.correlation_id {
            return Err(invalid("it belongs to another request".to_owned()));
        }
        R::Response::decode(&mut reply, version).map_err(|error| invalid(error.to_string()))
    }

    /// Sends a frame whose first four bytes are reserved for its size.
    async fn exchange(&mut self, mut frame: BytesMut) -> io::Result<Bytes> {
        let size = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&size.to_be_bytes());
        self.transport.write_all(&frame).await?;
        self.transport.flush().await?;
        let size = self.transport.read_u32().await? as usize;
        if size > RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the response is not in Kafka's protocol"));
        }
        let mut reply = BytesMut::with_capacity(size).limit(size);
        while reply.has_remaining_mut() {
            if self.transport.read_buf(&mut reply).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(reply.into_inner().freeze())
    }
}
