//! Requests about processes whose home may be another node.

use std::collections::HashMap;

use machine::exit::{ExitCode, Failure};
use protocol::api::client::Client;
use protocol::api::{PrivateDetails, Request, Response};
use protocol::view::{Process, View};

use super::args::CommonArgs;
use super::connect;
use super::process_name::ProcessName;
use super::view_pages::request_complete_view;

/// Connects to this node's agent, for requests that `home` handles. `None` means this node.
pub(super) async fn connect_to_home(common: &CommonArgs, home: Option<&str>) -> Result<Client, Failure> {
    Ok(connect(common).await?.forwarding_to(home))
}

/// Sends one request to the home of a process, on a new connection.
pub(super) async fn request_home(
    common: &CommonArgs,
    process: &ProcessName,
    request: &Request,
) -> Result<Response, Failure> {
    connect_to_home(common, process.home.as_deref()).await?.request(request, |_, _| {}).await
}

/// Like [`request_complete_view`], but adds the arguments and obstacles of other homes' processes where the user may
/// read them.
pub(super) async fn request_detailed_view(client: &mut Client, all: bool) -> Result<View, Failure> {
    let mut view = request_complete_view(client, all).await?;
    if view.processes.iter().all(|process| process.home == view.node) {
        return Ok(view);
    }
    let details: Vec<PrivateDetails> = match client.request(&Request::PrivateDetails, |_, _| {}).await {
        Ok(response) => response.content()?,
        // An older agent knows only the program names.
        Err(failure) if failure.code == ExitCode::Version => return Ok(view),
        Err(failure) => return Err(failure),
    };
    let details: HashMap<_, _> = details.into_iter().map(|one| (one.process.clone(), one)).collect();
    for process in &mut view.processes {
        if let Some(details) = details.get(&process.id()) {
            apply_private_details(process, details);
        }
    }
    Ok(view)
}

/// Replaces what a status report says about a process by what its home has revealed to the user.
pub(super) fn apply_private_details(process: &mut Process, details: &PrivateDetails) {
    process.command.clone_from(&details.command);
    if let Some(lineage) = &mut process.lineage {
        lineage.obstacle.clone_from(&details.obstacle);
        lineage.obstacle_code = details.obstacle_code;
    }
}
