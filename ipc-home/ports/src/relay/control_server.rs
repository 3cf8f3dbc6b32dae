//! Serves the relay's control socket, where the agent sends cluster updates and users query ports.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use machine::client::ClientStream;
use machine::shares::Quotas;
use machine::sockets::{self, FdTarget};
use tokio::net::UnixListener;
use tokio::net::unix::UCred;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::frame::{FrameError, Reader, Writer};

use super::nodes::Node;
use super::protocol::StreamHeader;
use super::{Relay, home};
use crate::control::{ControlRequest, FromRelay, Member, PortRow, PortUsage};
use crate::names::{Port, PortList, PortName, RelayContact};
use crate::users::PeerProcess;

pub(super) async fn serve(relay: &Rc<Relay>, listener: UnixListener) {
    let [root_slots, user_slots] = [(); 2].map(|()| Quotas::new(CONTROL_REQUESTS_MAX, REQUESTS_PER_USER_MAX));
    loop {
        let Ok((stream, caller)) = ClientStream::accept(&listener).await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let slots = if caller.uid() == 0 { &root_slots } else { &user_slots };
        let Ok(slot) = slots.claim(caller.uid(), 1) else { continue };
        let relay = Rc::clone(relay);
        spawn_local(async move {
            // Ignore errors: a client that has disconnected needs no reply.
            let _ = handle_request(&relay, caller, &stream).await;
            drop(slot);
        });
    }
}

async fn handle_request(relay: &Rc<Relay>, caller: UCred, stream: &ClientStream) -> Result<(), FrameError> {
    let (uid, mut reader, mut writer) = (caller.uid(), Reader::new(stream), Writer::new(stream));
    match reader.recv().await?.map(|(request, _)| request) {
        Some(ControlRequest::Attach(node, trust)) if uid == rustix::process::geteuid().as_raw() => {
            if node != relay.settings.node_id {
                relay.node_id_changed.notify_one();
                return Ok(());
            }
            relay.trust_rules.replace(trust);
            let mut notices = relay.warning_receiver.lock().await;
            let contact =
                RelayContact { udp_port: relay.endpoint.local_addr().port(), key: relay.endpoint.key_hash() };
            writer.send(&FromRelay::Contact(contact), &[]).await?;
            loop {
                tokio::select! {
                    Some(text) = notices.recv() => writer.send(&FromRelay::Notice(text), &[]).await?,
                    update = reader.recv() => match update? {
                        Some((update, _)) => relay.apply_update(update),
                        None => return Ok(()),
                    },
                }
            }
        }
        Some(ControlRequest::IdentifyClient(inode)) => {
            writer.send(&identify_client(relay, caller, inode).await, &[]).await
        }
        Some(ControlRequest::List) => {
            for row in list_ports(relay, uid).await {
                let row = row.visible_to(uid);
                let tail = row.usage.as_ref().map(PortUsage::encode_tail).unwrap_or_default();
                writer.send(&row, &tail).await?;
            }
            Ok(())
        }
        Some(ControlRequest::SentTraffic) if uid == rustix::process::geteuid().as_raw() => {
            writer.send(&relay.nodes.sent_traffic(), &[]).await
        }
        _ => Ok(()),
    }
}

/// Returns the remote client behind the relay's socket with this inode, but only to root, to the client's own user, and
/// to the server that holds the connection.
async fn identify_client(relay: &Relay, caller: UCred, inode: u32) -> Option<PeerProcess> {
    let client = relay.shared.remote_client(inode.into())?;
    if [0, client.user.uid].contains(&caller.uid()) {
        return Some(client);
    }
    let has_connection = move || {
        let connection = FdTarget::Socket(sockets::unix_socket_by_inode(inode)?.peer_inode?.into());
        sockets::fd_targets(caller.pid()?.unsigned_abs()).find(|(_, open)| *open == connection)
    };
    spawn_blocking(has_connection).await.ok()?.map(|_| client)
}

async fn list_ports(relay: &Rc<Relay>, uid: u32) -> Vec<PortRow> {
    let home = |node: &Node| (node.member.clone(), node.port_list.clone());
    let homes: Vec<_> = relay.nodes.by_id.borrow().values().map(home).collect();
    let rows_of_home = async |(member, port_list): (Member, PortList)| {
        let mut usage = timeout(USAGE_TIMEOUT, query_usage(relay, uid, member.id)).await.unwrap_or_default();
        let row =
            move |port: Port| PortRow { home: member.name.clone(), usage: usage.remove(&port.name), port };
        port_list.ports.into_iter().map(row)
    };
    let queries = homes.into_iter().filter(|(_, port_list)| port_list.has_relayed_ports()).map(rows_of_home);
    join_all(queries).await.into_iter().flatten().collect()
}

async fn query_usage(relay: &Rc<Relay>, uid: u32, node: NodeId) -> HashMap<PortName, PortUsage> {
    if node == relay.settings.node_id {
        return home::collect_usage(relay).await;
    }
    let mut all = HashMap::new();
    if let Ok((_, mut replies)) = relay.open_stream(node, uid, StreamHeader::Usage).await {
        while let Ok(Some(((name, usage), tail))) =
            replies.frame_receiver.recv::<(PortName, PortUsage)>().await
        {
            all.insert(name, usage.with_tail(&tail));
        }
    }
    all
}

const REQUESTS_PER_USER_MAX: u64 = 64;

/// Limit of concurrent requests for all users together. Root is counted separately, so that the agent can always
/// connect.
const CONTROL_REQUESTS_MAX: u64 = 1024;

const USAGE_TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
