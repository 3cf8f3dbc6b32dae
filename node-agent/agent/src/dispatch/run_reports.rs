//! Connects the reports of runs to the balancer, the guests and the event log.

use machine::exit::Failure;
use protocol::api::Response;

use super::Agent;
use crate::access::Caller;
use crate::event::{EndedRun, Event, GuestTimes, ReplySender, send_response};
use crate::programs::run_report::guest_times;

impl Agent {
    pub(super) fn sample_runs(&mut self) {
        if !self.programs.observed_runs.is_empty() {
            let conditions =
                self.with_balancer(|balancer, context| balancer.survey(context).run_conditions());
            self.programs.sample_runs(&conditions, &self.peers, &self.consensus.state());
        }
    }

    /// Asks the guests of the caller's run for their CPU times. If it returns an error, no reply has been sent.
    pub(super) fn start_run_report(
        &mut self,
        caller: Caller,
        reaped_cpu_ms: u64,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let run = self.programs.observed_runs.end(caller, reaped_cpu_ms)?;
        let (times, events) = (guest_times::fetch(&run.guests, &self.peers), self.events.clone());
        tokio::spawn(async move {
            Event::GuestTimesFetched { run, times: times.await, reply }.send_to(&events).await
        });
        Ok(())
    }

    pub(super) fn finish_run_report(&mut self, run: &EndedRun, times: GuestTimes, reply: &ReplySender) {
        for (guest, stays) in times {
            self.programs.on_guest_usage(guest, &self.peers.name_of(guest), &stays);
        }
        let conditions = self.with_balancer(|balancer, context| balancer.survey(context).run_conditions());
        match self.programs.finish_report(run, &conditions) {
            Ok((response, event)) => {
                self.log_events([event]);
                send_response(reply, response);
            }
            Err(failure) => send_response(reply, Response::Failed(failure)),
        }
    }
}
