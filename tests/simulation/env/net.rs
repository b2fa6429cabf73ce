//! The simulated network: TCP-like byte streams with latency, retransmission, one-way and two-way partitions,
//! connection resets and silent nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mainstem::raft::transport::{Dial, PeerStream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::rng::Rng;

/// A node's number, starting at 1.
pub type NodeNo = usize;

/// The port of a node's peer listener.
const PEER_PORT: u16 = 1;

pub const MS: u64 = 1_000_000;
/// Maximum number of unread bytes before a writer blocks.
const BUFFER_BYTES: usize = 256 << 10;
/// Delay before a lost segment is retransmitted.
const RESEND_NS: u64 = 200 * MS;
/// Delay before a connection attempt is retransmitted.
const REDIAL_NS: u64 = 1_000 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A connection request reaches the listener.
    Connect(u64),
    /// The listener's response reaches the dialer, and says whether it accepted.
    ConnectResult(u64, bool),
    /// Data reaches one side of a connection.
    Arrive(u64, usize),
    Reset(u64, usize),
}

/// One direction of a connection.
#[derive(Default)]
struct Lane {
    /// Segments in flight with their arrival times. `None` marks the end of the stream.
    in_flight: VecDeque<(u64, Option<Bytes>)>,
    arrived: VecDeque<Bytes>,
    bytes: usize,
    last_at: u64,
    ended: bool,
    reset: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct Conn {
    /// The dialing node and the listening node.
    ends: [NodeNo; 2],
    port: u16,
    /// Indexed by the receiving side.
    lanes: [Lane; 2],
    accepted: Option<bool>,
    dialer: Option<Waker>,
    /// Whether each side's socket has been dropped.
    closed: [bool; 2],
}

#[derive(Default)]
struct Listener {
    waiting: VecDeque<u64>,
    waker: Option<Waker>,
}

struct Inner {
    now: u64,
    rng: Rng,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    next: u64,
    conns: BTreeMap<u64, Conn>,
    listeners: BTreeMap<(NodeNo, u16), Listener>,
    /// Additional one-way latency between distant nodes.
    latency: BTreeMap<[NodeNo; 2], u64>,
    cut: BTreeSet<(NodeNo, NodeNo)>,
    powered_off: BTreeSet<NodeNo>,
    /// Nodes with new network events.
    ready: BTreeSet<NodeNo>,
    /// One in N segments is lost and retransmitted. 0 disables this.
    lost_one_in: u64,
    delivered: u64,
    delivered_bytes: u64,
    /// Log of the sent segments, if tracing is enabled.
    trace: Option<Vec<String>>,
}

impl Inner {
    fn at(&mut self, at: u64, event: Event) {
        self.next += 1;
        self.events.push(Reverse((at, self.next, event)));
    }

    fn delay(&mut self) -> u64 {
        let usual = self.rng.range(100_000, 2 * MS);
        if self.lost_one_in > 0 && self.rng.one_in(self.lost_one_in) {
            usual + RESEND_NS
        } else if self.rng.one_in(50) {
            usual + self.rng.range(0, 60) * MS
        } else {
            usual
        }
    }

    fn is_reachable(&self, from: NodeNo, to: NodeNo) -> bool {
        !self.cut.contains(&(from, to)) && !self.powered_off.contains(&from) && !self.powered_off.contains(&to)
    }

    /// Sends data, or the end of the stream, to one side.
    fn send(&mut self, id: u64, to_side: usize, what: Option<Bytes>) {
        let delay = self.delay();
        let now = self.now;
        let Some(conn) = self.conns.get_mut(&id) else { return };
        let latency = self.latency.get(&conn.ends).copied().unwrap_or(0);
        let lane = &mut conn.lanes[to_side];
        let at = lane.last_at.max(now + delay + latency);
        lane.last_at = at;
        if let Some(trace) = &mut self.trace {
            let bytes = what.as_ref().map_or(0, Bytes::len);
            trace.push(format!("{bytes} bytes on {id} to n{}", conn.ends[to_side]));
        }
        lane.bytes += what.as_ref().map_or(0, Bytes::len);
        lane.in_flight.push_back((at, what));
        self.at(at, Event::Arrive(id, to_side));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Connect(id) => self.connect(id),
            Event::ConnectResult(id, yes) => self.finish_connect(id, yes),
            Event::Arrive(id, side) => self.arrive(id, side),
            Event::Reset(id, side) => {
                let Some(conn) = self.conns.get_mut(&id) else { return };
                let lane = &mut conn.lanes[side];
                lane.reset = true;
                wake(&mut lane.reader);
                // This side's writer waits on the opposite lane.
                wake(&mut conn.lanes[1 - side].writer);
                let node = conn.ends[side];
                self.ready.insert(node);
            }
        }
    }

    fn connect(&mut self, id: u64) {
        let Some(conn) = self.conns.get(&id) else { return };
        let [from, to] = conn.ends;
        if conn.closed[0] {
            return;
        }
        if !self.is_reachable(from, to) {
            let at = self.now + REDIAL_NS;
            return self.at(at, Event::Connect(id));
        }
        let there = match self.listeners.get_mut(&(to, conn.port)) {
            None => false,
            Some(listener) => {
                listener.waiting.push_back(id);
                wake(&mut listener.waker);
                self.ready.insert(to);
                true
            }
        };
        let at = self.now + self.delay();
        self.at(at, Event::ConnectResult(id, there));
    }

    fn finish_connect(&mut self, id: u64, accepted: bool) {
        let Some(conn) = self.conns.get(&id) else { return };
        let [from, to] = conn.ends;
        if !self.is_reachable(to, from) {
            let at = self.now + REDIAL_NS;
            return self.at(at, Event::ConnectResult(id, accepted));
        }
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.accepted = Some(accepted);
            wake(&mut conn.dialer);
            self.ready.insert(from);
        }
    }

    fn arrive(&mut self, id: u64, side: usize) {
        let now = self.now;
        let Some(conn) = self.conns.get(&id) else { return };
        let (to, from) = (conn.ends[side], conn.ends[1 - side]);
        if !self.is_reachable(from, to) {
            if !conn.lanes[side].in_flight.is_empty() {
                self.at(now + RESEND_NS, Event::Arrive(id, side));
            }
            return;
        }
        let Some(conn) = self.conns.get_mut(&id) else { return };
        let lane = &mut conn.lanes[side];
        let mut any = false;
        while lane.in_flight.front().is_some_and(|(at, _)| *at <= now) {
            any = true;
            match lane.in_flight.pop_front() {
                Some((_, Some(bytes))) => {
                    self.delivered += 1;
                    self.delivered_bytes += bytes.len() as u64;
                    lane.arrived.push_back(bytes);
                }
                Some((_, None)) => lane.ended = true,
                None => {}
            }
        }
        if any {
            wake(&mut lane.reader);
            self.ready.insert(to);
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// The network of a simulation.
#[derive(Clone)]
pub struct Net(Arc<Mutex<Inner>>);

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Net")
    }
}

impl Net {
    pub fn new(rng: Rng) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            now: 0,
            rng,
            events: BinaryHeap::new(),
            next: 0,
            conns: BTreeMap::new(),
            listeners: BTreeMap::new(),
            latency: BTreeMap::new(),
            cut: BTreeSet::new(),
            powered_off: BTreeSet::new(),
            ready: BTreeSet::new(),
            lost_one_in: 0,
            delivered: 0,
            delivered_bytes: 0,
            trace: None,
        })))
    }

    /// Returns the time of the next event.
    pub fn next_at(&self) -> Option<u64> {
        self.0.lock().events.peek().map(|Reverse((at, ..))| *at)
    }

    /// Processes all events up to `now`.
    pub fn advance(&self, now: u64) {
        let mut inner = self.0.lock();
        inner.now = now;
        while let Some(Reverse((at, _, event))) = inner.events.peek().copied() {
            if at > now {
                return;
            }
            inner.events.pop();
            inner.handle(event);
        }
    }

    /// Returns the nodes that have had network events since the previous call.
    pub fn take_ready(&self) -> BTreeSet<NodeNo> {
        std::mem::take(&mut self.0.lock().ready)
    }

    /// Returns the numbers of segments and bytes delivered so far.
    pub fn delivered(&self) -> (u64, u64) {
        let inner = self.0.lock();
        (inner.delivered, inner.delivered_bytes)
    }

    /// Starts tracing the sent segments.
    pub fn enable_trace(&self) {
        self.0.lock().trace = Some(Vec::new());
    }

    pub fn take_trace(&self) -> Vec<String> {
        self.0.lock().trace.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub fn lose_one_in(&self, n: u64) {
        self.0.lock().lost_one_in = n;
    }

    /// Adds a one-way latency to the segments between two nodes, in both directions.
    pub fn set_latency(&self, a: NodeNo, b: NodeNo, latency: u64) {
        self.0.lock().latency.extend([([a, b], latency), ([b, a], latency)]);
    }

    /// Cuts the link in one direction. Segments are retransmitted until it is healed.
    pub fn cut(&self, from: NodeNo, to: NodeNo) {
        self.0.lock().cut.insert((from, to));
    }

    pub fn heal(&self) {
        self.0.lock().cut.clear();
    }

    /// Resets every connection between two nodes, on both sides.
    pub fn reset(&self, a: NodeNo, b: NodeNo) {
        let mut inner = self.0.lock();
        let hit: Vec<u64> = (inner.conns.iter())
            .filter(|(_, c)| c.ends == [a, b] || c.ends == [b, a])
            .map(|(id, _)| *id)
            .collect();
        for id in hit {
            let now = inner.now;
            inner.at(now, Event::Reset(id, 0));
            inner.at(now, Event::Reset(id, 1));
        }
    }

    /// Silences a node that has lost power. Its peers receive nothing, not even a reset.
    pub fn power_off(&self, node: NodeNo) {
        self.0.lock().powered_off.insert(node);
    }

    /// Closes a node's listeners.
    pub fn close_listener(&self, node: NodeNo) {
        let mut inner = self.0.lock();
        let mut waiting = Vec::new();
        inner.listeners.retain(|(owner, _), listener| {
            if *owner == node {
                waiting.extend(listener.waiting.drain(..));
            }
            *owner != node
        });
        for conn in waiting {
            let at = inner.now;
            inner.at(at, Event::Reset(conn, 0));
        }
    }

    /// Opens the peer listener of a starting node, and resets its old connections.
    pub fn listen(&self, node: NodeNo) -> Incoming {
        self.power_on(node);
        self.listen_on(node, PEER_PORT)
    }

    /// Connects a starting node, and resets its old connections.
    pub fn power_on(&self, node: NodeNo) {
        let mut inner = self.0.lock();
        inner.powered_off.remove(&node);
        let old: Vec<(u64, usize)> = (inner.conns.iter())
            .filter_map(|(id, c)| c.ends.iter().position(|e| *e == node).map(|side| (*id, 1 - side)))
            .collect();
        for (id, side) in old {
            let at = inner.now + inner.delay();
            inner.at(at, Event::Reset(id, side));
        }
    }

    /// Opens a listener of a running node.
    pub fn listen_on(&self, node: NodeNo, port: u16) -> Incoming {
        self.0.lock().listeners.insert((node, port), Listener::default());
        Incoming {
            net: self.clone(),
            node,
            port,
        }
    }
}

/// The stream of a node's inbound connections.
pub struct Incoming {
    net: Net,
    node: NodeNo,
    port: u16,
}

impl futures_util::Stream for Incoming {
    type Item = io::Result<Socket>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut inner = self.net.0.lock();
        let Some(listener) = inner.listeners.get_mut(&(self.node, self.port)) else {
            return Poll::Ready(None);
        };
        match listener.waiting.pop_front() {
            Some(conn) => Poll::Ready(Some(Ok(Socket {
                net: self.net.clone(),
                conn,
                side: 1,
            }))),
            None => {
                listener.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// One end of a connection.
pub struct Socket {
    net: Net,
    conn: u64,
    side: usize,
}

impl Socket {
    /// Returns the node at the other end.
    pub fn remote(&self) -> NodeNo {
        let inner = self.net.0.lock();
        inner.conns.get(&self.conn).map_or(0, |conn| conn.ends[1 - self.side])
    }
}

impl tonic::transport::server::Connected for Socket {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.net.0.lock();
        let inner = &mut *inner;
        let Some(conn) = inner.conns.get_mut(&self.conn) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let writer = conn.ends[1 - self.side];
        let lane = &mut conn.lanes[self.side];
        if lane.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let Some(front) = lane.arrived.front_mut() else {
            if lane.ended {
                return Poll::Ready(Ok(()));
            }
            lane.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let n = front.len().min(out.remaining());
        out.put_slice(&front[..n]);
        front.advance(n);
        if front.is_empty() {
            lane.arrived.pop_front();
        }
        lane.bytes -= n;
        if lane.bytes < BUFFER_BYTES && lane.writer.is_some() {
            wake(&mut lane.writer);
            inner.ready.insert(writer);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = self.net.0.lock();
        let Some(conn) = inner.conns.get_mut(&self.conn) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        if conn.lanes[self.side].reset {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let lane = &mut conn.lanes[1 - self.side];
        if lane.bytes >= BUFFER_BYTES {
            lane.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        inner.send(self.conn, 1 - self.side, Some(Bytes::copy_from_slice(data)));
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.net.0.lock().send(self.conn, 1 - self.side, None);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut inner = self.net.0.lock();
        let Some(conn) = inner.conns.get_mut(&self.conn) else {
            return;
        };
        conn.closed[self.side] = true;
        if conn.closed[1 - self.side] {
            inner.conns.remove(&self.conn);
        } else {
            inner.send(self.conn, 1 - self.side, None);
        }
    }
}

/// Opens a node's outbound connections.
#[derive(Debug, Clone)]
pub struct Dialer {
    pub net: Net,
    pub from: NodeNo,
}

/// Returns a node's peer address.
pub fn address(node: NodeNo) -> String {
    format!("node-{node}:{PEER_PORT}")
}

impl Dial for Dialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let parts = address.strip_prefix("node-").and_then(|rest| rest.split_once(':'));
        let to = parts.and_then(|(node, port)| Some((node.parse().ok()?, port.parse().ok()?)));
        let Some((to, port)) = to else {
            let text = format!("{address:?} is not a simulated address");
            return std::future::ready(Err(io::Error::other(text))).boxed();
        };
        let conn = {
            let mut inner = self.net.0.lock();
            inner.next += 1;
            let id = inner.next;
            inner.conns.insert(
                id,
                Conn {
                    ends: [self.from, to],
                    port,
                    lanes: [Lane::default(), Lane::default()],
                    accepted: None,
                    dialer: None,
                    closed: [false; 2],
                },
            );
            let at = inner.now + inner.delay();
            inner.at(at, Event::Connect(id));
            id
        };
        // Create the socket now, so that cancelling the attempt closes this side.
        let socket = Socket {
            net: self.net.clone(),
            conn,
            side: 0,
        };
        async move {
            let answered = std::future::poll_fn(|cx| {
                let mut inner = socket.net.0.lock();
                let Some(conn) = inner.conns.get_mut(&socket.conn) else {
                    return Poll::Ready(false);
                };
                match conn.accepted {
                    Some(yes) => Poll::Ready(yes),
                    None => {
                        conn.dialer = Some(cx.waker().clone());
                        Poll::Pending
                    }
                }
            });
            if answered.await {
                let stream: Box<dyn PeerStream> = Box::new(socket);
                Ok(stream)
            } else {
                Err(io::ErrorKind::ConnectionRefused.into())
            }
        }
        .boxed()
    }
}
