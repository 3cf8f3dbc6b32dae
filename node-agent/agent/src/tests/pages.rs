//! Tests of the view that dashboards request in pages.

use std::collections::BTreeSet;

use protocol::api::pages::{ViewPage, ViewQuery};
use protocol::exchange::Message;
use protocol::peer::Report;
use protocol::view::{self, LOAD_HISTORY_MAX, ProcessDetails};

use super::*;

const STRANGER: Caller = Caller { uid: 54_125, pid: None, via: None };

impl TestAgent {
    fn view_page(&mut self, caller: Caller, query: &ViewQuery) -> ViewPage {
        let response = self.agent.view_page_response(caller, query);
        assert!(response.fits_size_limit());
        let Response::ViewPage(page) = response else { panic!("{response:?}") };
        *page
    }

    /// Adds a member that has reported this many processes, and has a full load history.
    fn add_home(&mut self, number: u8, process_count: u32) {
        let (id, name) = (NodeId([number; 32]), format!("node-{number}"));
        let process = |pid| view::Process {
            pid,
            command: "a-program-name".into(),
            user: "someone".into(),
            home: name.clone(),
            at: name.clone(),
            lineage: Some(ProcessDetails { job: Some(format!("1234_{pid}")), ..ProcessDetails::default() }),
            ..view::Process::default()
        };
        let report = Report { processes: (0..process_count).map(process).collect(), ..Report::default() };
        self.agent.peers.members.upsert(Member { id, name, addr: ([127, 0, 0, number], 7749).into() });
        let peer = self.agent.peers.entry(id);
        (0..LOAD_HISTORY_MAX).for_each(|_| peer.load_history.push(50.0));
        peer.record_report(report, 1);
    }
}

#[tokio::test]
async fn the_pages_of_a_large_cluster_have_each_process_once() {
    let mut alpha = alpha();
    (10..72).for_each(|number| alpha.add_home(number, if number == 40 { 1500 } else { 60 }));
    let first = alpha.view_page(ROOT, &ViewQuery::default());
    assert_eq!(first.view.nodes.len(), 64);
    assert_eq!(
        first.view.nodes.iter().map(|node| node.load_history.len()).sum::<usize>(),
        62 * LOAD_HISTORY_MAX
    );
    let (mut processes, mut from_home) = (first.view.processes, first.next_home);
    while from_home.is_some() {
        let page = alpha.view_page(ROOT, &ViewQuery { from_home, ..ViewQuery::default() });
        assert!(page.view.nodes.is_empty());
        processes.extend(page.view.processes);
        from_home = page.next_home;
    }
    let distinct: BTreeSet<_> = processes.iter().map(view::Process::id).collect();
    assert_eq!((processes.len(), distinct.len()), (5160, 5160));
    let query = ViewQuery { from_home: Some(String::new()), ..ViewQuery::default() };
    let others = alpha.view_page(ROOT, &query).view.processes;
    assert_eq!(others.first().map(|process| process.home.as_str()), Some("node-10"));
    let again =
        alpha.view_page(ROOT, &ViewQuery { from_home: None, known_load_samples: first.load_sample_counts });
    assert!(again.view.nodes.iter().all(|node| node.load_history.is_empty()));
}

#[tokio::test]
async fn a_page_names_its_viewer_and_hides_the_arguments_of_others() {
    let mut alpha = alpha();
    alpha.agent.programs.managed.manage(&alpha.process);
    let full = crate::bounds::truncate_command(&procfs::command_line(&alpha.process));
    let name = alpha.process.comm.clone();
    for (caller, command) in [(ROOT, full), (STRANGER, name)] {
        let shown = alpha.view_page(caller, &ViewQuery::default()).view;
        assert_eq!(shown.viewer.map(|viewer| viewer.uid), Some(caller.uid));
        assert_eq!(shown.processes.iter().map(|process| &process.command).collect::<Vec<_>>(), [&command]);
    }
}
