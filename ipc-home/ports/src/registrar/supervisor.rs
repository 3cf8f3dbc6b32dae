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

use super::{Registrar, RelayConfig};
use crate::control::{self, ControlConnection, ControlRequest, FromRelay, ToRelay};
use crate::names::Listing;
use crate::relay::{RELAY_VERB, Settings};

/// The agent's task that keeps the relay running and sends it the cluster's members and port lists.
pub(super) struct Supervisor<'a> {
    pub(super) registrar: &'a Registrar,
    pub(super) config: RelayConfig,
    /// This node's port list as the agent sends it to the other nodes.
    pub(super) listings: watch::Sender<Option<Listing>>,
    pub(super) notices: &'a mpsc::Sender<Text>,
    pub(super) own_listing: watch::Receiver<Listing>,
    pub(super) cluster: watch::Receiver<super::ClusterPorts>,
}

impl Supervisor<'_> {
    pub(super) async fn run(mut self) {
        let mut last_error = String::new();
        loop {
            let Err(error) = self.attach_or_start().await else { continue };
            let text = format!("ports of other nodes are unreachable: {error}");
            if text != last_error {
                self.notify_users(text.as_str().into());
            }
            last_error = text;
            sleep(RETRY_DELAY).await;
        }
    }

    async fn attach_or_start(&mut self) -> io::Result<()> {
        let root = &self.registrar.root;
        let attach = ControlRequest::Attach(self.config.settings.node_id, self.config.trust.clone());
        if let Some(connection) = control::send_request(root, &attach).await? {
            // However the connection ends, the next iteration reattaches or restarts the relay.
            let _ = self.run_session(connection).await;
            sleep(RESTART_DELAY).await;
            return Ok(());
        }
        self.registrar.update_listing(|listing| listing.relay = None);
        // A leftover socket means that a relay was killed. Start a new one to remove its files.
        while !self.publish().needs_relays()
            && !self.cluster.borrow().listings.values().any(|listing| listing.needs_relays())
            && !control::socket_path(root).exists()
        {
            self.wait_for_change().await;
        }
        self.start().await
    }

    /// Starts the relay and waits for the byte that it writes once its control socket is ready.
    async fn start(&self) -> io::Result<()> {
        let RelayConfig { program, log, settings, .. } = &self.config;
        let settings = serde_json::to_string::<Settings>(settings)?;
        let mut command = Command::new(program);
        command.args([RELAY_VERB, &settings]).current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.stderr(File::create(log)?).spawn()?;
        let mut child_stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        tokio::spawn(async move { child.wait().await });
        let ready = child_stdout.read_u8().await;
        ready.map(drop).map_err(|_| io::Error::other(fs::read_to_string(log).unwrap_or_default().trim()))
    }

    async fn run_session(&mut self, (mut reader, mut writer): ControlConnection) -> Result<(), FrameError> {
        let Some((FromRelay::Contact(contact), _)) = reader.recv().await? else { return Ok(()) };
        self.registrar.update_listing(|listing| listing.relay = Some(contact));
        let mut published = BTreeMap::new();
        loop {
            let (own_listing, cluster) =
                (self.own_listing.borrow_and_update().clone(), self.cluster.borrow_and_update().clone());
            for member in &cluster.members {
                let listing = match member.id == self.config.settings.node_id {
                    true => Some(&own_listing),
                    false => cluster.listings.get(&member.id).map(AsRef::as_ref),
                };
                let state = (member.clone(), listing.map(|listing| listing.version));
                if published.insert(member.id, state.clone()) != Some(state) {
                    writer.send(&ToRelay::Node(member.clone(), listing.cloned()), &[]).await?;
                }
            }
            if !cluster.members.is_empty() {
                let ids = cluster.members.iter().map(|member| member.id).collect();
                writer.send(&ToRelay::Members(ids), &[]).await?;
            }
            self.publish();
            tokio::select! {
                () = self.wait_for_change() => {}
                received = reader.recv() => match received? {
                    Some((FromRelay::Notice(text), _)) => self.notify_users(text),
                    _ => return Ok(()),
                },
            }
        }
    }

    /// Publishes this node's listing to the other nodes if it has changed, and returns it.
    fn publish(&self) -> Listing {
        let own_listing = self.own_listing.borrow().clone();
        self.listings.send_if_modified(|published| {
            let previous = published.replace(own_listing.clone());
            previous.is_none_or(|previous| previous.version != own_listing.version)
        });
        own_listing
    }

    async fn wait_for_change(&mut self) {
        // These cannot fail, because the registrar owns the senders.
        tokio::select! {
            _ = self.own_listing.changed() => {}
            _ = self.cluster.changed() => {}
        }
    }

    fn notify_users(&self, text: Text) {
        // If the channel is full, drop the notice: the first ones of a flood are enough.
        let _ = self.notices.try_send(text);
    }
}

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Delay before restarting the relay, so that one that always exits immediately cannot hog a CPU.
const RESTART_DELAY: Duration = Duration::from_millis(100);
