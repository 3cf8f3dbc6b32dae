//! The nodes' network: a bridge in a network namespace of its own.
//!
//! The namespace belongs to one thread of the process that creates the nodes. Everything in it therefore disappears
//! with that process, even on SIGKILL, and this machine's packet filters never see the traffic between the nodes.

use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use futures::TryStreamExt;
use machine::sys::namespaces::{self, Flags, NamespaceError};
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, new_connection};
use thiserror::Error;
use tokio::runtime::Runtime;

/// The network bridge that connects the dev nodes, and the thread that owns it.
#[derive(Debug)]
pub struct VirtualSwitch {
    veth_requests: Option<mpsc::Sender<VethRequest>>,
    thread: Option<JoinHandle<()>>,
}

impl VirtualSwitch {
    /// Creates the bridge.
    ///
    /// # Errors
    /// [`SwitchError`]; without root it is [`SwitchError::Namespace`].
    pub fn new() -> Result<VirtualSwitch, SwitchError> {
        let (result_sender, outcome) = mpsc::channel();
        let (request_sender, requests) = mpsc::channel();
        let serve = move || match Bridge::new() {
            Ok(bridge) => {
                // If the creator is already gone, the request channel closes immediately.
                let _ = result_sender.send(Ok(()));
                (1..).zip(requests).for_each(|(number, request)| bridge.add_veth_pair(number, request));
            }
            Err(error) => drop(result_sender.send(Err(error))),
        };
        let thread =
            thread::Builder::new().name("switch".into()).spawn(serve).map_err(SwitchError::SpawnThread)?;
        outcome.recv().expect("the switch thread replies before it exits")?;
        Ok(VirtualSwitch { veth_requests: Some(request_sender), thread: Some(thread) })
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
        let (reply, outcome) = mpsc::channel();
        let request = VethRequest { pid, interface: interface.to_owned(), reply };
        let sender = self.veth_requests.as_ref().expect("the sender exists until the switch is dropped");
        sender.send(request).expect("the switch thread runs as long as the switch exists");
        outcome.recv().expect("the switch thread replies to every request")
    }
}

impl Drop for VirtualSwitch {
    fn drop(&mut self) {
        drop(self.veth_requests.take());
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already been printed, and there is nothing else to clean up.
            let _ = thread.join();
        }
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

/// A request to the switch's thread to connect the network namespace of a process to the bridge.
struct VethRequest {
    pid: u32,
    interface: String,
    reply: mpsc::Sender<Result<(), SwitchError>>,
}

/// The bridge and its netlink handle. Used only on the switch's thread, inside its namespace.
struct Bridge {
    runtime: Runtime,
    netlink: Handle,
    ifindex: u32,
}

impl Bridge {
    fn new() -> Result<Bridge, SwitchError> {
        namespaces::unshare(Flags::NET).map_err(SwitchError::Namespace)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        let runtime = runtime.map_err(SwitchError::Netlink)?;
        let (handle, index) = runtime.block_on(async {
            let (connection, handle, _) = new_connection().map_err(SwitchError::Netlink)?;
            tokio::spawn(connection);
            let add_bridge = handle.link().add(LinkBridge::new(BRIDGE_NAME).build());
            add_bridge.execute().await.map_err(SwitchError::CreateBridge)?;
            let mut links = handle.link().get().match_name(BRIDGE_NAME.to_owned()).execute();
            let bridge = links.try_next().await.map_err(SwitchError::CreateBridge)?;
            let bridge = bridge.ok_or(SwitchError::CreateBridge(rtnetlink::Error::RequestFailed))?;
            drop(links);
            Ok((handle, bridge.header.index))
        })?;
        Ok(Bridge { runtime, netlink: handle, ifindex: index })
    }

    /// Connects a process to the bridge with a new veth pair, whose end at the bridge is named after `number`.
    fn add_veth_pair(&self, number: u32, VethRequest { pid, interface, reply }: VethRequest) {
        let node_end =
            LinkMessageBuilder::<LinkUnspec>::new().name(interface.clone()).setns_by_pid(pid).build();
        let bridge_end = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(format!("port{number}"))
            .controller(self.ifindex)
            // Use the largest MTU here, so that only the node's own end limits the frame size.
            .mtu(MTU_BYTES)
            .up()
            .set_info_data(InfoData::Veth(InfoVeth::Peer(node_end)))
            .build();
        let result = self.runtime.block_on(self.netlink.link().add(bridge_end).execute());
        // The requester may have given up; the veth pair then disappears with its namespace.
        let _ = reply.send(result.map_err(|source| SwitchError::CreateVeth { pid, interface, source }));
    }
}

const BRIDGE_NAME: &str = "switch";

/// MTU of the bridge ports: the largest frame, excluding its header.
const MTU_BYTES: u32 = 9000;
