//! Attaches to the relay, starting it if necessary, and sends it updates.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use transport::frame::FrameError;
use transport::text::Text;

use super::{Orders, Registrar};
use crate::control::{self, Conversation, FromRelay, Question, ToRelay};
use crate::names::Listing;
use crate::relay::{RELAY_VERB, Settings};

pub(super) async fn run(
    registrar: &Registrar,
    orders: &Orders,
    listings: &watch::Sender<Option<Listing>>,
    notices: &mpsc::Sender<Text>,
) {
    let mut supervisor = Supervisor {
        registrar,
        orders,
        listings,
        notices,
        own: registrar.own.subscribe(),
        others: registrar.others.subscribe(),
    };
    let mut last_error = String::new();
    loop {
        if let Err(error) = supervisor.step().await {
            let text = format!("ports of other nodes are unreachable: {error}");
            if text != last_error {
                supervisor.note(text.as_str().into());
            }
            last_error = text;
            sleep(RETRY).await;
        }
    }
}

struct Supervisor<'a> {
    registrar: &'a Registrar,
    orders: &'a Orders,
    listings: &'a watch::Sender<Option<Listing>>,
    notices: &'a mpsc::Sender<Text>,
    own: watch::Receiver<Listing>,
    others: watch::Receiver<super::Others>,
}

impl Supervisor<'_> {
    async fn step(&mut self) -> io::Result<()> {
        let root = &self.registrar.root;
        let attach = Question::Attach(self.orders.settings.node_id, self.orders.trust.clone());
        if let Some(conversation) = control::ask(root, &attach).await? {
            // However the connection ends, the next iteration reattaches or restarts the relay.
            let _ = self.converse(conversation).await;
            sleep(AFTER_AN_END).await;
            return Ok(());
        }
        self.registrar.revise(|listing| listing.relay = None);
        // A leftover socket means that a relay was killed. Start a new one to remove its files.
        while !self.publish().needs_relays()
            && !self.others.borrow().listings.values().any(|listing| listing.needs_relays())
            && !control::socket(root).exists()
        {
            self.changed().await;
        }
        self.start().await
    }

    /// Starts the relay and waits for the byte that it writes once its control socket is ready.
    async fn start(&self) -> io::Result<()> {
        let Orders { program, log, settings, .. } = self.orders;
        let settings = serde_json::to_string::<Settings>(settings)?;
        let mut command = Command::new(program);
        command.args([RELAY_VERB, &settings]).current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.stderr(File::create(log)?).spawn()?;
        let mut said = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        tokio::spawn(async move { child.wait().await });
        said.read_u8()
            .await
            .map(drop)
            .map_err(|_| io::Error::other(fs::read_to_string(log).unwrap_or_default().trim()))
    }

    async fn converse(&mut self, (mut reader, mut writer): Conversation) -> Result<(), FrameError> {
        let Some((FromRelay::Contact(contact), _)) = reader.recv().await? else { return Ok(()) };
        self.registrar.revise(|listing| listing.relay = Some(contact));
        let mut told = BTreeMap::new();
        loop {
            let (own, others) =
                (self.own.borrow_and_update().clone(), self.others.borrow_and_update().clone());
            for member in &others.members {
                let listing = match member.id == self.orders.settings.node_id {
                    true => Some(&own),
                    false => others.listings.get(&member.id).map(AsRef::as_ref),
                };
                let state = (member.clone(), listing.map(|listing| listing.edition));
                if told.insert(member.id, state.clone()) != Some(state) {
                    writer.send(&ToRelay::Node(member.clone(), listing.cloned()), &[]).await?;
                }
            }
            if !others.members.is_empty() {
                writer
                    .send(&ToRelay::Members(others.members.iter().map(|member| member.id).collect()), &[])
                    .await?;
            }
            self.publish();
            tokio::select! {
                () = self.changed() => {}
                heard = reader.recv() => match heard? {
                    Some((FromRelay::Notice(text), _)) => self.note(text),
                    _ => return Ok(()),
                },
            }
        }
    }

    /// Publishes this node's listing to the other nodes if it has changed, and returns it.
    fn publish(&self) -> Listing {
        let own = self.own.borrow().clone();
        self.listings.send_if_modified(|told| {
            told.replace(own.clone()).is_none_or(|former| former.edition != own.edition)
        });
        own
    }

    async fn changed(&mut self) {
        // These cannot fail, because the registrar owns the senders.
        tokio::select! {
            _ = self.own.changed() => {}
            _ = self.others.changed() => {}
        }
    }

    fn note(&self, text: Text) {
        // If the channel is full, drop the notice: the first ones of a flood are enough.
        let _ = self.notices.try_send(text);
    }
}

const RETRY: Duration = Duration::from_secs(2);

/// Delay before restarting the relay, so that one that always exits immediately cannot hog a CPU.
const AFTER_AN_END: Duration = Duration::from_millis(100);
