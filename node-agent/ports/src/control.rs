//! What the relay is told and asked at its socket. It outlives upgrades of the agent, so these messages never grow.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use machine::sockets;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use transport::NodeId;
use transport::frame::{Reader, Writer};
use transport::text::Text;

use crate::names::{Contact, HOME, Listing, Port};
use crate::users::{Party, Trust, User};

/// The first message of a conversation.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// From the agent, which goes on with [`ToRelay`] and hears [`FromRelay`].
    Attach(NodeId, Vec<Trust>),
    /// Answered by a [`Row`] for each port.
    List,
    /// For whom is your socket with this inode? Answered by an `Option<Party>`.
    Who(u32),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToRelay {
    /// Without a listing the last one holds: an agent that was started anew has heard none.
    Node(Member, Option<Listing>),
    /// All others have left the cluster.
    Members(Vec<NodeId>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromRelay {
    Contact(Contact),
    /// For `homing events`.
    Notice(Text),
}

/// A node, as this one's agent sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Who it is.
    pub id: NodeId,
    /// The name of its directory.
    pub name: String,
    /// Where it is reached.
    pub ip: IpAddr,
    /// The round trip to its agent, in steps so coarse that it seldom changes; `None` while that does not answer.
    pub distance: Option<u32>,
}

/// A port, for those who look.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The name of its home.
    pub home: String,
    /// As it is listed.
    pub port: Port,
    /// `None` if its home does not answer.
    pub usage: Option<Usage>,
}

/// What only its home knows of a port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Usage {
    /// Who holds its socket.
    pub server: Option<Party>,
    /// One for each connection.
    pub clients: Vec<Client>,
    /// From and to other nodes, in the last second; the kernel counts none within one.
    pub messages_per_s: u64,
}

/// One connection to a port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Client {
    /// Who has made it.
    pub party: Party,
    /// Tells it from the others.
    pub inode: u64,
    /// So far, in both directions, if it is relayed.
    pub bytes: Option<u64>,
}

impl Row {
    /// Removes what `uid` may not see. Root and the users who own or serve the port see everything. Other users see their own
    /// connections, the server if they have one, and how many connections there are.
    pub(crate) fn visible_to(mut self, uid: u32) -> Row {
        let Some(usage) = &mut self.usage else { return self };
        let is_own = |party: &Party| party.user.uid == uid;
        if uid == 0 || uid == self.port.uid || usage.server.as_ref().is_some_and(is_own) {
            return self;
        }
        usage.server.take_if(|_| !usage.clients.iter().any(|client| is_own(&client.party)));
        for client in usage.clients.iter_mut().filter(|client| !is_own(&client.party)) {
            let party = Party { node: Text::default(), pid: 0, program: Text::default(), user: User::NOBODY };
            *client = Client { party, inode: 0, bytes: None };
        }
        self
    }
}

impl Usage {
    /// Returns the connections whose clients the user who asked may see.
    pub fn visible_clients(self) -> impl Iterator<Item = Client> {
        self.clients.into_iter().filter(|client| client.inode != 0)
    }
}

/// All ports of the cluster; `root` is the directory of all homes.
///
/// # Errors
/// When the relay breaks off.
pub async fn list(root: &Path) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    let Some((mut reader, _)) = ask(root, &Question::List).await? else { return Ok(rows) };
    while let Some((row, _)) = reader.recv().await.map_err(io::Error::other)? {
        rows.push(row);
    }
    Ok(rows)
}

/// The program that has made a connection which a server of this node has accepted.
///
/// # Errors
/// When it has gone again, or the descriptor is no such connection.
pub async fn who(root: &Path, connection: &impl AsFd) -> io::Result<Party> {
    let peer = || sockets::peer_of(connection).ok_or(io::ErrorKind::NotConnected);
    if let Some((mut reader, _)) = ask(root, &Question::Who(peer()?.inode)).await?
        && let (Some(party), _) =
            reader.recv().await.map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof)?
    {
        return Ok(party);
    }
    // The relay may have closed it and forgotten it meanwhile.
    peer()?;
    Party::behind(connection, &root.join(HOME).read_link()?.to_string_lossy())
}

pub(crate) type Conversation = (Reader<OwnedReadHalf>, Writer<OwnedWriteHalf>);

/// `None` if no relay runs.
pub(crate) async fn ask(root: &Path, question: &Question) -> io::Result<Option<Conversation>> {
    let (reader, writer) = match UnixStream::connect(socket(root)).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        stream => stream?.into_split(),
    };
    let mut writer = Writer::new(writer);
    writer.send(question, &[]).await.map_err(io::Error::other)?;
    Ok(Some((Reader::new(reader), writer)))
}

/// Where the relay answers.
#[must_use]
pub fn socket(root: &Path) -> PathBuf {
    root.join(".relay")
}
