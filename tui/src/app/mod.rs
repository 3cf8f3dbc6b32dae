//! The dashboard's state and how each event updates it. Uses no terminal, clock or connection.

mod actions;
pub(crate) mod dialog;
pub(crate) mod log_page;
pub(crate) mod mouse;
pub(crate) mod navigate;
mod offers;
mod outdated;
mod prompts;

use std::mem::discriminant;
use std::time::Duration;

use protocol::view::{VIEW_VERSION, View};
use ratatui::layout::Rect;
use strum::VariantArray;

use self::dialog::Dialog;
use self::mouse::Hit;
use self::navigate::{Page, Place};
use crate::data::jobs::job_number;
use crate::data::{Data, Subject};
use crate::event::{Event, RequestOutcome, Subscription};
use crate::request::Request;
use crate::scroll::Step;
use crate::table::Table;
use crate::table::spec::row_key;
use crate::tables::{Pane, Tab};
use crate::theme::{Charset, Theme};

/// How long a message stays on the screen, unless a key is pressed.
const NOTICE_DURATION: Duration = Duration::from_secs(10);

/// How long the rows of the focused table keep their order after a key or a click.
const KEEP_ORDER_FOR: Duration = Duration::from_secs(5);

/// Refresh rates that the user can choose from, in screen updates per second.
const REFRESH_RATES_HZ: [f32; 5] = [0.2, 0.5, 1.0, 2.0, 4.0];

/// Index into `REFRESH_RATES_HZ` of the initial rate, 2 Hz.
const INITIAL_REFRESH_INDEX: usize = 3;

/// The dashboard's whole state. After each [`update`], the tables of the current view match the data.
#[derive(Debug)]
pub struct App {
    pub(crate) theme: Theme,
    pub(crate) charset: Charset,
    pub(crate) data: Data,
    /// One table for each [`Pane`], in its order.
    tables: Vec<Table>,
    /// The table that has the keyboard, and thereby the current view.
    pub(crate) focus: Pane,
    /// The page that covers the current view.
    pub(crate) page: Option<Page>,
    /// The places that Esc returns to, the latest last.
    trail: Vec<Place>,
    /// Movements that were typed before the tasks of the unfolded array arrived.
    pending_steps: Vec<Step>,
    pub(crate) dialog: Option<Dialog>,
    pub(crate) notice: Option<Notice>,
    /// Chooses the figure in the node matrix.
    pub(crate) matrix_presses: usize,
    /// While the display is paused, the newest event of each kind that has been held back.
    pub(crate) paused: Option<Vec<Event>>,
    /// Why the agent is unreachable, if it is.
    pub(crate) agent_error: Option<String>,
    /// The parts of the last frame that react to the mouse, topmost last.
    pub(crate) hits: Vec<(Rect, Hit)>,
    /// Index of the chosen refresh rate in `REFRESH_RATES_HZ`.
    rate_index: usize,
    /// Time of the latest tick, measured from the start of the dashboard.
    since_start: Duration,
    keeps_order_until: Duration,
    flows_received: Duration,
}

/// A message above the line of hints.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(crate) text: String,
    pub(crate) is_error: bool,
    expires_at: Duration,
}

/// Applies one event to the state and returns the request, if any, that the caller must execute.
pub fn update(app: &mut App, event: Event) -> Option<Request> {
    let request = app.apply(event);
    app.refresh();
    request
}

impl App {
    /// Creates a dashboard that has no data from the agent yet. Times are shown `utc_offset_s` seconds east of UTC.
    #[must_use]
    pub fn new(theme: Theme, charset: Charset, utc_offset_s: i32) -> App {
        App {
            theme,
            charset,
            data: Data::new(utc_offset_s),
            tables: Pane::VARIANTS.iter().map(|pane| pane.new_table()).collect(),
            focus: Tab::Cluster.main_pane(),
            page: None,
            trail: Vec::new(),
            pending_steps: Vec::new(),
            dialog: None,
            notice: None,
            matrix_presses: 0,
            paused: None,
            agent_error: None,
            hits: Vec::new(),
            rate_index: INITIAL_REFRESH_INDEX,
            since_start: Duration::ZERO,
            keeps_order_until: Duration::ZERO,
            flows_received: Duration::ZERO,
        }
    }

    /// Returns the data that the current screen needs besides the view and the jobs.
    #[must_use]
    pub fn subscription(&self) -> Subscription {
        let tab = self.focus.tab();
        let log_of = match &self.page {
            Some(Page::Log(page)) => Some(page.task.as_str()),
            _ => self.readable_log().filter(|_| tab == Tab::Jobs),
        };
        Subscription {
            flows: matches!(tab, Tab::Cluster | Tab::Flows),
            usage: tab == Tab::Cluster,
            tasks_of: self.array_in_view().map(str::to_owned),
            log_of: log_of.map(str::to_owned),
        }
    }

    pub(crate) fn table(&self, pane: Pane) -> &Table {
        &self.tables[pane as usize]
    }

    /// Returns what the selected row is about.
    pub(crate) fn subject(&self) -> Subject<'_> {
        self.table(self.focus).subject(&self.data)
    }

    /// Returns the refresh rate that the user chose, in screen updates per second.
    pub(crate) fn refresh_rate_hz(&self) -> f32 {
        REFRESH_RATES_HZ[self.rate_index]
    }

    fn focused_table(&mut self) -> &mut Table {
        &mut self.tables[self.focus as usize]
    }

    /// Returns the array that is unfolded, or else the one that is selected.
    fn array_in_view(&self) -> Option<&str> {
        if self.focus != Pane::Jobs {
            return None;
        }
        if let Some(key) = self.table(Pane::Jobs).settings().unfolded {
            return self.data.jobs.list.rows.iter().map(|job| job.id.as_str()).find(|id| row_key(id) == key);
        }
        match self.subject() {
            Subject::Job(job) if job.array.is_some() => Some(job_number(&job.id)),
            _ => None,
        }
    }

    fn apply(&mut self, event: Event) -> Option<Request> {
        if matches!(event, Event::Key(_) | Event::Mouse { .. }) {
            self.keeps_order_until = self.since_start + KEEP_ORDER_FOR;
            self.notice = None;
        }
        if let Some(held) = &mut self.paused
            && matches!(event, Event::View(_) | Event::Jobs(_) | Event::Flows(_) | Event::Usage(_))
        {
            held.retain(|older| discriminant(older) != discriminant(&event));
            held.push(event);
            return None;
        }
        match event {
            Event::Key(key) => return self.handle_key(key),
            Event::Mouse { action, column, row } => return self.handle_mouse(action, column, row),
            Event::Exit => return Some(Request::Quit),
            // Each frame is laid out for the size of its buffer.
            Event::Resize => {}
            Event::View(view) => self.receive_view(*view),
            Event::Jobs(jobs) => self.data.set_jobs(jobs),
            Event::Tasks { job, tasks } if self.array_in_view() == Some(job.as_str()) => {
                self.data.set_tasks(job, tasks)
            }
            // A late reply must not replace the tasks that are being shown.
            Event::Tasks { .. } => {}
            Event::Log(tail) => self.data.log.set(tail),
            Event::Flows(snapshot) => {
                self.flows_received = self.since_start;
                self.data.set_flows(snapshot);
            }
            Event::FlowsFailed(error) => self.data.flows_error = Some(error),
            Event::Usage(usage) => self.data.usage = usage,
            Event::MoveOptions { process, options } => self.fill_move_menu(&process, &options),
            Event::Tick(now) => {
                self.since_start = now;
                self.notice.take_if(|notice| notice.expires_at <= now);
                // Between two ticks, the subscription can change and change back without the caller noticing.
                self.drop_unsubscribed();
            }
            Event::Disconnected(reason) => {
                // An older view would clear the error when the display is resumed.
                if let Some(held) = &mut self.paused {
                    held.clear();
                }
                self.agent_error = Some(reason);
            }
            Event::RequestDone(request, outcome) => self.show_outcome(&request, outcome),
        }
        None
    }

    /// Brings the tables of the current view up to date.
    fn refresh(&mut self) {
        let keeps_order = self.since_start < self.keeps_order_until;
        for pane in self.focus.tab().panes() {
            self.tables[pane as usize].refresh(&self.data, keeps_order && pane == self.focus);
        }
        self.apply_pending_steps();
        // The page of a row that is gone must not turn into that of its neighbour.
        let selected = self.table(self.focus).selected().map(|row| row.key);
        if self
            .page
            .take_if(|page| matches!(page, Page::Details { key, .. } if Some(*key) != selected))
            .is_some()
        {
            self.show_notice("it is no longer listed".to_owned());
        }
    }

    fn receive_view(&mut self, view: View) {
        if view.v == VIEW_VERSION {
            self.agent_error = None;
            self.replace_view(view);
        } else {
            self.agent_error = Some(format!(
                "the agent sends view version {}, this dashboard needs version {VIEW_VERSION}; use the same release \
                 for both",
                view.v
            ));
        }
    }

    fn show_outcome(&mut self, request: &Request, outcome: RequestOutcome) {
        match (request, outcome) {
            (Request::Why { .. }, RequestOutcome::Done(reply) | RequestOutcome::Failed(reply)) => {
                if let Some(Dialog::Reply { request: awaited, text, .. }) = &mut self.dialog
                    && *awaited == *request
                {
                    *text = reply;
                }
            }
            (Request::MoveOptions { process }, RequestOutcome::Failed(error)) => {
                self.fill_move_menu_unranked(process, &error)
            }
            (_, RequestOutcome::Done(text)) => self.show_notice(text),
            (_, RequestOutcome::Failed(text)) => self.show_error(format!("{request}: {text}")),
        }
    }

    fn show_notice(&mut self, text: String) {
        self.notice = Some(Notice { text, is_error: false, expires_at: self.since_start + NOTICE_DURATION });
    }

    fn show_error(&mut self, text: String) {
        self.notice = Some(Notice { text, is_error: true, expires_at: self.since_start + NOTICE_DURATION });
    }
}

/// Returns the value that is `steps` after `current` in `values`, wrapping around at both ends.
fn cycle<T: Copy + Eq>(values: &[T], current: T, steps: isize) -> T {
    let position = values.iter().position(|value| *value == current).unwrap_or(0);
    values[(position + values.len()).saturating_add_signed(steps) % values.len()]
}
