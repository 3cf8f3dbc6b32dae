//! The relay's socket, where the agent tells it of the cluster and users ask about ports.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::frame::{FrameError, Reader, Writer};

use super::protocol::Opening;
use super::{Relay, home};
use crate::control::{Conversation, FromRelay, Question, Row, Usage};
use crate::names::{Contact, Name};

pub(super) async fn serve(relay: &Rc<Relay>, listener: UnixListener) {
    let mut places = HashMap::new();
    loop {
        let accepted =
            listener.accept().await.and_then(|(stream, _)| Ok((stream.peer_cred()?.uid(), stream)));
        let Ok((uid, stream)) = accepted else {
            sleep(ACCEPT_AGAIN).await;
            continue;
        };
        let places =
            Rc::clone(places.entry(uid).or_insert_with(|| Rc::new(Semaphore::new(QUESTIONS_PER_USER_MAX))));
        let (relay, (reader, writer)) = (Rc::clone(relay), stream.into_split());
        spawn_local(async move {
            if let Ok(_place) = places.try_acquire() {
                // Whoever has gone needs no answer.
                let _ = answer(&relay, uid, (Reader::new(reader), Writer::new(writer))).await;
            }
        });
    }
}

async fn answer(
    relay: &Rc<Relay>,
    uid: u32,
    (mut reader, mut writer): Conversation,
) -> Result<(), FrameError> {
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
        Some(Question::Who(inode)) => writer.send(&relay.tickets.client(inode.into()), &[]).await,
        Some(Question::List) => {
            for row in list(relay).await {
                writer.send(&row, &[]).await?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

async fn list(relay: &Rc<Relay>) -> Vec<Row> {
    let homes: Vec<_> =
        relay.nodes.known.borrow().values().map(|node| (node.member.clone(), node.listing.clone())).collect();
    let asked =
        homes.into_iter().filter(|(_, listing)| listing.needs_relays()).map(async |(member, listing)| {
            let mut usage = timeout(USAGE_MAX, usage(relay, member.id)).await.unwrap_or_default();
            listing.ports.into_iter().map(move |port| Row {
                home: member.name.clone(),
                usage: usage.remove(&port.name),
                port,
            })
        });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn usage(relay: &Rc<Relay>, node: NodeId) -> HashMap<Name, Usage> {
    if node == relay.settings.node_id {
        return home::usage(relay).await;
    }
    let mut all = HashMap::new();
    if let Ok((_, mut answers)) = relay.open(node, Opening::Usage).await {
        while let Ok(Some(((name, usage), _))) = answers.frames.recv().await {
            all.insert(name, usage);
        }
    }
    all
}

const QUESTIONS_PER_USER_MAX: usize = 64;
const USAGE_MAX: Duration = Duration::from_secs(3);
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
