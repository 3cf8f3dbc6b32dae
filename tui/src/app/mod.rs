//! The dashboard's state and how each event updates it. Uses no terminal, clock or connection.

mod actions;
mod cursor;
pub(crate) mod dialog;
mod filter;
mod sort;

use std::time::Duration;

use protocol::view::{Conversation, Node, Process, ProcessRef, VIEW_VERSION, View};

use crate::app::cursor::Cursor;
use crate::app::dialog::Dialog;
use crate::app::filter::Filter;
use crate::app::sort::Sort;
use crate::event::{Event, Outcome, Request};
use crate::theme::Theme;

/// How long a message stays in the status line.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// Refresh rates that the user can choose from, in views per second.
const RATES_HZ: [f32; 5] = [0.2, 0.5, 1.0, 2.0, 4.0];

/// Index into `RATES_HZ` of the initial rate, 2 Hz.
const INITIAL_RATE_INDEX: usize = 3;

/// The dashboard's whole state; only [`update`] changes it.
#[derive(Debug)]
pub struct App {
    pub(crate) theme: Theme,
    pub(crate) utc_offset_s: i32,
    pub(crate) view: Option<View>,
    /// The newest view received while the display is paused.
    pending_view: Option<View>,
    pub(crate) conversations: Vec<Conversation>,
    pub(crate) paused: bool,
    /// Why the agent is unreachable, if it is.
    pub(crate) unreachable: Option<String>,
    pub(crate) pane: Pane,
    /// Flows or events, whichever had the focus last; shown when only one of them fits.
    pub(crate) lower_pane: Pane,
    pub(crate) zoomed: bool,
    pub(crate) sort: Sort,
    pub(crate) filter: Filter,
    pub(crate) dialog: Option<Dialog>,
    pub(crate) notice: Option<Notice>,
    node: Cursor<String>,
    process: Cursor<ProcessRef>,
    /// Scroll offsets of the flows and events panes, in rows; events count from the newest.
    pub(crate) flow_scroll: usize,
    pub(crate) event_scroll: usize,
    rate_index: usize,
    page_rows: usize,
    now: Duration,
}

/// A part of the screen that can have the keyboard focus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pane {
    Nodes,
    Processes,
    Flows,
    Events,
}

/// A message in the status line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) text: String,
    pub(crate) is_error: bool,
    until: Duration,
}

/// Applies one event to the state and returns the request, if any, that the caller must execute.
pub fn update(app: &mut App, event: Event) -> Option<Request> {
    match event {
        Event::Key(key) => app.key(key),
        Event::Resize { rows, .. } => {
            app.page_rows = usize::from(rows / 3).max(1);
            None
        }
        Event::View(view) => {
            app.receive(view);
            None
        }
        Event::Conversations(conversations) => {
            if !app.paused {
                app.conversations = conversations;
            }
            None
        }
        Event::Tick(now) => {
            app.now = now;
            app.notice.take_if(|notice| notice.until <= now);
            None
        }
        Event::Disconnected(reason) => {
            app.unreachable = Some(reason);
            None
        }
        Event::RequestDone(request, outcome) => {
            app.request_done(&request, outcome);
            None
        }
        Event::Stop => Some(Request::Quit),
    }
}

impl App {
    /// Creates a dashboard that has no view yet. Times are shown `utc_offset_s` seconds east of UTC.
    #[must_use]
    pub fn new(theme: Theme, utc_offset_s: i32) -> App {
        App {
            theme,
            utc_offset_s,
            view: None,
            pending_view: None,
            paused: false,
            unreachable: None,
            pane: Pane::Processes,
            lower_pane: Pane::Events,
            zoomed: false,
            sort: Sort::default(),
            filter: Filter::default(),
            dialog: None,
            notice: None,
            node: Cursor::default(),
            process: Cursor::default(),
            flow_scroll: 0,
            conversations: Vec::new(),
            event_scroll: 0,
            rate_index: INITIAL_RATE_INDEX,
            page_rows: 8,
            now: Duration::ZERO,
        }
    }

    /// Returns the maximum number of views to display per second.
    pub(crate) fn rate_hz(&self) -> f32 {
        RATES_HZ[self.rate_index]
    }

    /// Returns the processes that match the filter, in the chosen sort order.
    pub(crate) fn processes(&self) -> Vec<&Process> {
        let all = self.view.iter().flat_map(|view| &view.processes);
        let mut processes: Vec<&Process> = all.filter(|process| self.filter.matches(process)).collect();
        self.sort.apply(&mut processes);
        processes
    }

    /// Returns the index of the selected process in [`App::processes`].
    pub(crate) fn selected_process_index(&self) -> Option<usize> {
        self.process.index(&self.process_rows())
    }

    /// Returns the selected process.
    pub(crate) fn selected_process(&self) -> Option<&Process> {
        self.processes().get(self.selected_process_index()?).copied()
    }

    /// Returns the index of the selected node.
    pub(crate) fn selected_node_index(&self) -> Option<usize> {
        self.node.index(&self.node_rows())
    }

    /// Returns the selected node.
    pub(crate) fn selected_node(&self) -> Option<&Node> {
        self.view.as_ref()?.nodes.get(self.selected_node_index()?)
    }

    fn process_rows(&self) -> Vec<ProcessRef> {
        self.processes().into_iter().map(Process::id).collect()
    }

    fn node_rows(&self) -> Vec<String> {
        self.view.iter().flat_map(|view| &view.nodes).map(|node| node.name.clone()).collect()
    }

    fn receive(&mut self, view: View) {
        if view.v != VIEW_VERSION {
            let agent_version = view.v;
            self.unreachable = Some(format!(
                "the agent sends view version {agent_version}, this dashboard needs version {VIEW_VERSION}; \
                 use the same release for both"
            ));
            return;
        }
        self.unreachable = None;
        if self.paused {
            self.pending_view = Some(view);
        } else {
            self.show(view);
        }
    }

    fn show(&mut self, view: View) {
        // If the user has scrolled to older events, keep those visible as new ones arrive.
        let newest = self.view.as_ref().and_then(|old| old.events.last());
        if self.event_scroll > 0
            && let Some(before) = newest.and_then(|last| view.events.iter().rposition(|event| event == last))
        {
            self.event_scroll += view.events.len() - 1 - before;
        }
        self.event_scroll = self.event_scroll.min(view.events.len().saturating_sub(1));
        self.flow_scroll = self.flow_scroll.min(view.flows.len().saturating_sub(1));
        self.view = Some(view);
        self.process.sync(&self.process_rows());
        self.node.sync(&self.node_rows());
    }

    fn request_done(&mut self, request: &Request, outcome: Outcome) {
        if let (Request::Why { process: requested }, Some(Dialog::Why { process, reply, .. })) =
            (request, self.dialog.as_mut())
            && requested == process
        {
            let (Outcome::Done(text) | Outcome::Failed(text)) = outcome;
            *reply = Some(text);
            return;
        }
        match outcome {
            Outcome::Done(text) => self.notify(text),
            Outcome::Failed(reason) => self.warn(format!("{request}: {reason}")),
        }
    }

    fn notify(&mut self, text: String) {
        self.notice = Some(Notice { text, is_error: false, until: self.now + NOTICE_TIME });
    }

    fn warn(&mut self, text: String) {
        self.notice = Some(Notice { text, is_error: true, until: self.now + NOTICE_TIME });
    }
}

impl Pane {
    fn next(self) -> Pane {
        match self {
            Pane::Nodes => Pane::Processes,
            Pane::Processes => Pane::Flows,
            Pane::Flows => Pane::Events,
            Pane::Events => Pane::Nodes,
        }
    }

    fn previous(self) -> Pane {
        self.next().next().next()
    }
}
