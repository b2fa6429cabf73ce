//! A TCP listener with a connection limit and an optional idle timeout.

mod pause;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};

use self::pause::{PauseGuard, PauseWatch};
use super::clock::Clock;

/// Minimum interval between log messages about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A listener that limits the number of open connections.
///
/// Excess connections are closed immediately, so that the client does not have to wait for a timeout. If
/// [overflow](Self::overflow) slots are configured, some excess connections are accepted briefly so that the server can
/// return an error.
pub struct BoundedListener {
    listener: TcpListener,
    connections_max: usize,
    /// Name of the setting that controls the limit, for log messages.
    bound: &'static str,
    /// When a rejected connection was last logged.
    logged_at: Mutex<Option<Instant>>,
    slots: Arc<Semaphore>,
    overflow: Option<(Arc<Semaphore>, Duration)>,
    idle_timeout: Option<Duration>,
    pause_watch: Option<PauseWatch>,
    open_gauge: metrics::Gauge,
    rejected_counter: metrics::Counter,
}

impl BoundedListener {
    /// Listens on `address`. Port 0 selects a free port.
    pub async fn bind(address: SocketAddr, connections_max: usize) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let slots = Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)));
        Ok(Self {
            listener,
            connections_max,
            bound: "the limit",
            logged_at: Mutex::new(None),
            slots,
            overflow: None,
            idle_timeout: None,
            pause_watch: None,
            open_gauge: metrics::Gauge::noop(),
            rejected_counter: metrics::Counter::noop(),
        })
    }

    /// Closes connections that have had no traffic in either direction for this long.
    pub fn idle_timeout(mut self, idle_timeout: Duration) -> Self {
        self.idle_timeout = Some(idle_timeout);
        self
    }

    /// After a [process pause](Clock::paused_since), fails the reads of all earlier connections, and discards the
    /// connections that wait to be accepted.
    pub fn closing_after_pause(mut self, clock: &Clock) -> Self {
        self.pause_watch = Some(PauseWatch::new(clock.clone()));
        self
    }

    /// Sets the name of the setting that log messages cite as the limit.
    pub fn bounded_by(mut self, setting: &'static str) -> Self {
        self.bound = setting;
        self
    }

    /// Accepts up to this many connections beyond the limit, each for at most `time`, so that the server can reject
    /// their requests with an explanation.
    pub fn overflow(mut self, slots: usize, time: Duration) -> Self {
        self.overflow = Some((Arc::new(Semaphore::new(slots)), time));
        self
    }

    /// Counts the connections of this listener towards the limit of `other`.
    pub fn sharing_limit(self, other: &Self) -> Self {
        Self {
            connections_max: other.connections_max,
            bound: other.bound,
            slots: other.slots.clone(),
            overflow: other.overflow.clone(),
            ..self
        }
    }

    /// Sets the metrics for open connections and for connections rejected at the limit.
    pub fn metrics(mut self, open: metrics::Gauge, rejected: metrics::Counter) -> Self {
        open.set(0.0);
        self.open_gauge = open;
        self.rejected_counter = rejected;
        self
    }

    /// Returns the local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Waits for a connection that is within the limit. Accept errors are logged and retried, because a shortage of
    /// file descriptors may be temporary. This method is cancel safe.
    pub async fn accept(&self) -> (Connection, SocketAddr) {
        loop {
            let accepted = match &self.pause_watch {
                Some(watch) => watch.accept(&self.listener).await,
                None => self.listener.accept().await,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let (permit, overflow_for) = match Arc::clone(&self.slots).try_acquire_owned() {
                        Ok(permit) => (permit, None),
                        Err(_) => {
                            self.record_rejection(peer);
                            let Some((slots, time)) = &self.overflow else { continue };
                            let Ok(permit) = Arc::clone(slots).try_acquire_owned() else {
                                continue;
                            };
                            (permit, Some(*time))
                        }
                    };
                    if let Err(error) = stream.set_nodelay(true) {
                        tracing::debug!(%error, %peer, "cannot disable Nagle's algorithm");
                    }
                    let idle = overflow_for.or(self.idle_timeout).map(|max| IdleTimer {
                        max,
                        sleep: Box::pin(tokio::time::sleep(max)),
                    });
                    let open_gauge = match overflow_for {
                        Some(_) => metrics::Gauge::noop(),
                        None => self.open_gauge.clone(),
                    };
                    open_gauge.increment(1.0);
                    let held = SlotGuard {
                        _permit: permit,
                        open_gauge,
                    };
                    return (
                        Connection {
                            stream,
                            idle,
                            pause_guard: self.pause_watch.as_ref().map(PauseWatch::guard),
                            exceeded_limit: overflow_for.map(|_| self.connections_max),
                            _slot: held,
                        },
                        peer,
                    );
                }
                Err(error) if is_per_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
}

impl BoundedListener {
    fn record_rejection(&self, peer: SocketAddr) {
        self.rejected_counter.increment(1);
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            let (open, bound) = (self.connections_max, self.bound);
            tracing::warn!(%peer, "connection refused: {open} connections are open, the maximum that {bound} allows");
        }
    }
}

fn is_per_connection_error(error: &io::Error) -> bool {
    [
        io::ErrorKind::ConnectionAborted,
        io::ErrorKind::ConnectionReset,
        io::ErrorKind::ConnectionRefused,
    ]
    .contains(&error.kind())
}

/// A connection that counts towards the listener's limit until it is dropped.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    idle: Option<IdleTimer>,
    pause_guard: Option<PauseGuard>,
    exceeded_limit: Option<usize>,
    _slot: SlotGuard,
}

#[derive(Debug)]
struct IdleTimer {
    max: Duration,
    sleep: Pin<Box<Sleep>>,
}

#[derive(Debug)]
struct SlotGuard {
    _permit: OwnedSemaphorePermit,
    open_gauge: metrics::Gauge,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.open_gauge.decrement(1.0);
    }
}

impl Connection {
    /// Returns the local address.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.stream.local_addr().ok()
    }

    /// Returns the remote address.
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.stream.peer_addr().ok()
    }

    /// Returns the connection limit if this connection was accepted beyond that limit. The server should then only send
    /// the client an error.
    pub fn exceeded_limit(&self) -> Option<usize> {
        self.exceeded_limit
    }

    /// Completes when the listener [closes](BoundedListener::closing_after_pause) this connection after a pause. The
    /// caller must then drop the input that it has buffered.
    pub fn paused(&self) -> impl Future<Output = ()> + Send + use<> {
        let token = self.pause_guard.as_ref().map(PauseGuard::token);
        token.unwrap_or_default().cancelled_owned()
    }

    /// Reads the first bytes without consuming them. Returns 0 if the peer has closed the connection.
    pub async fn peek(&self, buf: &mut [u8]) -> io::Result<usize> {
        self.stream.peek(buf).await
    }

    /// Resets the idle timer on traffic, and fails the operation once the timer expires. For a connection that was
    /// accepted beyond the limit, traffic does not reset the timer.
    fn watch<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let Some(idle) = &mut self.idle else {
            return polled;
        };
        if polled.is_ready() {
            if self.exceeded_limit.is_none() {
                idle.sleep.as_mut().reset(Instant::now() + idle.max);
            }
            return polled;
        }
        match idle.sleep.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        // Check after the read, because the pause can start at any time before it.
        if let Some(guard) = &mut self.pause_guard
            && guard.is_stale(cx, polled.is_ready())
        {
            buf.set_filled(before);
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        self.watch(cx, polled)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.watch(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.watch(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn any() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    #[tokio::test]
    async fn excess_connection_is_closed() {
        let listener = BoundedListener::bind(any(), 1).await.unwrap();
        let address = listener.local_addr().unwrap();
        let _one = TcpStream::connect(address).await.unwrap();
        let (first, _) = listener.accept().await;
        let mut two = TcpStream::connect(address).await.unwrap();
        let refused = async {
            let end = two.read(&mut [0; 1]).await;
            assert!(
                matches!(end, Ok(0) | Err(_)),
                "the second connection must be closed immediately"
            );
        };
        tokio::select! {
            () = refused => {}
            _ = listener.accept() => panic!("a second connection must not be accepted"),
        }
        drop(first);
        let mut three = TcpStream::connect(address).await.unwrap();
        let (mut third, peer) = listener.accept().await;
        assert_eq!(peer, three.local_addr().unwrap());
        third.write_all(b"hi").await.unwrap();
        let mut got = [0; 2];
        three.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"hi");
    }

    #[tokio::test]
    async fn overflow_connection_is_flagged_and_times_out() {
        let listener = BoundedListener::bind(any(), 1).await.unwrap();
        let listener = listener.overflow(1, Duration::from_secs(1));
        let address = listener.local_addr().unwrap();
        let _one = TcpStream::connect(address).await.unwrap();
        let (first, _) = listener.accept().await;
        let mut two = TcpStream::connect(address).await.unwrap();
        let (mut second, _) = listener.accept().await;
        assert_eq!((first.exceeded_limit(), second.exceeded_limit()), (None, Some(1)));
        two.write_all(b"x").await.unwrap();
        assert_eq!(second.read(&mut [0; 1]).await.unwrap(), 1);
        let error = second.read(&mut [0; 1]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn connections_from_before_a_pause_are_closed() {
        let time = crate::base::ManualClock::new(1);
        let listener = BoundedListener::bind(any(), 8).await.unwrap();
        let listener = listener.closing_after_pause(&time.clock());
        let address = listener.local_addr().unwrap();
        let mut writer = TcpStream::connect(address).await.unwrap();
        let (mut busy, _) = listener.accept().await;
        let _silent = TcpStream::connect(address).await.unwrap();
        let (mut idle, _) = listener.accept().await;

        writer.write_all(b"stale").await.unwrap();
        let mut queued = TcpStream::connect(address).await.unwrap();
        time.advance(Duration::from_secs(11));
        // This read precedes the listener's next check.
        assert!(busy.read_u8().await.is_err());

        let paused = idle.paused();
        let reconnect = async {
            assert!(idle.read_u8().await.is_err());
            paused.await;
            assert!(queued.read_u8().await.is_err());
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_u8(7).await.unwrap();
            client
        };
        let accept = async {
            let (mut fresh, _) = listener.accept().await;
            fresh.read_u8().await.unwrap()
        };
        let (_client, byte) = tokio::join!(biased; reconnect, accept);
        assert_eq!(byte, 7);
    }

    #[tokio::test]
    async fn idle_connection_times_out() {
        let listener = BoundedListener::bind(any(), 1)
            .await
            .unwrap()
            .idle_timeout(Duration::from_millis(20));
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await;
        client.write_all(b"x").await.unwrap();
        let mut got = [0; 1];
        server.read_exact(&mut got).await.unwrap();
        let error = server.read_exact(&mut got).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
