//! Opens the connections of a link.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use tokio::net::TcpStream;

use crate::Dial;
use crate::base::io::PeerStream;
use crate::wire::connector::Connector;

/// An address can be that of a load balancer, which sends each connection to another node and may still list dead ones.
const ATTEMPTS_MAX: usize = 5;

/// Returns a connector that dials `address` again if a connection is refused. Without `dial`, it uses plain TCP.
pub(super) fn connector(dial: Option<Arc<dyn Dial>>, address: &str, cluster: &str) -> Connector {
    let (address, cluster) = (address.to_owned(), cluster.to_owned());
    Connector::new(move || {
        let (dial, address, cluster) = (dial.clone(), address.clone(), cluster.clone());
        Box::pin(async move {
            let mut retries = 1..ATTEMPTS_MAX;
            loop {
                let dialled = match &dial {
                    Some(dial) => dial.dial(address.clone(), cluster.clone()).await,
                    None => dial_plain(&address).await,
                };
                match dialled {
                    Err(error) if is_refused(&error) && retries.next().is_some() => {}
                    result => return result,
                }
            }
        })
    })
}

async fn dial_plain(address: &str) -> io::Result<Box<dyn PeerStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// A balancer that has already accepted the connection closes it during the TLS handshake.
fn is_refused(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof
    )
}
