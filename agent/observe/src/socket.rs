//! Decodes the addresses that socket calls name.

use std::net::{IpAddr, SocketAddr};

use crate::decode::{Report, Request};
use crate::thread::{PathBuffer, Result, Thread, Unreported};
use crate::{Access, Address, Location, Operation};

type Storage = [u8; size_of::<libc::sockaddr_storage>()];

pub(crate) fn bind(request: &Request, buffer: &mut PathBuffer, report: Report<'_>) -> Result<()> {
    let Request { thread, arguments: [descriptor, address, length, ..], .. } = *request;
    let mut storage = [0; _];
    let (family, body) = read(thread, address, length, &mut storage)?;
    if family == libc::AF_NETLINK {
        return Ok(());
    }
    let socket = thread.socket(descriptor as i32)?;
    if family == libc::AF_UNIX && body.first().is_some_and(|byte| *byte != 0) {
        let location = Location { follows: false, ..locate(thread, body, buffer)? };
        report(Access::File(location, Operation::Create));
    }
    report(Access::Serve { socket });
    Ok(())
}

/// Reports the destinations of the first `count` messages of `sendmsg` or `sendmmsg`.
pub(crate) fn send(
    request: &Request,
    count: u32,
    buffer: &mut PathBuffer,
    report: Report<'_>,
) -> Result<()> {
    for index in 0..u64::from(count.min(libc::UIO_MAXIOV as u32)) {
        let header = request.arguments[1].wrapping_add(index * size_of::<libc::mmsghdr>() as u64);
        let [address, length] = request.thread.read_words(header)?;
        // `sendmsg` and `sendmmsg` truncate an oversized address, whereas other calls reject it.
        let length = (length as u32).min(size_of::<Storage>() as u32);
        match contact(request, address, length.into(), buffer, report) {
            Ok(()) | Err(Unreported::Irrelevant) => {}
            gap => return gap,
        }
    }
    Ok(())
}

/// Reports the destination at `address`.
pub(crate) fn contact(
    request: &Request,
    address: u64,
    length: u64,
    buffer: &mut PathBuffer,
    report: Report<'_>,
) -> Result<()> {
    let thread = request.thread;
    let mut storage = [0; _];
    let (family, body) = read(thread, address, length, &mut storage)?;
    let internet = |ip: IpAddr| -> Result<Address<'_>> {
        let address = SocketAddr::new(ip.to_canonical(), u16::from_be_bytes(bytes_at(body, 0)?));
        Ok(Address::Internet { address, is_tcp: thread.is_tcp(request.arguments[0] as i32)? })
    };
    report(Access::Contact(match (family, body) {
        (libc::AF_NETLINK | libc::AF_UNSPEC, _) | (libc::AF_UNIX, []) => return Ok(()),
        (libc::AF_INET, _) => internet(bytes_at::<4>(body, 2)?.into())?,
        (libc::AF_INET6, _) => internet(bytes_at::<16>(body, 6)?.into())?,
        (libc::AF_UNIX, [0, name @ ..]) => Address::Abstract(name),
        (libc::AF_UNIX, _) => Address::Path(locate(thread, body, buffer)?),
        _ => Address::Other,
    }));
    Ok(())
}

/// Reads a socket address, and returns its family and the bytes after the family.
fn read(thread: Thread, address: u64, length: u64, storage: &mut Storage) -> Result<(i32, &[u8])> {
    let bytes = storage.get_mut(..length as u32 as usize).filter(|_| address != 0);
    let bytes = bytes.ok_or(Unreported::Irrelevant)?;
    thread.read(address, bytes)?;
    let (family, body) = bytes.split_first_chunk().ok_or(Unreported::Irrelevant)?;
    Ok((u16::from_ne_bytes(*family).into(), body))
}

fn locate<'a>(thread: Thread, body: &[u8], buffer: &'a mut PathBuffer) -> Result<Location<'a>> {
    let length = buffer.set_name(body.split(|byte| *byte == 0).next().unwrap_or_default());
    Ok(Location { path: thread.absolute(libc::AT_FDCWD, length, buffer)?, follows: true })
}

fn bytes_at<const N: usize>(body: &[u8], offset: usize) -> Result<[u8; N]> {
    body.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or(Unreported::Irrelevant)
}
