//! Delays the connections to a port on loopback.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use super::{ROUND_TRIP, is_readable};

const READ_BYTES: usize = 256 << 10;

/// Accepts connections until it is dropped.
pub struct Relay {
    pub port: u16,
    _in_use: Arc<()>,
}

impl Relay {
    pub fn start(target: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (port, in_use) = (listener.local_addr()?.port(), Arc::new(()));
        let owner = Arc::downgrade(&in_use);
        std::thread::spawn(move || {
            while owner.strong_count() > 0 {
                if is_readable(listener.as_fd(), None) {
                    // The caller connects again if the target is not listening yet.
                    let _ = relay_next(&listener, target);
                }
            }
        });
        Ok(Self { port, _in_use: in_use })
    }
}

fn relay_next(listener: &TcpListener, target: u16) -> io::Result<()> {
    let (caller, _) = listener.accept()?;
    let callee = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
    for (from, to) in [(caller.try_clone()?, callee.try_clone()?), (callee, caller)] {
        std::thread::spawn(move || {
            let _ = copy(&from, &to);
            let _ = to.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}

fn copy(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (mut held, mut buffer) = (VecDeque::<(Instant, Vec<u8>)>::new(), vec![0; READ_BYTES]);
    loop {
        if is_readable(from.as_fd(), held.front().map(|(due, _)| *due)) {
            match from.read(&mut buffer)? {
                0 => return held.iter().try_for_each(|(_, bytes)| to.write_all(bytes)),
                count => held.push_back((Instant::now() + ROUND_TRIP / 2, buffer[..count].to_vec())),
            }
        }
        let due = held.partition_point(|(due, _)| *due <= Instant::now());
        held.drain(..due).try_for_each(|(_, bytes)| to.write_all(&bytes))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_is_delayed() -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Relay::start(listener.local_addr()?.port())?;
        let mut caller = TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port))?;
        let (mut callee, _) = listener.accept()?;
        let (begin, mut bytes) = (Instant::now(), [0; 4]);
        caller.write_all(b"ping")?;
        callee.read_exact(&mut bytes)?;
        callee.write_all(&bytes)?;
        caller.read_exact(&mut bytes)?;
        assert!(&bytes == b"ping" && begin.elapsed() >= ROUND_TRIP);
        Ok(())
    }
}
