//! Looks up the nodes of the cluster, including this one, by name, ID or number.

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use policy::balance::NodeNumber;
use transport::NodeId;

use super::Peers;

impl Peers {
    /// Returns the ID of the node with this name.
    ///
    /// # Errors
    /// `NotFound`, with a list of the existing node names.
    pub(crate) fn id_of(&self, name: &str) -> Result<NodeId, Failure> {
        if name == self.own_name {
            return Ok(self.me);
        }
        self.members.by_name(name).map(|member| member.id).ok_or_else(|| {
            let mut names: Vec<&str> = self.members.iter().map(|member| member.name.as_str()).collect();
            names.push(&self.own_name);
            names.sort_unstable();
            let why = format!("the nodes are {}", names.join(", "));
            Failure::new(ExitCode::NotFound, format!("no node is named {name}"), why)
                .with_advice("homing nodes")
        })
    }

    /// Returns the name of a present or former member, or else the ID.
    pub(crate) fn name_of(&self, id: NodeId) -> String {
        if id == self.me {
            return self.own_name.clone();
        }
        let former =
            || self.cluster_state().queue.ledger().former_node_name(node_number(id)).map(str::to_owned);
        self.members
            .get(id)
            .map(|member| member.name.clone())
            .or_else(former)
            .unwrap_or_else(|| id.to_string())
    }

    pub(crate) fn id_of_number(&self, number: NodeNumber) -> Option<NodeId> {
        self.members.iter().map(|member| member.id).chain([self.me]).find(|id| node_number(*id) == number)
    }

    /// Returns the name of the node with this number, or the number if it is not a member.
    pub(crate) fn name_of_number(&self, number: NodeNumber) -> String {
        self.id_of_number(number).map_or_else(|| number.to_string(), |id| self.name_of(id))
    }
}
