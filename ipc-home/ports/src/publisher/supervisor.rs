//! Connects the agent to its relay, starts the relay if necessary, and sends it updates.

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

use super::{PortPublisher, RelayConfig};
use crate::control::{self, ControlConnection, ControlRequest, FromRelay, ToRelay};
use crate::names::PortList;
use crate::relay::{RELAY_SUBCOMMAND, RelaySettings};

/// The agent's task that keeps the relay running and sends it the cluster's members and port lists.
pub(super) struct RelaySupervisor<'a> {
    pub(super) publisher: &'a PortPublisher,
    pub(super) config: RelayConfig,
    /// This node's port list as the agent sends it to the other nodes.
    pub(super) port_lists: watch::Sender<Option<PortList>>,
    pub(super) warnings: &'a mpsc::Sender<Text>,
    pub(super) own_list: watch::Receiver<PortList>,
    pub(super) cluster: watch::Receiver<super::ClusterPorts>,
}

impl RelaySupervisor<'_> {
    pub(super) async fn run(mut self) {
        let mut last_error = String::new();
        loop {
            let Err(error) = self.attach_or_start().await else { continue };
            let text = format!("ports of other nodes are unreachable: {error}");
            if text != last_error {
                self.log_event(text.as_str().into());
            }
            last_error = text;
            sleep(RELAY_RETRY_DELAY).await;
        }
    }

    /// Serves the connection to a running relay until it ends. If no relay runs, waits until one is needed and starts
    /// it.
    async fn attach_or_start(&mut self) -> io::Result<()> {
        let root = &self.publisher.root;
        let attach = ControlRequest::Attach(self.config.settings.node_id, self.config.trust_rules.clone());
        if let Some(connection) = control::send_request(root, &attach).await? {
            // However the connection ends, the next iteration reattaches or restarts the relay.
            let _ = self.serve_relay(connection).await;
            sleep(RELAY_RESTART_DELAY).await;
            return Ok(());
        }
        self.publisher.update_port_list(|port_list| port_list.relay = None);
        // A leftover socket means that a relay was killed. Start a new one to remove its files.
        while !self.publish_ports().has_relayed_ports()
            && !self.cluster.borrow().port_lists.values().any(|port_list| port_list.has_relayed_ports())
            && !control::socket_path(root).exists()
        {
            self.wait_for_change().await;
        }
        self.start_relay().await
    }

    /// Starts the relay and waits for the byte that it writes once its control socket is ready.
    async fn start_relay(&self) -> io::Result<()> {
        let RelayConfig { program, log, settings, .. } = &self.config;
        let settings = serde_json::to_string::<RelaySettings>(settings)?;
        let mut command = Command::new(program);
        command.args([RELAY_SUBCOMMAND, &settings]).current_dir("/").stdin(Stdio::null());
        let mut child = command.stdout(Stdio::piped()).stderr(File::create(log)?).spawn()?;
        let mut child_stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        tokio::spawn(async move { child.wait().await });
        let ready = child_stdout.read_u8().await;
        ready.map(drop).map_err(|_| io::Error::other(fs::read_to_string(log).unwrap_or_default().trim()))
    }

    /// Sends changes of members and port lists to the relay and receives its warnings, until the connection ends.
    async fn serve_relay(&mut self, (mut reader, mut writer): ControlConnection) -> Result<(), FrameError> {
        let Some((FromRelay::Contact(contact), _)) = reader.recv().await? else { return Ok(()) };
        self.publisher.update_port_list(|port_list| port_list.relay = Some(contact));
        let mut published = BTreeMap::new();
        loop {
            let (own_list, cluster) =
                (self.own_list.borrow_and_update().clone(), self.cluster.borrow_and_update().clone());
            for member in &cluster.members {
                let port_list = match member.id == self.config.settings.node_id {
                    true => Some(&own_list),
                    false => cluster.port_lists.get(&member.id).map(AsRef::as_ref),
                };
                let state = (member.clone(), port_list.map(|port_list| port_list.version));
                if published.insert(member.id, state.clone()) != Some(state) {
                    writer.send(&ToRelay::Node(member.clone(), port_list.cloned()), &[]).await?;
                }
            }
            if !cluster.members.is_empty() {
                let ids = cluster.members.iter().map(|member| member.id).collect();
                writer.send(&ToRelay::Members(ids), &[]).await?;
            }
            self.publish_ports();
            tokio::select! {
                () = self.wait_for_change() => {}
                received = reader.recv() => match received? {
                    Some((FromRelay::Notice(text), _)) => self.log_event(text),
                    _ => return Ok(()),
                },
            }
        }
    }

    /// Publishes this node's port list to the other nodes if it has changed, and returns it.
    fn publish_ports(&self) -> PortList {
        let own_list = self.own_list.borrow().clone();
        self.port_lists.send_if_modified(|published| {
            let previous = published.replace(own_list.clone());
            previous.is_none_or(|previous| previous.version != own_list.version)
        });
        own_list
    }

    async fn wait_for_change(&mut self) {
        // These cannot fail, because the publisher owns the senders.
        tokio::select! {
            _ = self.own_list.changed() => {}
            _ = self.cluster.changed() => {}
        }
    }

    fn log_event(&self, text: Text) {
        // If the channel is full, drop the notice: the first ones of a flood are enough.
        let _ = self.warnings.try_send(text);
    }
}

const RELAY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Delay before restarting the relay, so that one that always exits immediately cannot hog a CPU.
const RELAY_RESTART_DELAY: Duration = Duration::from_millis(100);
