//! The server of PMI-1 and PMI-2, by which the ranks of an MPICH program find each other. This is a pure state machine.
//!
//! Each rank has a stream. It starts with PMI-1's lines of `KEY=VALUE` words, and `init` can switch to PMI-2, whose
//! messages are a length in six characters and `KEY=VALUE;` pairs. Spawning and the name service are refused.

use std::collections::HashMap;

use itertools::Itertools;

/// The state of all ranks of a step.
#[derive(Debug)]
pub(super) struct Server {
    ranks: Vec<Rank>,
    /// The keys that ranks have put, and the attributes of the job.
    values: HashMap<String, String>,
    node_attributes: HashMap<String, String>,
    name: String,
    /// The bytes to send, each with its rank.
    pub(super) replies: Vec<(usize, Vec<u8>)>,
    /// The status with which a rank has aborted the program.
    pub(super) abort_code: Option<u8>,
}

#[derive(Debug, Default)]
struct Rank {
    input: Vec<u8>,
    speaks_pmi2: bool,
    /// Whether it has called `init`, and not yet `finalize`.
    is_active: bool,
    has_exited: bool,
    /// The request that waits for the other ranks, or for an attribute.
    waiting: Option<Message>,
}

#[derive(Debug, Default)]
struct Message(HashMap<String, String>);

impl Message {
    fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    fn is_barrier(&self) -> bool {
        ["barrier_in", "kvs-fence"].contains(&self.get("cmd"))
    }
}

impl Rank {
    fn next_message(&mut self) -> Option<Message> {
        let (start, end) = if self.speaks_pmi2 {
            let length: usize = str::from_utf8(self.input.get(..LENGTH_BYTES)?).ok()?.trim().parse().ok()?;
            (LENGTH_BYTES, LENGTH_BYTES + length)
        } else {
            (0, self.input.iter().position(|byte| *byte == b'\n')? + 1)
        };
        let text = String::from_utf8_lossy(self.input.get(start..end)?).into_owned();
        self.input.drain(..end);
        // PMI-2 doubles a semicolon in a value.
        let words: Vec<String> = match self.speaks_pmi2 {
            true => text.replace(";;", "\0").split(';').map(|word| word.replace('\0', ";")).collect(),
            false => text.split_whitespace().map(str::to_owned).collect(),
        };
        let pairs = words.iter().map(|word| word.split_once('=').unwrap_or((word, "")));
        Some(Message(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()))
    }
}

impl Server {
    pub(super) fn new(size: usize, name: String) -> Server {
        let values =
            [("PMI_process_mapping", format!("(vector,(0,1,{size}))")), ("universeSize", size.to_string())];
        Server {
            ranks: (0..size).map(|_| Rank::default()).collect(),
            values: values.map(|(key, value)| (key.to_owned(), value)).into(),
            node_attributes: HashMap::new(),
            name,
            replies: Vec::new(),
            abort_code: None,
        }
    }

    pub(super) fn on_input(&mut self, rank: usize, bytes: &[u8]) {
        self.ranks[rank].input.extend(bytes);
        while let Some(message) = self.ranks[rank].next_message() {
            self.handle(rank, message);
        }
        if self.ranks[rank].input.len() > MESSAGE_BYTES_MAX {
            (self.abort_code, self.ranks[rank].input) = (Some(1), Vec::new());
        }
    }

    pub(super) fn on_exit(&mut self, rank: usize) {
        self.ranks[rank].has_exited = true;
    }

    /// Returns a rank that has exited, and for which the others would wait for ever.
    pub(super) fn missing_rank(&self) -> Option<usize> {
        let is_awaited = self.ranks.iter().any(|rank| !rank.has_exited && rank.waiting.is_some());
        self.ranks.iter().position(|rank| rank.has_exited && (rank.is_active || is_awaited))
    }

    fn handle(&mut self, rank: usize, message: Message) {
        let (size, number, name) = (self.ranks.len().to_string(), rank.to_string(), self.name.clone());
        let (key, value) = (message.get("key").to_owned(), message.get("value").to_owned());
        let reply = |server: &mut Server, command: &str, fields: &[(&str, &str)]| {
            server.reply(rank, &message, command, fields)
        };
        match message.get("cmd") {
            "init" => {
                let is_pmi2 = message.get("pmi_version") == "2";
                let (version, subversion) = if is_pmi2 { ("2", "0") } else { ("1", "1") };
                reply(
                    self,
                    "response_to_init",
                    &[("pmi_version", version), ("pmi_subversion", subversion), OK],
                );
                (self.ranks[rank].speaks_pmi2, self.ranks[rank].is_active) = (is_pmi2, true);
            }
            "fullinit" => {
                let fields = [
                    OK,
                    ("pmi-version", "2"),
                    ("pmi-subversion", "0"),
                    ("rank", &number),
                    ("size", &size),
                    ("appnum", "0"),
                ];
                reply(self, "", &[&fields[..], &[("debugged", "FALSE"), ("pmiverbose", "FALSE")]].concat());
            }
            "get_maxes" => reply(
                self,
                "maxes",
                &[OK, ("kvsname_max", "256"), ("keylen_max", "64"), ("vallen_max", "1024")],
            ),
            "get_appnum" => reply(self, "appnum", &[OK, ("appnum", "0")]),
            "get_universe_size" => reply(self, "universe_size", &[OK, ("size", &size)]),
            "get_my_kvsname" => reply(self, "my_kvsname", &[OK, ("kvsname", &name)]),
            "job-getid" => reply(self, "", &[OK, ("jobid", &name)]),
            "put" | "kvs-put" => {
                self.values.insert(key, value);
                reply(self, "put_result", &[OK]);
            }
            "get" => match self.values.get(&key).cloned() {
                Some(value) => reply(self, "get_result", &[OK, ("msg", "success"), ("value", &value)]),
                None => reply(self, "get_result", &[FAILED, ("msg", "key_not_found"), ("value", "unknown")]),
            },
            "kvs-get" | "info-getjobattr" => {
                self.reply_with_value(rank, &message, self.values.get(&key).cloned())
            }
            "info-putnodeattr" => {
                self.node_attributes.insert(key.clone(), value.clone());
                reply(self, "", &[OK]);
                for (other, request) in
                    self.take_waiting(|request| !request.is_barrier() && request.get("key") == key)
                {
                    self.reply_with_value(other, &request, Some(value.clone()));
                }
            }
            "info-getnodeattr" => match self.node_attributes.get(&key).cloned() {
                None if message.get("wait") == "TRUE" => self.ranks[rank].waiting = Some(message),
                value => self.reply_with_value(rank, &message, value),
            },
            _ if message.is_barrier() => {
                self.ranks[rank].waiting = Some(message);
                if self.ranks.iter().all(|rank| rank.waiting.as_ref().is_some_and(Message::is_barrier)) {
                    for (other, request) in self.take_waiting(Message::is_barrier) {
                        self.reply(other, &request, "barrier_out", &[OK]);
                    }
                }
            }
            "finalize" => {
                reply(self, "finalize_ack", &[OK]);
                // The rank may be a script that runs another program.
                (self.ranks[rank].speaks_pmi2, self.ranks[rank].is_active) = (false, false);
            }
            "abort" => self.abort_code = Some(message.get("exitcode").parse().unwrap_or(1).max(1)),
            // A request to spawn has many lines, and ends with this one.
            "" if message.0.contains_key("endcmd") => reply(self, "spawn_result", &[FAILED]),
            "" => {}
            other => reply(self, &other.replace("_name", "_result"), &[FAILED, ("msg", "not_supported")]),
        }
    }

    fn take_waiting(&mut self, is_answered: impl Fn(&Message) -> bool) -> Vec<(usize, Message)> {
        let taken = self.ranks.iter_mut().map(|rank| rank.waiting.take_if(|request| is_answered(request)));
        taken.enumerate().filter_map(|(rank, request)| Some((rank, request?))).collect()
    }

    fn reply_with_value(&mut self, rank: usize, request: &Message, value: Option<String>) {
        match value {
            Some(value) => self.reply(rank, request, "", &[OK, ("found", "TRUE"), ("value", &value)]),
            None => self.reply(rank, request, "", &[OK, ("found", "FALSE")]),
        }
    }

    /// `command` names the reply in PMI-1. In PMI-2 it is named after its request.
    fn reply(&mut self, rank: usize, request: &Message, command: &str, fields: &[(&str, &str)]) {
        let text = if self.ranks[rank].speaks_pmi2 {
            let thread = request.0.get("thrid").map(|id| ("thrid", id.as_str()));
            let pairs = thread
                .iter()
                .chain(fields)
                .map(|(key, value)| format!("{key}={};", value.replace(';', ";;")))
                .join("");
            let body = format!("cmd={}-response;{pairs}", request.get("cmd"));
            format!("{:<LENGTH_BYTES$}{body}", body.len())
        } else {
            format!(
                "cmd={command} {}\n",
                fields.iter().map(|(key, value)| format!("{key}={value}")).join(" ")
            )
        };
        self.replies.push((rank, text.into_bytes()));
    }
}

const OK: (&str, &str) = ("rc", "0");
const FAILED: (&str, &str) = ("rc", "-1");

const LENGTH_BYTES: usize = 6;
const MESSAGE_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(server: &mut Server, rank: usize, text: &str) -> String {
        let framed = if text.ends_with('\n') { text.to_owned() } else { format!("{:<6}{text}", text.len()) };
        framed.bytes().for_each(|byte| server.on_input(rank, &[byte]));
        server
            .replies
            .drain(..)
            .map(|(rank, bytes)| format!("{rank}>{}", String::from_utf8(bytes).unwrap()))
            .collect()
    }

    #[test]
    fn ranks_of_both_versions_share_their_keys_after_a_barrier() {
        let server = &mut Server::new(2, "job".into());
        exchange(server, 0, "cmd=init pmi_version=1 pmi_subversion=1\n");
        exchange(server, 1, "cmd=init pmi_version=2 pmi_subversion=0\n");
        assert!(exchange(server, 1, "cmd=fullinit;pmirank=1;").contains(";rank=1;size=2;"));
        exchange(server, 1, "cmd=kvs-put;key=card;value=a;;b;");
        assert_eq!(exchange(server, 0, "cmd=barrier_in\n"), "");
        let released = "0>cmd=barrier_out rc=0\n1>36    cmd=kvs-fence-response;thrid=7;rc=0;";
        assert_eq!(exchange(server, 1, "cmd=kvs-fence;thrid=7;"), released);
        assert!(exchange(server, 0, "cmd=get kvsname=job key=card\n").ends_with(" value=a;b\n"));
        assert!(exchange(server, 1, "cmd=kvs-get;key=none;").ends_with("found=FALSE;"));
    }

    #[test]
    fn a_rank_is_missed_only_if_another_needs_it() {
        let server = &mut Server::new(2, "job".into());
        server.on_exit(0);
        exchange(server, 1, "cmd=init pmi_version=1\n");
        assert_eq!(server.missing_rank(), None);
        exchange(server, 1, "cmd=barrier_in\n");
        assert_eq!(server.missing_rank(), Some(0));
        exchange(server, 1, "cmd=abort exitcode=3\n");
        assert_eq!(server.abort_code, Some(3));
    }
}
