//! Connects the TCP sockets of the simulation thread to the simulated [`Net`].
//!
//! The functions in this module replace libc's, so servers and client libraries run unchanged. Node N has the address
//! 127.0.0.N. Each socket has a real descriptor, which takes the socket options but is never bound or connected.
#![allow(unsafe_code, clippy::missing_safety_doc)] // Each function has the contract of the libc function.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use libc::{c_int, c_long, c_void, sockaddr, socklen_t};
use mainstem::raft::transport::{Dial as _, PeerStream};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use super::host;
use super::net::{Dialer, Incoming, Net, NodeNo};

/// The port of the dialing end of every connection.
const EPHEMERAL_PORT: u16 = 50_000;

enum State {
    Listening(Incoming),
    Connecting(BoxFuture<'static, io::Result<Box<dyn PeerStream>>>),
    /// The stream, and the bytes that were only peeked at.
    Connected(Box<dyn PeerStream>, Vec<u8>),
    Refused,
}

struct Socket {
    state: State,
    local: SocketAddrV4,
    remote: SocketAddrV4,
    /// The node whose runtime watches the socket, and the socket's token.
    watcher: Option<(NodeNo, u64)>,
}

thread_local! {
    static NET: RefCell<Option<Net>> = const { RefCell::new(None) };
    static NODE: Cell<NodeNo> = const { Cell::new(0) };
    /// Never dropped, because closing a socket accesses the table.
    static SOCKETS: &'static RefCell<BTreeMap<c_int, Socket>> = Box::leak(Box::default());
    /// The sockets that may have become ready, in order.
    static WOKEN: &'static RefCell<VecDeque<c_int>> = Box::leak(Box::default());
}

/// Makes `node` the owner of the sockets that are opened from now on.
pub fn run_as(net: &Net, node: NodeNo) {
    NET.with_borrow_mut(|current| {
        current.get_or_insert_with(|| net.clone());
    });
    NODE.set(node);
}

/// Returns the address of a node's port.
pub fn address(node: NodeNo, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, node as u8), port)
}

fn net() -> Option<Net> {
    host::is_inside().then(|| NET.with_borrow(Clone::clone))?
}

struct WakeSocket(c_int);

impl Wake for WakeSocket {
    fn wake(self: Arc<Self>) {
        WOKEN.with(|woken| woken.borrow_mut().push_back(self.0));
    }
}

/// Sets `errno`, and returns -1.
pub fn fail(errno: c_int) -> c_int {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// Calls `f` if `fd` is a simulated socket.
fn with_socket<T>(fd: c_int, f: impl FnOnce(&mut Socket, &mut Context<'_>) -> T) -> Option<T> {
    if !host::is_inside() {
        return None;
    }
    SOCKETS.with(|sockets| {
        let mut sockets = sockets.borrow_mut();
        let socket = sockets.get_mut(&fd)?;
        let waker = Waker::from(Arc::new(WakeSocket(fd)));
        Some(f(socket, &mut Context::from_waker(&waker)))
    })
}

fn insert(fd: c_int, state: State, local: SocketAddrV4, remote: SocketAddrV4) {
    let socket = Socket {
        state,
        local,
        remote,
        watcher: None,
    };
    SOCKETS.with(|sockets| sockets.borrow_mut().insert(fd, socket));
}

/// Closes the simulated socket behind `fd`, if there is one.
pub fn forget(fd: c_int) {
    if host::is_inside() {
        drop(SOCKETS.with(|sockets| sockets.borrow_mut().remove(&fd)));
    }
}

/// Fills `events` with the sockets of the running node that may be ready, and returns their number.
pub fn take_events(events: &mut [libc::epoll_event]) -> usize {
    let mut count = 0;
    for fd in WOKEN.with(|woken| woken.take()) {
        with_socket(fd, |socket, cx| {
            // Registering a socket wakes it again.
            let Some((watcher, token)) = socket.watcher else { return };
            if watcher != NODE.get() || count == events.len() {
                return cx.waker().wake_by_ref();
            }
            if let State::Connecting(dial) = &mut socket.state {
                socket.state = match dial.as_mut().poll(cx) {
                    Poll::Pending => return,
                    Poll::Ready(Ok(stream)) => State::Connected(stream, Vec::new()),
                    Poll::Ready(Err(_)) => State::Refused,
                };
            }
            events[count] = libc::epoll_event {
                events: (libc::EPOLLIN | libc::EPOLLOUT) as u32,
                u64: token,
            };
            count += 1;
        });
    }
    count
}

fn result(polled: Poll<io::Result<usize>>) -> isize {
    match polled {
        Poll::Ready(Ok(bytes)) => bytes as isize,
        Poll::Ready(Err(_)) => fail(libc::ECONNRESET) as isize,
        Poll::Pending => fail(libc::EAGAIN) as isize,
    }
}

impl Socket {
    fn receive(&mut self, cx: &mut Context<'_>, out: &mut [u8], peek: bool) -> isize {
        let State::Connected(stream, peeked) = &mut self.state else {
            return fail(libc::ENOTCONN) as isize;
        };
        // Like a kernel, return all the bytes that have arrived. Tokio waits for an event after a short read.
        let mut buffer = ReadBuf::new(out);
        let earlier = peeked.len().min(buffer.remaining());
        buffer.put_slice(&peeked[..earlier]);
        while buffer.remaining() > 0 {
            let before = buffer.filled().len();
            match Pin::new(&mut *stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if buffer.filled().len() > before => {}
                other if before == 0 => return result(other.map_ok(|()| 0)),
                Poll::Pending => break,
                // The next call reports the end or the error.
                Poll::Ready(_) => {
                    cx.waker().wake_by_ref();
                    break;
                }
            }
        }
        if peek {
            peeked.extend_from_slice(&buffer.filled()[earlier..]);
        } else {
            peeked.drain(..earlier);
        }
        buffer.filled().len() as isize
    }

    fn send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> isize {
        match &mut self.state {
            State::Connected(stream, _) => result(Pin::new(stream).poll_write(cx, data)),
            State::Listening(_) | State::Connecting(_) | State::Refused => fail(libc::ENOTCONN) as isize,
        }
    }
}

unsafe fn read_address(raw: *const sockaddr) -> SocketAddrV4 {
    // SAFETY: the simulation uses only IPv4 addresses.
    let raw = unsafe { raw.cast::<libc::sockaddr_in>().read_unaligned() };
    assert_eq!(c_int::from(raw.sin_family), libc::AF_INET);
    SocketAddrV4::new(u32::from_be(raw.sin_addr.s_addr).into(), u16::from_be(raw.sin_port))
}

unsafe fn write_address(address: SocketAddrV4, out: *mut sockaddr, len: *mut socklen_t) -> c_int {
    let raw = libc::sockaddr_in {
        sin_family: libc::AF_INET as libc::sa_family_t,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: u32::from(*address.ip()).to_be(),
        },
        sin_zero: [0; 8],
    };
    // SAFETY: the caller passes space for any address.
    unsafe {
        out.cast::<libc::sockaddr_in>().write_unaligned(raw);
        len.write(size_of_val(&raw) as socklen_t);
    }
    0
}

unsafe fn gather(parts: *const libc::iovec, count: usize) -> Vec<u8> {
    let mut data = Vec::new();
    // SAFETY: the caller passes `count` valid buffers.
    unsafe {
        for part in std::slice::from_raw_parts(parts, count) {
            data.extend_from_slice(std::slice::from_raw_parts(part.iov_base.cast(), part.iov_len));
        }
    }
    data
}

/// Defines a libc function. If `$body` returns `None`, the function makes the real system call.
macro_rules! replace {
    ($($name:ident = $call:ident($($arg:ident: $type:ty),*) -> $out:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        #[allow(unused_unsafe)]
        pub unsafe extern "C" fn $name($($arg: $type),*) -> $out {
            // SAFETY: the caller's pointers are valid as the libc function requires.
            unsafe {
                let simulated: Option<$out> = $body;
                simulated.unwrap_or_else(|| libc::syscall(libc::$call, $($arg as c_long,)* 0 as c_long, 0 as c_long) as $out)
            }
        }
    )*};
}

replace! {
    bind = SYS_bind(fd: c_int, raw: *const sockaddr, len: socklen_t) -> c_int {
        net().map(|net| {
            let local = read_address(raw);
            insert(fd, State::Listening(net.listen_on(NODE.get(), local.port())), local, local);
            0
        })
    }
    listen = SYS_listen(fd: c_int, backlog: c_int) -> c_int {
        with_socket(fd, |_, _| 0)
    }
    connect = SYS_connect(fd: c_int, raw: *const sockaddr, len: socklen_t) -> c_int {
        net().map(|net| {
            let (remote, from) = (read_address(raw), NODE.get());
            let dial = Dialer { net, from }.dial(&format!("node-{}:{}", remote.ip().octets()[3], remote.port()));
            insert(fd, State::Connecting(dial), address(from, EPHEMERAL_PORT), remote);
            fail(libc::EINPROGRESS)
        })
    }
    accept4 = SYS_accept4(fd: c_int, raw: *mut sockaddr, len: *mut socklen_t, flags: c_int) -> c_int {
        let accepted = with_socket(fd, |socket, cx| match &mut socket.state {
            State::Listening(incoming) => (incoming.poll_next_unpin(cx), socket.local),
            State::Connecting(_) | State::Connected(..) | State::Refused => (Poll::Pending, socket.local),
        });
        accepted.map(|(accepted, local)| {
            let Poll::Ready(Some(Ok(stream))) = accepted else { return fail(libc::EAGAIN) };
            let remote = address(stream.remote(), EPHEMERAL_PORT);
            let accepted = libc::socket(libc::AF_INET, libc::SOCK_STREAM | flags, 0);
            insert(accepted, State::Connected(Box::new(stream), Vec::new()), local, remote);
            write_address(remote, raw, len);
            accepted
        })
    }
    getsockname = SYS_getsockname(fd: c_int, raw: *mut sockaddr, len: *mut socklen_t) -> c_int {
        with_socket(fd, |socket, _| write_address(socket.local, raw, len))
    }
    getpeername = SYS_getpeername(fd: c_int, raw: *mut sockaddr, len: *mut socklen_t) -> c_int {
        with_socket(fd, |socket, _| write_address(socket.remote, raw, len))
    }
    getsockopt = SYS_getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_void, len: *mut socklen_t) -> c_int {
        let is_refused = with_socket(fd, |socket, _| matches!(socket.state, State::Refused)) == Some(true);
        (is_refused && (level, name) == (libc::SOL_SOCKET, libc::SO_ERROR)).then(|| {
            value.cast::<c_int>().write(libc::ECONNREFUSED);
            0
        })
    }
    recv = SYS_recvfrom(fd: c_int, out: *mut c_void, len: usize, flags: c_int) -> isize {
        with_socket(fd, |socket, cx| {
            socket.receive(cx, std::slice::from_raw_parts_mut(out.cast(), len), flags & libc::MSG_PEEK != 0)
        })
    }
    send = SYS_sendto(fd: c_int, data: *const c_void, len: usize, flags: c_int) -> isize {
        with_socket(fd, |socket, cx| socket.send(cx, std::slice::from_raw_parts(data.cast(), len)))
    }
    writev = SYS_writev(fd: c_int, parts: *const libc::iovec, count: c_int) -> isize {
        with_socket(fd, |socket, cx| socket.send(cx, &gather(parts, count as usize)))
    }
    sendmsg = SYS_sendmsg(fd: c_int, message: *const libc::msghdr, flags: c_int) -> isize {
        with_socket(fd, |socket, cx| socket.send(cx, &gather((*message).msg_iov, (*message).msg_iovlen)))
    }
    shutdown = SYS_shutdown(fd: c_int, how: c_int) -> c_int {
        with_socket(fd, |socket, cx| {
            if let State::Connected(stream, _) = &mut socket.state {
                let _ = Pin::new(stream).poll_shutdown(cx);
            }
            0
        })
    }
    epoll_ctl = SYS_epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *mut libc::epoll_event) -> c_int {
        with_socket(fd, |socket, cx| {
            socket.watcher = (operation != libc::EPOLL_CTL_DEL).then(|| (NODE.get(), (*event).u64));
            cx.waker().wake_by_ref();
            0
        })
    }
}
