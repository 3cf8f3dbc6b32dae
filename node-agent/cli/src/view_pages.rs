//! Fetches the processes of a cluster that has more than fit in one message.

use machine::exit::{ExitCode, Failure};
use protocol::api::Request;
use protocol::api::client::Client;
use protocol::api::pages::{ViewPage, ViewQuery};
use protocol::view::{Process, View};

use super::show::request_view;
use agent::view::VIEW_PROCESSES_MAX;

/// Like [`request_view`], but with the processes of all homes, however many there are. An older agent has no pages, so
/// its view stays truncated.
pub(super) async fn request_complete_view(client: &mut Client, all: bool) -> Result<View, Failure> {
    let mut view = request_view(client, all).await?;
    if view.processes.len() < COMPLETE_VIEW_PROCESSES_MAX {
        return Ok(view);
    }
    // The pages after the first have the other homes by name, and no name is less than the empty one.
    let (mut others, mut from_home) = (Vec::<Process>::new(), Some(String::new()));
    while from_home.is_some() {
        let mut page = match request_page(client, ViewQuery { from_home, ..ViewQuery::default() }).await {
            Err(failure) if failure.code == ExitCode::Version => return Ok(view),
            page => page?,
        };
        others.append(&mut page.view.processes);
        from_home = page.next_home;
    }
    view.processes.retain(|process| process.home == view.node);
    view.processes.append(&mut others);
    Ok(view)
}

pub(super) async fn request_page(client: &mut Client, query: ViewQuery) -> Result<ViewPage, Failure> {
    client.request(&Request::ViewPage(query), |_, _| {}).await?.content().map(|page: Box<_>| *page)
}

/// A view with fewer processes is complete. Above this, the agent may have dropped some to fit it into a message.
const COMPLETE_VIEW_PROCESSES_MAX: usize = VIEW_PROCESSES_MAX / 4;
