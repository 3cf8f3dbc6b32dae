//! The dashboard's state and how each event updates it. Uses no terminal, clock or connection.

mod actions;
mod cursor;
pub(crate) mod dialog;
mod filter;
mod sort;

use std::time::Duration;

use protocol::view::{Conversation, Flow, LoggedEvent, Node, Process, ProcessRef, VIEW_VERSION, View};

use crate::app::cursor::Cursor;
pub(crate) use crate::app::cursor::CursorStep;
use crate::app::dialog::Dialog;
use crate::app::filter::Filter;
use crate::app::sort::SortOrder;
use crate::event::{Event, Request, RequestOutcome};
use crate::theme::Theme;

/// How long a message stays in the status line.
const NOTICE_DURATION: Duration = Duration::from_secs(10);

/// Refresh rates that the user can choose from, in screen updates per second.
const REFRESH_RATES_HZ: [f32; 5] = [0.2, 0.5, 1.0, 2.0, 4.0];

/// Index into `REFRESH_RATES_HZ` of the initial rate, 2 Hz.
const INITIAL_REFRESH_INDEX: usize = 3;

/// The dashboard's whole state; only [`update`] changes it.
#[derive(Debug, Default)]
pub struct App {
    pub(crate) theme: Theme,
    pub(crate) utc_offset_s: i32,
    pub(crate) view: Option<View>,
    /// The newest cluster snapshot that the agent sent while the display is paused.
    view_while_paused: Option<View>,
    pub(crate) conversations: Vec<Conversation>,
    pub(crate) paused: bool,
    /// Why the agent is unreachable, if it is.
    pub(crate) agent_error: Option<String>,
    pub(crate) focused_pane: Pane,
    /// The flows pane or the events pane, whichever had the focus last. It is shown when only one of them fits.
    pub(crate) lower_pane: Pane,
    pub(crate) zoomed: bool,
    pub(crate) sort: SortOrder,
    pub(crate) filter: Filter,
    pub(crate) dialog: Option<Dialog>,
    pub(crate) notice: Option<Notice>,
    node_cursor: Cursor<String>,
    process_cursor: Cursor<ProcessRef>,
    /// Scroll offsets of the flows and events panes, in rows; events count from the newest.
    pub(crate) flow_scroll: usize,
    pub(crate) event_scroll: usize,
    /// Index of the chosen refresh rate in `REFRESH_RATES_HZ`.
    rate_index: usize,
    /// Number of rows that PageUp and PageDown move the selection by.
    rows_per_page: isize,
    /// Time of the latest tick, measured from the start of the dashboard.
    since_start: Duration,
}

/// A part of the screen that can have the keyboard focus.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::VariantArray)]
pub(crate) enum Pane {
    Nodes,
    #[default]
    Processes,
    Flows,
    Events,
}

/// A message in the status line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) text: String,
    pub(crate) is_error: bool,
    expires_at: Duration,
}

/// Applies one event to the state and returns the request, if any, that the caller must execute.
pub fn update(app: &mut App, event: Event) -> Option<Request> {
    match event {
        Event::Key(key) => return app.handle_key(key),
        Event::Exit => return Some(Request::Quit),
        Event::Resize { rows, .. } => app.rows_per_page = isize::from((rows / 3).max(1).cast_signed()),
        Event::View(view) => app.receive_view(view),
        Event::Conversations(_) if app.paused => {}
        Event::Conversations(conversations) => app.conversations = conversations,
        Event::Tick(now) => {
            app.since_start = now;
            app.notice.take_if(|notice| notice.expires_at <= now);
        }
        Event::Disconnected(reason) => app.agent_error = Some(reason),
        Event::RequestDone(request, outcome) => app.show_outcome(&request, outcome),
    }
    None
}

impl App {
    /// Creates a dashboard that has no data from the agent yet. Times are shown `utc_offset_s` seconds east of UTC.
    #[must_use]
    pub fn new(theme: Theme, utc_offset_s: i32) -> App {
        let (lower_pane, rate_index) = (Pane::Events, INITIAL_REFRESH_INDEX);
        App { theme, utc_offset_s, lower_pane, rate_index, rows_per_page: 8, ..App::default() }
    }

    /// Returns the nodes of the displayed cluster snapshot; none until the agent has sent one.
    pub(crate) fn nodes(&self) -> &[Node] {
        self.view.as_ref().map_or(&[], |view| &view.nodes)
    }

    /// Returns the traffic between nodes in the displayed cluster snapshot; none until the agent has sent one.
    pub(crate) fn flows(&self) -> &[Flow] {
        self.view.as_ref().map_or(&[], |view| &view.flows)
    }

    /// Returns the logged events of the displayed cluster snapshot, oldest first; none until the agent has sent one.
    pub(crate) fn events(&self) -> &[LoggedEvent] {
        self.view.as_ref().map_or(&[], |view| &view.events)
    }

    /// Returns the refresh rate that the user chose, in screen updates per second.
    pub(crate) fn refresh_rate_hz(&self) -> f32 {
        REFRESH_RATES_HZ[self.rate_index]
    }

    /// Returns the processes that match the filter, in the chosen sort order.
    pub(crate) fn processes(&self) -> Vec<&Process> {
        let all = self.view.iter().flat_map(|view| &view.processes);
        let mut processes: Vec<&Process> = all.filter(|process| self.filter.matches(process)).collect();
        self.sort.sort(&mut processes);
        processes
    }

    /// Returns the index of the selected process in [`App::processes`].
    pub(crate) fn selected_process_index(&self) -> Option<usize> {
        self.process_cursor.selected_index(&self.process_ids())
    }

    /// Returns the selected process.
    pub(crate) fn selected_process(&self) -> Option<&Process> {
        self.processes().get(self.selected_process_index()?).copied()
    }

    /// Returns the index of the selected node.
    pub(crate) fn selected_node_index(&self) -> Option<usize> {
        self.node_cursor.selected_index(&self.node_names())
    }

    /// Returns the selected node.
    pub(crate) fn selected_node(&self) -> Option<&Node> {
        self.nodes().get(self.selected_node_index()?)
    }

    fn process_ids(&self) -> Vec<ProcessRef> {
        self.processes().into_iter().map(Process::id).collect()
    }

    fn node_names(&self) -> Vec<String> {
        self.nodes().iter().map(|node| node.name.clone()).collect()
    }

    fn receive_view(&mut self, view: View) {
        if view.v != VIEW_VERSION {
            let agent_version = view.v;
            self.agent_error = Some(format!(
                "the agent sends view version {agent_version}, this dashboard needs version {VIEW_VERSION}; \
                 use the same release for both"
            ));
            return;
        }
        self.agent_error = None;
        if self.paused {
            self.view_while_paused = Some(view);
        } else {
            self.show_view(view);
        }
    }

    fn show_view(&mut self, view: View) {
        // If the user has scrolled to older events, keep those visible as new ones arrive.
        let newest = self.events().last();
        if self.event_scroll > 0
            && let Some(before) = newest.and_then(|last| view.events.iter().rposition(|event| event == last))
        {
            self.event_scroll += view.events.len() - 1 - before;
        }
        self.event_scroll = self.event_scroll.min(view.events.len().saturating_sub(1));
        self.flow_scroll = self.flow_scroll.min(view.flows.len().saturating_sub(1));
        self.view = Some(view);
        self.process_cursor.remember_position(&self.process_ids());
        self.node_cursor.remember_position(&self.node_names());
    }

    fn show_outcome(&mut self, request: &Request, outcome: RequestOutcome) {
        if let (Request::Why { process: requested }, Some(Dialog::ExplainMigration { process, reply, .. })) =
            (request, self.dialog.as_mut())
            && requested == process
        {
            let (RequestOutcome::Done(text) | RequestOutcome::Failed(text)) = outcome;
            *reply = Some(text);
            return;
        }
        match outcome {
            RequestOutcome::Done(text) => self.show_notice(text),
            RequestOutcome::Failed(reason) => self.show_error(format!("{request}: {reason}")),
        }
    }

    fn show_notice(&mut self, text: String) {
        self.notice = Some(Notice { text, is_error: false, expires_at: self.since_start + NOTICE_DURATION });
    }

    fn show_error(&mut self, text: String) {
        self.notice = Some(Notice { text, is_error: true, expires_at: self.since_start + NOTICE_DURATION });
    }
}
