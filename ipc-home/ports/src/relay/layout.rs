//! Computes which files this node needs for the cluster's ports, as a pure function of the port lists.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use machine::config::parse_node_name;
use transport::NodeId;

use super::nodes::Node;
use crate::names::{ALL_SERVERS_DIR, ANY_SERVER_DIR, Port};

/// A file that the relay creates for a port: a mirror with the home of its port, or a symlink below `any/` or `all/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortFile {
    Socket(NodeId, Port),
    Fifo(NodeId, Port),
    /// A symlink to this path, which is relative to the ports root.
    Symlink(PathBuf),
}

/// Returns the mirrors and symlinks that this node needs, by their path relative to the ports root. No path is below
/// another, so no file is created through a symlink.
pub(super) fn wanted_files<'a>(
    nodes: impl Iterator<Item = &'a Node>,
    (own_id, own_name): (NodeId, &str),
) -> BTreeMap<PathBuf, PortFile> {
    let (mut files, mut servers) = (BTreeMap::new(), Vec::new());
    for Node { member, port_list, is_lost, .. } in nodes {
        let is_own = member.id == own_id;
        if parse_node_name(&member.name).is_err()
            || [ANY_SERVER_DIR, ALL_SERVERS_DIR].contains(&&*member.name)
            || member.name == own_name && !is_own
        {
            continue;
        }
        for port in &port_list.ports {
            let (path, kind) =
                (Path::new(&member.name).join(port.name.path()), port.kind.filter(|_| !is_lost));
            if !is_own && port.is_fifo() && !is_lost {
                files.insert(path.clone(), PortFile::Fifo(member.id, port.clone()));
            } else if !is_own {
                let mirror = Port { kind, has_backlog: false, ..port.clone() };
                files.insert(path.clone(), PortFile::Socket(member.id, mirror));
            }
            if kind.is_some() {
                let link = Path::new(ALL_SERVERS_DIR).join(port.name.path()).join(&member.name);
                files.insert(link, PortFile::Symlink(path.clone()));
                // Ties are broken differently on each node, which spreads the load.
                let tie_breaker = member.id.0[0] ^ own_id.0[0];
                let rank =
                    (member.distance.is_none(), port.has_backlog, !is_own, member.distance, tie_breaker);
                servers.push((rank, &port.name, path));
            }
        }
    }
    servers.sort();
    for (_, name, path) in servers {
        files.entry(Path::new(ANY_SERVER_DIR).join(name.path())).or_insert(PortFile::Symlink(path));
    }
    let mut last_kept = PathBuf::from(own_name);
    files.retain(|path, _| {
        let is_free = !path.starts_with(&last_kept) && !path.starts_with(own_name);
        if is_free {
            last_kept.clone_from(path);
        }
        is_free
    });
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::Member;
    use crate::names::SocketKind;

    fn node(number: u8, name: &str, port: &str) -> Node {
        let (id, distance) = (NodeId([number; 32]), Some(number.into()));
        let mut node = Node::new(Member { id, name: name.into(), ip: [10, 0, 0, number].into(), distance });
        let (name, kind) = (port.to_owned().try_into().unwrap(), Some(SocketKind::Stream));
        node.port_list.ports =
            vec![Port { name, kind, inode: 1, uid: 0, gid: 0, mode: 0o777, has_backlog: false }];
        node
    }

    fn layout_at_n1(nodes: &[Node]) -> BTreeMap<PathBuf, PortFile> {
        wanted_files(nodes.iter(), (NodeId([1; 32]), "n1"))
    }

    #[test]
    fn any_is_the_nearest_server_that_is_idle() {
        let mut nodes = [node(1, "n1", "db"), node(2, "n2", "db"), node(3, "n3", "db")];
        let is_any = |nodes: &[Node], path: &str| {
            layout_at_n1(nodes)[Path::new("any/db")] == PortFile::Symlink(path.into())
        };
        assert!(is_any(&nodes, "n1/db"));
        nodes[0].port_list.ports[0].has_backlog = true;
        assert!(is_any(&nodes, "n2/db"));
        nodes[1].port_list.ports[0].kind = None;
        assert!(is_any(&nodes, "n3/db"));
        nodes[2].member.distance = None;
        assert!(is_any(&nodes, "n1/db"));
    }

    #[test]
    fn nothing_is_created_below_a_symlink_or_in_the_own_directory() {
        let nodes = [
            node(1, "n1", "a"),
            node(2, "n2", "a/b"),
            node(3, "n1", "c"),
            node(4, "..", "d"),
            node(5, "home", "e"),
        ];
        let paths: Vec<PathBuf> = layout_at_n1(&nodes).into_keys().collect();
        assert_eq!(paths, ["all/a/b/n2", "all/a/n1", "any/a", "n2/a/b"].map(PathBuf::from));
    }
}
