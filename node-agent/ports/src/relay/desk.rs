//! Serves the relay's control socket, where the agent sends cluster updates and users query ports.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use machine::client::ClientStream;
use machine::shares::Shares;
use machine::sockets::{self, Open};
use tokio::net::UnixListener;
use tokio::net::unix::UCred;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::frame::{FrameError, Reader, Writer};

use super::protocol::Opening;
use super::{Relay, home};
use crate::control::{FromRelay, Question, Row, Usage};
use crate::names::{Contact, Name};
use crate::users::Party;

pub(super) async fn serve(relay: &Rc<Relay>, listener: UnixListener) {
    let [of_root, of_others] = [(); 2].map(|()| Shares::new(QUESTIONS_MAX, QUESTIONS_PER_USER_MAX));
    loop {
        let Ok((stream, caller)) = ClientStream::accept(&listener).await else {
            sleep(ACCEPT_AGAIN).await;
            continue;
        };
        let places = if caller.uid() == 0 { &of_root } else { &of_others };
        let Ok(place) = places.claim(caller.uid(), 1) else { continue };
        let relay = Rc::clone(relay);
        spawn_local(async move {
            // Ignore errors: a client that has disconnected needs no reply.
            let _ = answer(&relay, caller, &stream).await;
            drop(place);
        });
    }
}

async fn answer(relay: &Rc<Relay>, caller: UCred, stream: &ClientStream) -> Result<(), FrameError> {
    let (uid, mut reader, mut writer) = (caller.uid(), Reader::new(stream), Writer::new(stream));
    match reader.recv().await?.map(|(question, _)| question) {
        Some(Question::Attach(node, trust)) if uid == rustix::process::geteuid().as_raw() => {
            if node != relay.settings.node_id {
                relay.dismissed.notify_one();
                return Ok(());
            }
            relay.trust.replace(trust);
            let mut notices = relay.agent.lock().await;
            let contact =
                Contact { udp_port: relay.endpoint.local_addr().port(), key: relay.endpoint.key_hash() };
            writer.send(&FromRelay::Contact(contact), &[]).await?;
            loop {
                tokio::select! {
                    Some(text) = notices.recv() => writer.send(&FromRelay::Notice(text), &[]).await?,
                    news = reader.recv() => match news? {
                        Some((news, _)) => relay.learn(news),
                        None => return Ok(()),
                    },
                }
            }
        }
        Some(Question::Who(inode)) => writer.send(&who(relay, caller, inode).await, &[]).await,
        Some(Question::List) => {
            for row in list(relay, uid).await {
                writer.send(&row.visible_to(uid), &[]).await?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Identifies a client, but only to root, to the client's own user, and to the process that holds its connection.
async fn who(relay: &Relay, caller: UCred, inode: u32) -> Option<Party> {
    let client = relay.tickets.client(inode.into())?;
    if [0, client.user.uid].contains(&caller.uid()) {
        return Some(client);
    }
    let has_connection = move || {
        let connection = Open::Socket(sockets::by_inode(inode)?.peer?.into());
        sockets::open_in(caller.pid()?.unsigned_abs()).find(|(_, open)| *open == connection)
    };
    spawn_blocking(has_connection).await.ok()?.map(|_| client)
}

async fn list(relay: &Rc<Relay>, uid: u32) -> Vec<Row> {
    let homes: Vec<_> =
        relay.nodes.known.borrow().values().map(|node| (node.member.clone(), node.listing.clone())).collect();
    let asked =
        homes.into_iter().filter(|(_, listing)| listing.needs_relays()).map(async |(member, listing)| {
            let mut usage = timeout(USAGE_MAX, usage(relay, uid, member.id)).await.unwrap_or_default();
            listing.ports.into_iter().map(move |port| Row {
                home: member.name.clone(),
                usage: usage.remove(&port.name),
                port,
            })
        });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn usage(relay: &Rc<Relay>, uid: u32, node: NodeId) -> HashMap<Name, Usage> {
    if node == relay.settings.node_id {
        return home::usage(relay).await;
    }
    let mut all = HashMap::new();
    if let Ok((_, mut answers)) = relay.open(node, uid, Opening::Usage).await {
        while let Ok(Some(((name, usage), _))) = answers.frames.recv().await {
            all.insert(name, usage);
        }
    }
    all
}

const QUESTIONS_PER_USER_MAX: u64 = 64;

/// Limit of concurrent requests for all users together. Root is counted separately, so that the agent can always
/// connect.
const QUESTIONS_MAX: u64 = 1024;

const USAGE_MAX: Duration = Duration::from_secs(3);
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
