//! Lists and configures network interfaces and their addresses over netlink, in the caller's network namespace.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::thread;

use futures::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use rtnetlink::{Handle, LinkUnspec, new_connection};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// An IPv4 address with its prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAddress {
    /// The IPv4 address.
    pub ip: Ipv4Addr,
    /// Length of the network's prefix in bits.
    pub prefix: u8,
}

/// Brings `interface` up, and assigns `address` if one is given.
///
/// # Errors
/// Returns an [`InterfaceError`] that names the interface.
pub fn configure(interface: &str, address: Option<InterfaceAddress>) -> Result<(), InterfaceError> {
    with_netlink(InterfaceError::Netlink, |handle| async move {
        let index = interface_index(&handle, interface).await?;
        let failed = |source| InterfaceError::Configure { interface: interface.to_owned(), source };
        if let Some(InterfaceAddress { ip, prefix }) = address {
            handle.address().add(index, ip.into(), prefix).execute().await.map_err(failed)?;
        }
        handle.link().set(LinkUnspec::new_with_index(index).up().build()).execute().await.map_err(failed)
    })
}

/// Removes `interface`, and its peer if it is one end of a veth pair.
///
/// # Errors
/// Returns an [`InterfaceError`] that names the interface.
pub fn remove(interface: &str) -> Result<(), InterfaceError> {
    with_netlink(InterfaceError::Netlink, |handle| async move {
        let index = interface_index(&handle, interface).await?;
        let failed = |source| InterfaceError::Remove { interface: interface.to_owned(), source };
        handle.link().del(index).execute().await.map_err(failed)
    })
}

/// Returns all IPv4 addresses of this network namespace.
///
/// # Errors
/// [`InterfaceError::List`].
pub fn addresses() -> Result<Vec<Ipv4Addr>, InterfaceError> {
    let messages = address_messages()?;
    Ok(messages.iter().flat_map(|message| &message.attributes).filter_map(ipv4_of_attribute).collect())
}

/// Returns the addresses of this network namespace that other machines may be able to reach, IPv4 first.
///
/// # Errors
/// [`InterfaceError::List`].
pub fn external_addresses() -> Result<Vec<IpAddr>, InterfaceError> {
    let (messages, internal) = (address_messages()?, internal_bridges());
    let usable = messages.iter().filter(|message| !internal.contains(&message.header.index));
    let mut addresses: Vec<IpAddr> = usable.filter_map(stable_global_address).collect();
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.dedup();
    Ok(addresses)
}

/// Returns the speed in Mbit/s of the interface that has the address `ip`, if it reports one.
#[must_use]
pub fn speed_mbit_s(ip: IpAddr) -> Option<u32> {
    let has_ip =
        |attribute: &AddressAttribute| matches!(attribute, AddressAttribute::Address(own) if *own == ip);
    let messages = address_messages().ok()?;
    let index = messages.iter().find(|message| message.attributes.iter().any(has_ip))?.header.index;
    let number = |path: PathBuf| fs::read_to_string(path).ok()?.trim().parse::<u32>().ok();
    let mut interfaces = fs::read_dir("/sys/class/net").ok()?.flatten().map(|entry| entry.path());
    let interface = interfaces.find(|interface| number(interface.join("ifindex")) == Some(index))?;
    number(interface.join("speed")).filter(|speed| *speed > 0)
}

/// Asks the kernel for all addresses of this network namespace.
fn address_messages() -> Result<Vec<AddressMessage>, InterfaceError> {
    with_netlink(InterfaceError::Netlink, |handle| async move {
        handle.address().get().execute().try_collect().await.map_err(InterfaceError::List)
    })
}

/// Returns the address in a netlink message if it has global scope and is not tentative, deprecated or temporary.
fn stable_global_address(message: &AddressMessage) -> Option<IpAddr> {
    let (scope, flags) = (message.header.scope, message.header.flags);
    let is_temporary = flags.intersects(AddressHeaderFlags::Tentative | AddressHeaderFlags::Deprecated)
        || message.header.family == AddressFamily::Inet6 && flags.contains(AddressHeaderFlags::Secondary);
    if scope != AddressScope::Universe || is_temporary {
        return None;
    }
    let mut fallback = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => return Some(*ip),
            // On a point-to-point link this is the peer's address, so `Local` takes precedence.
            AddressAttribute::Address(ip) => fallback = fallback.or(Some(*ip)),
            _ => {}
        }
    }
    fallback
}

/// Returns the indices of bridges without a physical port, such as container bridges. Their addresses are the same on
/// every machine and are not reachable from outside.
fn internal_bridges() -> Vec<u32> {
    let interfaces = fs::read_dir("/sys/class/net").into_iter().flatten().flatten().map(|entry| entry.path());
    let is_internal = |interface: &PathBuf| {
        let mut ports = fs::read_dir(interface.join("brif")).into_iter().flatten().flatten();
        interface.join("bridge").exists() && !ports.any(|port| port.path().join("../device").exists())
    };
    let index = |interface: PathBuf| fs::read_to_string(interface.join("ifindex")).ok()?.trim().parse().ok();
    interfaces.filter(is_internal).filter_map(index).collect()
}

/// An error in an operation on a network interface.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum InterfaceError {
    #[error("cannot open a netlink socket")]
    Netlink(#[source] io::Error),
    #[error("no interface {interface} in this network namespace")]
    Missing { interface: String, source: rtnetlink::Error },
    #[error("cannot set up interface {interface}")]
    Configure { interface: String, source: rtnetlink::Error },
    #[error("cannot remove interface {interface}")]
    Remove { interface: String, source: rtnetlink::Error },
    #[error("cannot list addresses")]
    List(#[source] rtnetlink::Error),
}

/// Runs `work` with a new netlink connection on a separate thread, because the caller may be inside a tokio runtime.
/// That thread inherits the network namespace of the calling thread.
///
/// # Errors
/// The error of `work`, or the one that `not_connected` makes if there is no connection.
pub fn with_netlink<T: Send, E: Send, F: Future<Output = Result<T, E>>>(
    not_connected: fn(io::Error) -> E,
    work: impl FnOnce(Handle) -> F + Send,
) -> Result<T, E> {
    let session = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        runtime.map_err(not_connected)?.block_on(async {
            let (connection, handle, _) = new_connection().map_err(not_connected)?;
            tokio::spawn(connection);
            work(handle).await
        })
    };
    thread::scope(|scope| scope.spawn(session).join().expect("the netlink thread must not panic"))
}

async fn interface_index(handle: &Handle, interface: &str) -> Result<u32, InterfaceError> {
    let missing = |source| InterfaceError::Missing { interface: interface.to_owned(), source };
    let found = handle.link().get().match_name(interface.to_owned()).execute().try_next().await;
    let link = found.and_then(|link| link.ok_or(rtnetlink::Error::RequestFailed)).map_err(missing)?;
    Ok(link.header.index)
}

fn ipv4_of_attribute(attribute: &AddressAttribute) -> Option<Ipv4Addr> {
    match attribute {
        AddressAttribute::Address(std::net::IpAddr::V4(ip)) => Some(*ip),
        _ => None,
    }
}
