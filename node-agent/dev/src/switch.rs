//! The nodes' network: a bridge in a network namespace of its own.
//!
//! Only a descriptor of the process that creates the nodes refers to the namespace. Everything in it therefore
//! disappears with that process, even on SIGKILL, and this machine's packet filters never see the traffic between the
//! nodes.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{io, thread};

use futures::TryStreamExt;
use machine::interface::with_netlink;
use machine::sys::namespaces::{self, Flags, NamespaceError};
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth};
use thiserror::Error;

/// The network bridge that connects the dev nodes.
#[derive(Debug)]
pub struct VirtualSwitch {
    namespace: File,
    bridge_index: u32,
    /// The number after which the bridge's end of the next veth pair is named.
    next_port: AtomicU32,
}

impl VirtualSwitch {
    /// Creates the bridge.
    ///
    /// # Errors
    /// [`SwitchError`]; without root it is [`SwitchError::Namespace`].
    pub fn new() -> Result<VirtualSwitch, SwitchError> {
        on_own_thread(|| {
            namespaces::unshare(Flags::NET).map_err(SwitchError::Namespace)?;
            let namespace = File::open("/proc/thread-self/ns/net").map_err(SwitchError::Netlink)?;
            let bridge_index = with_netlink(SwitchError::Netlink, create_bridge)?;
            Ok(VirtualSwitch { namespace, bridge_index, next_port: AtomicU32::new(1) })
        })
    }

    /// Creates an interface with this name in the network namespace of process `pid`, connected to the bridge by a veth
    /// pair.
    ///
    /// The veth pair disappears with the namespace of either end.
    ///
    /// # Errors
    /// [`SwitchError::CreateVeth`]. [`SwitchError::is_interface_name_taken`] returns whether the name is already in use
    /// there.
    pub fn connect_namespace(&self, pid: u32, interface: &str) -> Result<(), SwitchError> {
        let node_end =
            LinkMessageBuilder::<LinkUnspec>::new().name(interface.to_owned()).setns_by_pid(pid).build();
        let bridge_end = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(format!("port{}", self.next_port.fetch_add(1, Ordering::Relaxed)))
            .controller(self.bridge_index)
            // Use the largest MTU here, so that only the node's own end limits the frame size.
            .mtu(MTU_BYTES)
            .up()
            .set_info_data(InfoData::Veth(InfoVeth::Peer(node_end)))
            .build();
        let failed = |source| SwitchError::CreateVeth { pid, interface: interface.to_owned(), source };
        let add =
            |handle: Handle| async move { handle.link().add(bridge_end).execute().await.map_err(failed) };
        on_own_thread(|| {
            namespaces::setns(self.namespace.as_fd(), Flags::NET).map_err(SwitchError::Namespace)?;
            with_netlink(SwitchError::Netlink, add)
        })
    }
}

/// A failure to set up the nodes' network.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SwitchError {
    #[error("cannot start the thread that manages the dev nodes' network bridge")]
    SpawnThread(#[source] io::Error),
    #[error("cannot create the network namespace for the dev nodes' bridge")]
    Namespace(#[source] NamespaceError),
    #[error("cannot open a netlink connection to configure interfaces")]
    Netlink(#[source] io::Error),
    #[error("cannot create a bridge; the kernel needs the `bridge` module")]
    CreateBridge(#[source] rtnetlink::Error),
    #[error("cannot create interface {interface} for process {pid}; the kernel needs the `veth` module")]
    CreateVeth { pid: u32, interface: String, source: rtnetlink::Error },
}

impl SwitchError {
    /// Returns whether creating an interface failed because its network namespace already has one of that name.
    #[must_use]
    pub fn is_interface_name_taken(&self) -> bool {
        matches!(self, SwitchError::CreateVeth { source: rtnetlink::Error::NetlinkError(message), .. }
            if message.to_io().kind() == io::ErrorKind::AlreadyExists)
    }
}

/// Runs `work` on a new thread, so that the calling thread stays in its network namespace.
fn on_own_thread<T: Send>(work: impl FnOnce() -> Result<T, SwitchError> + Send) -> Result<T, SwitchError> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, work).map_err(SwitchError::SpawnThread)?;
        thread.join().expect("configuring the bridge does not panic")
    })
}

/// Creates the bridge and returns its interface index.
async fn create_bridge(handle: Handle) -> Result<u32, SwitchError> {
    let add_bridge = handle.link().add(LinkBridge::new(BRIDGE_NAME).build());
    add_bridge.execute().await.map_err(SwitchError::CreateBridge)?;
    let found = handle.link().get().match_name(BRIDGE_NAME.to_owned()).execute().try_next().await;
    let bridge = found.and_then(|link| link.ok_or(rtnetlink::Error::RequestFailed));
    Ok(bridge.map_err(SwitchError::CreateBridge)?.header.index)
}

const BRIDGE_NAME: &str = "switch";

/// MTU of the bridge ports: the largest frame, excluding its header.
const MTU_BYTES: u32 = 9000;
