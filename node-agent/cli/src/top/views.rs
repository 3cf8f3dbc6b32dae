//! Feeds the dashboard with views of the cluster.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use machine::exit::{ExitCode, Failure};
use protocol::api::client::Client;
use protocol::api::pages::{LoadHistories, ViewPage, ViewQuery};
use protocol::api::{PrivateDetails, Request, Response};
use protocol::view::{Process, View};
use tokio::time::{sleep, timeout};
use tui::{Event, PROCESSES_MAX};

use super::{Feed, refresh_interval};
use crate::remote::apply_private_details;
use crate::show::request_view;
use crate::view_pages::request_page;
use crate::{connect, request_agent};

/// Sends the dashboard a view, or the reason why there is none, every [`view_interval`].
pub(super) async fn follow(feed: &Feed) {
    let details = RefCell::new(DetailsCache::default());
    tokio::join!(follow_details(feed, &details), follow_views(feed, &details));
}

async fn follow_views(feed: &Feed, details: &RefCell<DetailsCache>) {
    let mut reader = None;
    // The dashboard starts with a view that has no details, so the next one follows soon.
    let mut pause = SECOND_VIEW_DELAY;
    loop {
        feed.pause(pause).await;
        let started = Instant::now();
        let mut interval = VIEW_INTERVAL;
        let fetching = async {
            let mut connected = match reader.take() {
                Some(connected) => connected,
                None => ViewReader::new(connect(&feed.common).await?),
            };
            Ok::<_, Failure>((connected.fetch().await?, connected))
        };
        match fetching.await {
            Ok((mut view, connected)) => {
                reader = Some(connected);
                interval = view_interval(view.processes.len());
                feed.away.replace(processes_away(&view));
                details.borrow().apply(&mut view);
                feed.send(Event::View(Box::new(view)));
            }
            Err(failure) => feed.send(Event::Disconnected(failure.to_string())),
        }
        pause = interval.saturating_sub(started.elapsed());
    }
}

/// Returns the time between views, which grows with their size, so that one user's processes cannot keep everyone's
/// dashboards busy.
fn view_interval(processes: usize) -> Duration {
    VIEW_INTERVAL.max(Duration::from_secs(processes as u64) / PROCESSES_PER_S_MAX)
}

pub(super) fn processes_away(view: &View) -> Vec<Process> {
    view.processes.iter().filter(|process| process.at != process.home).cloned().collect()
}

/// Fetches the arguments of the user's processes on other homes. It is separate from the views, because the agent waits
/// for those homes.
async fn follow_details(feed: &Feed, cache: &RefCell<DetailsCache>) {
    loop {
        // An older agent knows only the program names, and the loop of the views reports an agent that is gone.
        let details = match request_agent(&feed.common, &Request::PrivateDetails).await {
            Ok(Response::PrivateDetails(details)) => details,
            _ => Vec::new(),
        };
        let interval = refresh_interval(DETAILS_INTERVAL, details.len());
        cache.borrow_mut().update(details);
        sleep(interval).await;
    }
}

/// Reads complete views on one connection.
pub(super) struct ViewReader {
    client: Client,
    histories: LoadHistories,
}

impl ViewReader {
    pub(super) fn new(client: Client) -> ViewReader {
        ViewReader { client, histories: LoadHistories::default() }
    }

    /// Fetches all pages of a view. After an error, the reader must not be used again.
    pub(super) async fn fetch(&mut self) -> Result<View, Failure> {
        let query = self.histories.first_query();
        let mut first = match with_timeout(request_page(&mut self.client, query)).await {
            // An older agent has no pages.
            Err(failure) if failure.code == ExitCode::Version => {
                return with_timeout(request_view(&mut self.client, false)).await;
            }
            page => page?,
        };
        self.histories.complete(&mut first);
        let ViewPage { mut view, mut next_home, .. } = first;
        while next_home.is_some() && view.processes.len() < PROCESSES_MAX {
            let query = ViewQuery { from_home: next_home, ..ViewQuery::default() };
            let mut page = with_timeout(request_page(&mut self.client, query)).await?;
            view.processes.append(&mut page.view.processes);
            next_home = page.next_home;
        }
        view.processes.truncate(PROCESSES_MAX);
        Ok(view)
    }
}

async fn with_timeout<T>(reply: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    timeout(REPLY_TIMEOUT, reply).await.unwrap_or_else(|_| {
        let why = format!("the agent did not reply within {} s", REPLY_TIMEOUT.as_secs());
        Err(Failure::new(ExitCode::NoAgent, "cannot get the state of the cluster", why))
    })
}

/// The details from the last two replies. A home that is late once is missing from a reply, and its processes should not
/// lose their arguments for that.
#[derive(Default)]
struct DetailsCache {
    latest: DetailsByHome,
    previous: DetailsByHome,
}

type DetailsByHome = HashMap<String, HashMap<u32, PrivateDetails>>;

impl DetailsCache {
    fn update(&mut self, details: Vec<PrivateDetails>) {
        self.previous = std::mem::take(&mut self.latest);
        for one in details {
            self.latest.entry(one.process.home.clone()).or_default().insert(one.process.pid, one);
        }
    }

    fn apply(&self, view: &mut View) {
        for process in &mut view.processes {
            let of_home = self.latest.get(&process.home).or_else(|| self.previous.get(&process.home));
            // Another user's process may have reused the PID.
            let is_readable = view.viewer.as_ref().is_none_or(|viewer| viewer.may_control(&process.user));
            if let Some(details) =
                of_home.and_then(|of_home| of_home.get(&process.pid)).filter(|_| is_readable)
            {
                apply_private_details(process, details);
            }
        }
    }
}

const VIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum average rate at which processes are fetched.
const PROCESSES_PER_S_MAX: u32 = 1_667;

const SECOND_VIEW_DELAY: Duration = Duration::from_millis(200);

const DETAILS_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which an agent that has not sent a page counts as unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use protocol::view::Viewer;

    use super::*;

    #[test]
    fn large_views_are_fetched_less_often() {
        assert_eq!([0, 1_667, 5_001, 20_004].map(view_interval), [1, 1, 3, 12].map(Duration::from_secs));
    }

    #[test]
    fn arguments_outlast_one_missing_reply_and_stay_with_their_owner() {
        let shown = |cache: &DetailsCache, user: &str| {
            let process = Process {
                pid: 7,
                home: "n2".into(),
                command: "sim".into(),
                user: user.into(),
                ..Process::default()
            };
            let viewer = Viewer { uid: 1000, user: "ana".into(), is_in_homing_group: false };
            let mut view = View { processes: vec![process], viewer: Some(viewer), ..View::default() };
            cache.apply(&mut view);
            view.processes.remove(0).command
        };
        let mut cache = DetailsCache::default();
        let process = protocol::view::ProcessRef { home: "n2".into(), pid: 7 };
        cache.update(vec![PrivateDetails {
            process,
            command: "sim --seed 3".into(),
            obstacle: None,
            obstacle_code: None,
        }]);
        assert_eq!([shown(&cache, "ana"), shown(&cache, "bob")], ["sim --seed 3", "sim"]);
        cache.update(Vec::new());
        assert_eq!(shown(&cache, "ana"), "sim --seed 3");
        cache.update(Vec::new());
        assert_eq!(shown(&cache, "ana"), "sim");
    }
}
