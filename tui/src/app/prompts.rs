//! Builds the dialogs that say what an action will do.

use itertools::Itertools;
use protocol::view::{NodeState, Process, ProcessRef};
use strum::VariantArray;

use super::App;
use super::dialog::{Dialog, Menu, MenuItem};
use crate::data::jobs::job_number;
use crate::event::MoveOption;
use crate::format::{counted, format_bytes, format_cores, format_downtime, short_command};
use crate::request::{Request, Signal};
use crate::tables::jobs::job_name;
use crate::text::{Text, clip};
use crate::theme::Tone;

/// Maximum length of a command or a job's name in a question.
const NAME_CHARACTERS_MAX: usize = 30;

const PINS_NOTE: &str = "Load balancing then leaves it there until it is unpinned.";

impl App {
    /// Opens a confirmation. Enter declines a request that cannot be undone.
    pub(super) fn ask_to_confirm(&mut self, request: Request) {
        let Some((question, effect)) = self.describe_request(&request) else { return };
        let is_final = matches!(
            request,
            Request::Signal { .. } | Request::Cancel { .. } | Request::Drain { drains: true, .. }
        );
        self.dialog =
            Some(Dialog::Confirm { request, question, effect, yes: !is_final, opened: self.since_start });
    }

    pub(super) fn open_signal_menu(&mut self) {
        let Some(process) = self.selected_process().map(Process::id) else { return };
        let item = |&signal: &Signal| MenuItem {
            label: Text::plain(format!("{:<5} {}", signal.to_string(), signal.effect())),
            request: Ok(Request::Signal { process: process.clone(), signal }),
        };
        let items = Signal::VARIANTS.iter().map(item).collect();
        let title = format!("Signal for {}", self.name_process(&process));
        self.dialog = Some(Dialog::Menu(Menu { title, items, verb: "choose", ..Menu::default() }));
    }

    /// Opens the menu of nodes, and returns the request for their ranking.
    pub(super) fn open_move_menu(&mut self) -> Option<Request> {
        let process = self.movable_process()?;
        let job = self.selected_job();
        let of_job = self.job_processes().into_iter().filter_map(|process| process.rss_bytes);
        let rss_bytes = of_job.reduce(u64::saturating_add).or(process.rss_bytes);
        let memory = rss_bytes.map(|bytes| format!(", with {} of memory to send", format_bytes(bytes)));
        let pause =
            process.last_pause_us.map(|us| format!(" Its last move paused it for {}.", format_downtime(us)));
        let intro = format!(
            "It runs at {}{}.{} {PINS_NOTE}",
            process.at,
            memory.unwrap_or_default(),
            pause.unwrap_or_default()
        );
        let process = process.id();
        let title = match &job {
            Some(job) => format!("Move all processes of {}", self.name_job(job)),
            None => format!("Move {}", self.name_process(&process)),
        };
        self.dialog = Some(Dialog::Menu(Menu {
            title,
            intro,
            verb: "move",
            awaits: Some(process.clone()),
            job,
            ..Menu::default()
        }));
        Some(Request::MoveOptions { process })
    }

    /// Lists the nodes in the menu that waits for them. Once it is filled, its rows do not change under the user.
    pub(super) fn fill_move_menu(&mut self, process: &ProcessRef, options: &[MoveOption]) {
        let name_width =
            options.iter().map(|option| option.node.len()).max().unwrap_or(0).min(NAME_CHARACTERS_MAX);
        let job = self.menu_awaiting(process).and_then(|menu| menu.job.clone());
        let items = options
            .iter()
            .map(|option| self.move_item(process, job.as_deref(), option, name_width))
            .collect();
        if let Some(menu) = self.menu_awaiting(process) {
            (menu.items, menu.awaits) = (items, None);
        }
    }

    /// Lists the nodes by their idle cores, because the process's home could not rank them.
    pub(super) fn fill_move_menu_unranked(&mut self, process: &ProcessRef, error: &str) {
        let Some(menu) = self.menu_awaiting(process) else { return };
        menu.intro.push_str(&format!("\nThe nodes could not be checked: {error}"));
        let at = self.data.find(process).map(|process| &process.at);
        let nodes = self.data.view.nodes.iter().zip(&self.data.cores.idle);
        let options: Vec<MoveOption> = nodes
            .filter(|(node, _)| node.state != NodeState::Lost && Some(&node.name) != at)
            .sorted_by(|(_, left), (_, right)| right.unwrap_or(0.0).total_cmp(&left.unwrap_or(0.0)))
            .map(|(node, _)| MoveOption { node: node.name.clone(), ..MoveOption::default() })
            .collect();
        self.fill_move_menu(process, &options);
    }

    fn menu_awaiting(&mut self, process: &ProcessRef) -> Option<&mut Menu> {
        match &mut self.dialog {
            Some(Dialog::Menu(menu)) if menu.awaits.as_ref() == Some(process) => Some(menu),
            _ => None,
        }
    }

    fn move_item(
        &self,
        process: &ProcessRef,
        job: Option<&str>,
        option: &MoveOption,
        name_width: usize,
    ) -> MenuItem {
        let name = format!("{:<name_width$}  ", option.node);
        if let Some(refusal) = &option.refusal {
            let label = Text::new(name, Tone::Dim).and(format!("no: {refusal}"), Tone::Warning);
            return MenuItem { label, request: Err(refusal.clone()) };
        }
        let mut facts = Vec::new();
        let mut nodes = self.data.view.nodes.iter().zip(&self.data.cores.idle);
        if let Some((node, idle)) = nodes.find(|(node, _)| node.name == option.node) {
            facts.extend(idle.map(|idle| format!("{} of {} cores idle", format_cores(idle), node.cpus)));
            let memory = node.mem_total_bytes.zip(node.mem_used_bytes);
            facts.extend(
                memory.map(|(total, used)| format!("{} free", format_bytes(total.saturating_sub(used)))),
            );
        }
        facts.extend((option.node == process.home).then(|| "its home".to_owned()));
        facts.extend(Some(option.note.clone()).filter(|note| !note.is_empty()));
        let node = option.node.clone();
        let request = match job {
            Some(job) => Request::MoveJob { job: job.to_owned(), node },
            None => Request::Move { process: process.clone(), node },
        };
        MenuItem {
            label: Text::new(name, Tone::Strong).and(facts.join(", "), Tone::Plain),
            request: Ok(request),
        }
    }

    /// Returns the question for a request that changes something, and its effect.
    fn describe_request(&self, request: &Request) -> Option<(String, String)> {
        let (question, effect) = match request {
            Request::Move { process, node } => {
                (format!("Move {} to {node}?", self.name_process(process)), PINS_NOTE)
            }
            Request::MoveJob { job, node } => {
                (format!("Move all processes of {} to {node}?", self.name_job(job)), PINS_NOTE)
            }
            Request::UnpinJob { job, .. } => {
                (format!("Unpin {}?", self.name_job(job)), "Load balancing may move its processes again.")
            }
            Request::Home { process } => (format!("Bring {} home?", self.name_process(process)), PINS_NOTE),
            Request::Pin { process, pins: true } => (
                format!("Pin {}?", self.name_process(process)),
                "Load balancing no longer moves any process of its run or job.",
            ),
            Request::Pin { process, pins: false } => {
                (format!("Unpin {}?", self.name_process(process)), "Load balancing may move it again.")
            }
            Request::Signal { process, signal } => {
                (format!("Send {signal} to {}?", self.name_process(process)), signal.effect())
            }
            Request::Drain { node, drains: true } => (
                format!("Drain {node}?"),
                "Guest processes and its own unpinned programs migrate away, and it accepts no new ones.",
            ),
            Request::Drain { node, drains: false } => {
                (format!("Undrain {node}?"), "It accepts processes again.")
            }
            Request::Block { node, blocks: true } => {
                (format!("Block {node}?"), "It accepts no new guest processes; the current ones stay.")
            }
            Request::Block { node, blocks: false } => {
                (format!("Unblock {node}?"), "It accepts guest processes again.")
            }
            Request::Cancel { job } => (
                format!("Cancel {}?", self.name_job(job)),
                "What runs is terminated, and what waits never starts.",
            ),
            Request::Hold { job } => {
                (format!("Hold {}?", self.name_job(job)), "No more tasks start; running ones continue.")
            }
            Request::Resume { job } => {
                (format!("Resume {}?", self.name_job(job)), "Its waiting tasks may start again.")
            }
            Request::RerunFailed { job } => (
                format!("Run {} again?", self.name_job(job)),
                "A new job gets the tasks that did not succeed.",
            ),
            Request::MoveOptions { .. } | Request::Why { .. } | Request::Quit => return None,
        };
        Some((question, effect.to_owned()))
    }

    fn name_process(&self, process: &ProcessRef) -> String {
        let command = self.data.find(process).map_or("", |process| short_command(&process.command));
        format!("{} {}", process.pid, clip(command, NAME_CHARACTERS_MAX))
    }

    fn name_job(&self, id: &str) -> String {
        let number = job_number(id);
        let noun = if number == id { "job" } else { "task" };
        let Some(job) = self.data.jobs.list.rows.iter().find(|job| job.id == number) else {
            return format!("{noun} {id}");
        };
        let unfinished = u64::from(job.running) + u64::from(job.waiting);
        let is_active_array = number == id && job.array.is_some() && unfinished > 0;
        let tasks = if is_active_array {
            format!(", with {}", counted(unfinished, "unfinished task"))
        } else {
            String::new()
        };
        format!("{noun} {id} ({}) of {}{tasks}", clip(job_name(job), NAME_CHARACTERS_MAX), job.user)
    }
}
